"""The follower's calls to the cache."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final, TypeVar

from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.keys import FOLLOWER_NAMESPACE, RESERVED
from cacheservice.limits import MAX_BATCH, MAX_INVALIDATED_TAGS
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.transactions import Names
from cacheservice.tools.follow.status import REASONS, Status

CHECKPOINT_PREFIX: Final = f"{FOLLOWER_NAMESPACE}:"
_CONCURRENT_CALLS: Final = 32
_RETRY_SECONDS: Final = 0.25

_log = logging.getLogger(__name__)
T = TypeVar("T")


class Invalidator:
    """Blocking calls, for one thread. Each is repeated until it succeeds, or raises after `deadline`."""

    def __init__(self, client: Client, status: Status) -> None:
        self.deadline = 0.0
        """A time of `time.monotonic`."""
        self._client = client
        self._status = status
        self._runner = asyncio.Runner()

    def close(self) -> None:
        with self._runner:
            self._runner.run(self._client.close())

    def cluster_id(self) -> str:
        return self._call(self._client.nodes.topology).cluster_id

    def check_rights(self, tables: Collection[Table]) -> None:
        """Tries each kind of call on names that no entry has."""
        templates = [template for table in tables for template in table.templates]
        keys = [CHECKPOINT_PREFIX, *(each.literals[0] for each in templates if not each.is_tag)]
        prefixes = {each.literals[0] for each in templates if each.is_tag}.union(
            *(t.prefixes for t in tables)
        )
        self.read_checkpoints([CHECKPOINT_PREFIX])
        self._call(partial(self._client.delete_many, [key + RESERVED for key in keys]))
        self._call_each(self._client.invalidate_prefix, [prefix + RESERVED for prefix in prefixes])

    def invalidate(self, names: Collection[Names]) -> None:
        keys = list({key for each in names for key in each.keys})
        tags = list({tag for each in names for tag in each.tags})
        for start in range(0, len(keys), MAX_BATCH):
            self._call(partial(self._client.delete_many, keys[start : start + MAX_BATCH]))
        for start in range(0, len(tags), MAX_INVALIDATED_TAGS):
            self._call(partial(self._client.invalidate_tag, *tags[start : start + MAX_INVALIDATED_TAGS]))
        self._status.keys.inc(len(keys))
        self._status.tags.inc(len(tags))

    def flush(self, reasons: Mapping[Table, str]) -> None:
        """Invalidates everything that is mapped to the tables."""
        fixed = Names()
        for table in reasons:
            for template in table.templates:
                if not template.fields:
                    for name in template.render({}, None):
                        fixed.add(name, is_tag=template.is_tag)
        self._call_each(
            self._client.invalidate_prefix, {each for table in reasons for each in table.prefixes}
        )
        self.invalidate([fixed])
        for table, reason in reasons.items():
            _log.warning("invalidated all entries of %s: %s", table, REASONS[reason])
            self._status.flushes.labels(reason).inc()

    def read_checkpoints(self, keys: list[str]) -> dict[str, int]:
        found = self._call(lambda: self._client.get_many(keys))
        return {key: int(value) for key, value in found.items() if value.isdigit()}

    def write_checkpoints(self, keys: Iterable[str], lsn: int, ttl: float) -> None:
        """Tries once: a missing checkpoint costs at most a flush, and must not hold up invalidations."""
        self._runner.run(self._client.set_many(dict.fromkeys(keys, b"%d" % lsn), ttl, return_errors=True))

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
        while True:
            try:
                return await call()
            except CacheServiceError:
                if time.monotonic() > self.deadline:
                    raise
            await asyncio.sleep(_RETRY_SECONDS)
