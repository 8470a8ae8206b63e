"""The follower's calls to the cache."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Final, TypeVar

from cacheservice.client import Client
from cacheservice.errors import CacheServiceError, PermissionDenied, ResourceExhausted
from cacheservice.key_filters import prefix_of
from cacheservice.keys import FOLLOWER_NAMESPACE, RESERVED
from cacheservice.limits import MAX_BATCH, MAX_INVALIDATED_TAGS
from cacheservice.tools.follow.coverage import Coverage
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.source import PATIENCE_SECONDS
from cacheservice.tools.follow.status import REASONS, Status
from cacheservice.tools.follow.transactions import Names, Transaction

CHECKPOINT_PREFIX: Final = f"{FOLLOWER_NAMESPACE}:"
_CONCURRENT_CALLS: Final = 32
_RETRY_SECONDS: Final = 0.25
_MAX_GRADUAL_TENANTS: Final = 8
"""More tenants' tables share one gradual flush for all tenants, since a cluster has room for few."""
_MAX_SUDDEN_TENANTS: Final = 256
"""Likewise for flushes at once, each of which costs the nodes a pass over their keys."""
_RECURRING: Final = {"missing_value", "not_streamed", "cascade", "unknown_event", "overload"}
_QUIET_SECONDS: Final = 60.0
"""A flush for a recurring reason is logged once in this time, and otherwise only counted."""

_log = logging.getLogger(__name__)
T = TypeVar("T")


