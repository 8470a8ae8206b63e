"""Several clients whose loaders return, raise, hang, nest or are invalidated meanwhile, in any order."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cacheservice import Client, JsonCodec, SyncClient
from cacheservice.errors import DeadlineExceeded, LoadFailed
from cacheservice.testing import LocalCluster
from tests.effort import examples
from tests.waiting import until


class Call(NamedTuple):
    client: int
    key: int
    steps: list[str]
    """What its loader does after it has read the row."""
    ending: str
    is_batch: bool
    allows_stale: bool
    delay: int
    """Number of round trips before the next call begins."""


KEYS = 3
CALLS = st.builds(
    Call,
    st.integers(0, 2),
    st.integers(0, 1),
    st.lists(st.sampled_from(["delete", "tag", "prefix", "nest", "linger", "linger", "hang"]), max_size=3),
    st.sampled_from(["return", "return", "raise", "refuse"]),
    st.booleans(),
    st.booleans(),
    st.integers(0, 2),
)
_runs = itertools.count()


class Application:
    """Calls from two async clients and a blocking one. A row's value is the number of its changes."""

    def __init__(self, clients: list[Any], namespace: str, threads: ThreadPoolExecutor, wait: float) -> None:
        self.clients, self.threads, self.wait = clients, threads, wait
        self.keys = [f"{namespace}:{next(_runs)}:" for _ in range(KEYS)]
        self.rows, self.invalidated = Counter[str](), Counter[str]()
        self.hung: set[object] = set()
        self.may_end = asyncio.Event()

    async def call(self, call: Call, name: object) -> None:
        """Raises an error with the `name` if the call's own loader does."""
        cache, loop, least = self.clients[call.client], asyncio.get_running_loop(), self.invalidated.copy()
        keys = self.keys[call.key :] if call.is_batch and "nest" not in call.steps else [self.keys[call.key]]
        options: dict[str, Any] = {
            "tags": keys,
            "cache_if": lambda _: call.ending != "refuse",
            "wait": self.wait,
        }
        options |= {"ttl": 0.001, "stale_if_error": 60} if call.allows_stale else {}

        def load_in_thread(keys: list[str]) -> dict[str, int]:
            return asyncio.run_coroutine_threadsafe(self.load(call, name, keys), loop).result()

        if isinstance(cache, SyncClient):
            get = partial(cache.get_or_load_many, keys, load_in_thread, **options)
            found = await loop.run_in_executor(self.threads, copy_context().run, get)
        else:
            found = await cache.get_or_load_many(keys, partial(self.load, call, name), **options)
        assert all(least[key] <= found[key] <= self.rows[key] for key in keys)

    async def load(self, call: Call, name: object, keys: list[str]) -> dict[str, int]:
        found, key, cache = {key: self.rows[key] for key in keys}, keys[0], self.clients[0]
        removals = {"delete": cache.delete, "tag": cache.invalidate_tag, "prefix": cache.invalidate_prefix}
        for step in call.steps:
            if step in removals:
                row = self.rows[key] = self.rows[key] + 1
                await removals[step](key)
                self.invalidated[key] = max(self.invalidated[key], row)
            elif step == "hang":
                self.hung.add(name)
                await self.may_end.wait()
            elif step == "nest" and call.key + 1 < KEYS:
                await self.call(call._replace(key=call.key + 1), name)
            else:
                await cache.get("elsewhere")
        if call.ending == "raise":
            raise (ConnectionError if call.allows_stale else KeyError)(name)
        return found


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    namespaces = {"quick": {"slow_failure_seconds": 3_600}, "slow": {"slow_failure_seconds": 0}}
    with LocalCluster(2, lease_seconds=0.1, namespaces=namespaces) as cluster:
        yield cluster


@pytest.mark.soak
@settings(max_examples=examples(300))
# The clients' background threads draw jitter from `random`, also while Hypothesis draws an example.
@pytest.mark.filterwarnings("ignore:Do not use the `random` module inside strategies")
@given(calls=st.lists(CALLS, min_size=3, max_size=10), namespace=st.sampled_from(["quick", "slow"]))
def test_every_call_ends_with_an_outcome_that_it_has_asked_for(
    cluster: LocalCluster, calls: list[Call], namespace: str
) -> None:
    may_hang = any("hang" in call.steps for call in calls)

    async def run(blocking: SyncClient[Any], threads: ThreadPoolExecutor) -> None:
        async with (
            Client(cluster.addresses, timeout=60, codec=JsonCodec()) as direct,
            Client(cluster.addresses[0], routing="proxy", timeout=60, codec=JsonCodec()) as proxied,
        ):
            application, tasks = (
                Application([direct, proxied, blocking], namespace, threads, 0.3 if may_hang else 60),
                [],
            )
            for name, call in enumerate(calls):
                tasks.append(asyncio.create_task(application.call(call, name)))
                for _ in range(call.delay):
                    await direct.get("elsewhere")
            await until(
                lambda: all(task.done() or name in application.hung for name, task in enumerate(tasks))
            )
            application.may_end.set()
            for name, error in enumerate(await asyncio.gather(*tasks, return_exceptions=True)):
                is_own = isinstance(error, KeyError | ConnectionError) and error.args == (name,)
                is_paused = isinstance(error, LoadFailed) and namespace == "slow"
                is_late = isinstance(error, DeadlineExceeded) and "still being loaded" in error.message
                if error is not None and not (is_own or is_paused or (is_late and may_hang)):
                    raise error

    with (
        SyncClient(cluster.addresses, timeout=60, codec=JsonCodec()) as blocking,
        ThreadPoolExecutor(32) as threads,
    ):
        asyncio.run(run(blocking, threads))
