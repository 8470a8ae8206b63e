"""Followers in threads."""

import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from dataclasses import replace
from threading import Event
from typing import Any

from anyio.from_thread import start_blocking_portal

from cacheservice import Client, SyncClient
from cacheservice.testing import NodeProcess, wait_until
from cacheservice.testing.mysql import Mysql
from cacheservice.testing.postgres import Postgres
from cacheservice.testing.relay import Relay
from cacheservice.tools.follow.follower import Config, Follower
from cacheservice.tools.follow.invalidator import Invalidator
from cacheservice.tools.follow.mapping import parse_mapping
from cacheservice.tools.follow.mysql.feed import MysqlSource
from cacheservice.tools.follow.postgres.feed import PostgresSource
from cacheservice.tools.follow.source import Feed, Source
from cacheservice.tools.follow.status import REASONS, Status
from cacheservice.tools.follow.tenant_keys import KeyWatch

USERS = 'tables.users.keys = ["user:{id}"]\n'


def source_of(url: str, timeout: float = 60, max_wal: int = 2**32) -> Source:
    if url.startswith("mysql"):
        return MysqlSource(url, timeout)
    return PostgresSource(url, timeout, "cacheservice", max_wal)


class Running:
    def __init__(
        self, url: str, address: str, mapping: str = USERS, max_wal: int = 2**32, **options: Any
    ) -> None:
        source = source_of(url, options.get("max_lag", 60), max_wal)
        tables = parse_mapping(f"gradual_flush_seconds = 0\n{mapping}", source.default_schema)
        config = replace(Config(tables, interval=0.05, checkpoint_ttl=0.3, repeat_after=0), **options)
        self.status, self._stop, self._thread = Status(), Event(), ThreadPoolExecutor(1)
        self._ended = self._thread.submit(self._run, source, address, config)

    def _run(self, source: Source, address: str, config: Config) -> bool:
        with (
            closing(Invalidator(Client(address, timeout=min(10, config.max_lag)), self.status)) as cache,
            closing(KeyWatch(Client(address, timeout=10))) as self.watch,
        ):
            assert Follower(source, config, cache, self.status, self.watch).run(self._stop) == []
        return True

    def close(self) -> None:
        self._stop.set()
        self._thread.shutdown()
        self._ended.result()

    def wait_ready(self) -> None:
        self._wait(lambda: self.status.is_ready, "readiness")

    def catch_up(self) -> None:
        """Trusts the lag that the follower reports, so each test also checks that."""
        now = time.monotonic()
        self._wait(lambda: self.status.fresh_at > now, "no lag")

    def tick(self) -> None:
        last = self.status.active_at
        self._wait(lambda: self.status.active_at > last, "a tick")

    def metric(self, name: str, **labels: str) -> float | None:
        return self.status.registry.get_sample_value(f"cacheservice_follow_{name}", labels)

    def flushes(self) -> dict[str, float]:
        return {reason: count for reason in REASONS if (count := self.metric("flushes_total", reason=reason))}

    def _wait(self, condition: Callable[[], bool], description: str) -> None:
        wait_until(lambda: self._ended.result() if self._ended.done() else condition(), description)


Follow = Callable[..., Running]


def followers(default_url: str, node: NodeProcess) -> Iterator[Follow]:
    """Yields a function that starts followers, for a fixture."""

    def start(mapping: str = USERS, *, url: str = default_url, wait: bool = True, **options: Any) -> Running:
        running = stack.enter_context(closing(Running(url, node.address, mapping, **options)))
        if wait:
            running.catch_up()
        return running

    with ExitStack() as stack:
        yield start


def flush_after(feed: Feed, database: Postgres | Mysql, statement: str) -> str:
    """Returns how the statement makes a feed flush: "at once", "gradually" or ""."""
    database.sql(statement)
    end, taken = feed.end(), [feed.poll()]

    def has_passed() -> bool:
        while not feed.receive(float("inf"), ()) or feed.has_commits:
            taken.extend(feed.take_visible())
        return feed.position >= end

    wait_until(has_passed, "the feed")
    if any(each.flushes for each in taken):
        return "at once"
    return "gradually" if any(each.gradual_flushes for each in taken) else ""


@contextmanager
def relay_to(port: int) -> Iterator[Relay]:
    stack = AsyncExitStack()
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(stack):
        relay = portal.call(Relay.start, port, stack)
        stack.push_async_callback(relay.disconnect)
        yield relay


def removed(
    cache: SyncClient, follower: Running, database: Postgres | Mysql, statement: str, keys: str
) -> str:
    """Returns those of the keys that the statement invalidates. Each has the tag `of:KEY`."""
    for key in keys.split():
        cache.set(key, b"old", tags=[f"of:{key}"[:100]])
    database.sql(statement)
    follower.catch_up()
    return " ".join(key for key in keys.split() if cache.get(key) is None)


def statements(output: str) -> list[str]:
    return re.findall(r"(?m)^    (.*);$", output)