class Invalidator:
    """Blocking calls, for one thread. Each is repeated until it succeeds, or raises after `deadline`."""

    def __init__(self, client: Client, status: Status) -> None:
        self.deadline = 0.0
        """A time of `time.monotonic`."""
        self.coverage = Coverage()
        self._client = client
        self._status = status
        self._runner = asyncio.Runner()
        self._flush_ends: dict[Table, float] = {}
        """By group."""
        self._quiet_until: dict[str, float] = {}

    @property
    def last_flush_end(self) -> float:
        """When the last known gradual flush ends, by `time.monotonic`."""
        return max(self._flush_ends.values(), default=float("-inf"))

    def close(self) -> None:
        with self._runner:
            self._runner.run(self._client.close())

    def cluster_id(self) -> str:
        return self._call(self._client.nodes.topology).cluster_id

    def check_rights(self, tables: Collection[Table]) -> None:
        """Tries each kind of call on names that no entry has."""
        tables = {table.group for table in tables}
        templates = [template for table in tables for template in table.templates]
        keys = [CHECKPOINT_PREFIX, *(each.prefix for each in templates if not each.is_tag)]
        prefixes = {each.literals[0] for each in templates if each.is_tag}.union(
            *(t.prefixes for t in tables)
        )
        self._call(partial(self._client.get_many, [CHECKPOINT_PREFIX]))
        self._call(partial(self._client.delete_many, [key + RESERVED for key in keys]))
        self._call_each(self._client.invalidate_prefix, [prefix + RESERVED for prefix in prefixes])

    def apply(
        self,
        transactions: list[Transaction],
        groups: Collection[Table],
        *,
        flushing: Collection[Table] = (),
        is_repeat: bool = False,
    ) -> None:
        """Invalidates what the transactions ask for the tables of these groups.

        The caller sees to the gradual flushes of `flushing`. A repeat is neither logged nor counted.
        """
        names = [(t, some) for each in transactions for t, some in each.names.items() if t.group in groups]
        flushes = {t: why for each in transactions for t, why in each.flushes.items() if t.group in groups}
        gradual = {
            t: why for each in transactions for t, why in each.gradual_flushes.items() if t.group in groups
        }
        durations = {table: table.gradual_flush_seconds for table in gradual} | dict.fromkeys(flushes, 0)
        prefixes: dict[Table, set[str]] = {}  # They stand in for keys whose values the log lacks.
        for table, each in names:
            if each.prefixes and table not in flushes:
                prefixes.setdefault(table, set()).update(each.prefixes)
        keys, tags = self._invalidate([each for _, each in names])
        self._call_each(self._client.invalidate_prefix, self.coverage.patterns(prefixes))
        for seconds in sorted(set(durations.values())):
            alike = {table for table, each in durations.items() if each == seconds}
            self._flush(alike.difference(flushing) if seconds else alike, seconds)
        for table, seconds in durations.items():
            self._note_flush(table, seconds)
        if is_repeat:
            return
        self._status.keys.inc(keys)
        self._status.tags.inc(tags)
        for table, some in prefixes.items():
            self.report(f"invalidated the entries of {table} under {sorted(some)}", "missing_value")
        reasons = gradual | flushes
        for seconds in sorted(set(durations.values())):
            covering = _covering([table for table, each in durations.items() if each == seconds], seconds)
            for table, reason in dict.fromkeys((each, reasons[t]) for t, each in covering.items()):
                what = f"invalidated all entries of {table}{f' over {seconds} s' if seconds else ''}"
                if table.is_matched and reason == "schema_change":  # Tenants come and go all day.
                    _log.info("%s, which was created, changed or dropped", what)
                else:
                    self.report(what, reason)

    def read_checkpoints(self, keys: Mapping[Table, str]) -> dict[Table, int]:
        """Returns the positions, and notes the gradual flushes that the other followers have begun."""
        found = self._call(lambda: self._client.get_many(list(keys.values())))
        positions = {}
        for table, key in keys.items():
            position, _, flush_ms = found.get(key, b"").partition(b" ")
            if position.isdigit() and flush_ms.isdigit():
                positions[table] = int(position)
                self._note_flush(table, int(flush_ms) / 1_000)
        return positions

    def write_checkpoints(
        self, keys: Mapping[Table, str], position_of: Callable[[Table], int], ttl: float
    ) -> None:
        """Tries once: a missing checkpoint costs at most a flush, and must not hold up invalidations."""
        now = time.monotonic()
        values = {
            key: b"%d %d" % (position_of(table), max(0, self._flush_ends.get(table, now) - now) * 1_000)
            for table, key in keys.items()
        }
        self._runner.run(self._client.set_many(values, ttl, return_errors=True))

    def _invalidate(self, names: Collection[Names]) -> tuple[int, int]:
        """Returns the numbers of keys and tags."""
        keys = list({key for each in names for key in each.keys})
        tags = list({tag for each in names for tag in each.tags})
        for start in range(0, len(keys), MAX_BATCH):
            self._call(partial(self._client.delete_many, keys[start : start + MAX_BATCH]))
        for start in range(0, len(tags), MAX_INVALIDATED_TAGS):
            self._call(partial(self._client.invalidate_tag, *tags[start : start + MAX_INVALIDATED_TAGS]))
        return len(keys), len(tags)

    def _flush(self, tables: Collection[Table], seconds: int) -> None:
        """Invalidates everything that is mapped to the tables."""

        async def invalidate(pattern: str) -> None:
            try:
                await self._client.invalidate_prefix(pattern, over=seconds or None)
            except ResourceExhausted:
                if not seconds:
                    raise
                await self._client.invalidate_prefix(pattern)
                prefix = prefix_of(pattern)
                _log.warning("invalidated %s at once: the cache has no room for a gradual flush", prefix)

        fixed = Names()
        for table in tables:
            for template in table.templates:
                if not template.inputs:
                    for name in template.render({}, None):
                        fixed.add(name, is_tag=template.is_tag)
        covering = set(_covering(tables, seconds).values())
        self._call_each(invalidate, self.coverage.patterns({table: table.prefixes for table in covering}))
        self._invalidate([fixed])

    def _note_flush(self, table: Table, seconds: float) -> None:
        if seconds:
            end = time.monotonic() + seconds
            self._flush_ends[table.group] = max(self._flush_ends.get(table.group, 0), end)

    def report(self, what: str, reason: str) -> None:
        message, now = f"{what}: {REASONS[reason]}", time.monotonic()
        if now >= self._quiet_until.get(message, now):
            _log.warning("%s", message)
            if reason in _RECURRING:
                self._quiet_until[message] = now + _QUIET_SECONDS
        self._status.flushes.labels(reason).inc()

    def _call(self, call: Callable[[], Awaitable[T]]) -> T:
        return self._runner.run(self._retry(call))

    def _call_each(self, method: Callable[[str], Awaitable[object]], names: Collection[str]) -> None:
        remaining = iter(names)

        async def work() -> None:
            for name in remaining:
                await self._retry(partial(method, name))

        async def work_concurrently() -> None:
            workers = [work() for _ in range(min(len(names), _CONCURRENT_CALLS))]
            for error in filter(None, await asyncio.gather(*workers, return_exceptions=True)):
                raise error

        if names:
            self._runner.run(work_concurrently())

    async def _retry(self, call: Callable[[], Awaitable[T]]) -> T:
        explain_at = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                return await call()
            except PermissionDenied:
                raise
            except CacheServiceError as error:
                if time.monotonic() > self.deadline:
                    raise
                if time.monotonic() > explain_at:
                    _log.warning("waiting for the cache: %s", error)
                    explain_at = float("inf")
            await asyncio.sleep(_RETRY_SECONDS)


def _covering(tables: Collection[Table], seconds: int) -> dict[Table, Table]:
    """Returns what to flush for each table: itself, or its group if that is flushed too, or much of it."""
    counts = Counter(table.group for table in tables)
    most = _MAX_GRADUAL_TENANTS if seconds else _MAX_SUDDEN_TENANTS
    whole = {table.group for table in tables if table.schemas or counts[table.group] > most}
    return {table: table.group if table.group in whole else table for table in tables}
