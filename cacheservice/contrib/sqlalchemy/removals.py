"""Removes keys and tags with the application's own client. Servers repeat what fails; scripts are told."""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Self

from cacheservice import Client, SyncClient
from cacheservice.client.loading.circuit_breaker import CircuitBreaker
from cacheservice.contrib.lifetime import is_long_lived
from cacheservice.contrib.shared import failed_writes
from cacheservice.contrib.shared.failed_writes import FailedWrites, Kind
from cacheservice.errors import TRANSIENT, CacheServiceError, Unavailable
from cacheservice.limits import MAX_INVALIDATED_TAGS
from cacheservice.util.name_set import NameSet

_log = logging.getLogger(__name__)


class Outdated:
    """The keys, and the tags of the entries, that are to be removed."""

    def __init__(self) -> None:
        self._names: dict[Kind, NameSet] = {"key": NameSet(), "tag": NameSet()}

    def add(self, keys: Iterable[str], tags: Iterable[str]) -> Self:
        self._names["key"].update(keys)
        self._names["tag"].update(tags)
        return self

    def covers(self, key: str, tags: Iterable[str]) -> bool:
        return key in self._names["key"] or any(tag in self._names["tag"] for tag in tags)

    def __iter__(self) -> Iterator[tuple[Kind, list[str]]]:
        """Yields what one call removes."""
        for kind, names in self._names.items():
            for part in names.parts(MAX_INVALIDATED_TAGS):
                yield kind, part


class ThreadRemovals:
    def __init__(self, cache: SyncClient[Any]) -> None:
        self._cache = cache
        self._failed = FailedWrites(cache, CircuitBreaker())

    def __bool__(self) -> bool:
        return bool(self._failed)

    def covers(self, key: str, tags: Iterable[str]) -> bool:
        """Whether the entry is still to be removed, and so counts as a miss."""
        return self._failed.covers(key, tags)

    def run(self, outdated: Outdated, *, may_raise: bool) -> None:
        """Without `may_raise`, it logs the error of a removal that is neither done nor queued."""
        outage, lost = None, None
        for kind, names in outdated:
            if (error := outage or self._attempt(kind, names)) is not None:
                # The other calls would add up their timeouts.
                outage = error if isinstance(error, TRANSIENT) else None
                if not (outage and is_long_lived() and self._failed.add(kind, names, _scope(names))):
                    lost = error
        _report(lost, may_raise=may_raise)

    def _attempt(self, kind: Kind, names: list[str]) -> CacheServiceError | None:
        try:
            _send(self._cache, kind, names)
        except CacheServiceError as error:
            return error
        return None


class TaskRemovals:
    def __init__(self, cache: Client[Any]) -> None:
        self._cache = cache
        self._tasks: set[asyncio.Task[None]] = set()
        self._failed: list[tuple[Kind, list[str]]] = []
        self._pending = Counter[tuple[Kind, str]]()
        self._bytes = 0

    def __bool__(self) -> bool:
        return bool(self._failed)

    def covers(self, key: str, tags: Iterable[str]) -> bool:
        return ("key", key) in self._pending or any(("tag", tag) in self._pending for tag in tags)

    def start(self, outdated: Outdated, *, may_raise: bool) -> asyncio.Task[None]:
        """Returns a task that does what `ThreadRemovals.run` does."""
        return self._spawn(self._run(outdated, may_raise=may_raise))

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def _run(self, outdated: Outdated, *, may_raise: bool) -> None:
        outage, lost = None, None
        for kind, names in outdated:
            if (error := outage or await self._attempt(kind, names)) is not None:
                outage = error if isinstance(error, TRANSIENT) else None
                if not (outage and is_long_lived() and self._queue(kind, names)):
                    lost = error
        _report(lost, may_raise=may_raise)

    async def _attempt(self, kind: Kind, names: list[str]) -> CacheServiceError | None:
        try:
            await _send(self._cache, kind, names)
        except CacheServiceError as error:
            return error
        return None

    def _queue(self, kind: Kind, names: list[str]) -> bool:
        if self._bytes + _size(names) > failed_writes.MAX_BYTES:
            return False
        if not self._failed:
            self._spawn(self._retry())
        self._failed.append((kind, names))
        self._pending.update((kind, name) for name in names)
        self._bytes += _size(names)
        return True

    async def _retry(self) -> None:
        try:
            while self._failed:
                error = await self._attempt(*self._failed[0])
                if isinstance(error, TRANSIENT):
                    await asyncio.sleep(failed_writes.RETRY_SECONDS)
                else:
                    kind, names = self._failed.pop(0)
                    self._pending -= Counter((kind, name) for name in names)
                    self._bytes -= _size(names)
                    _report(error, may_raise=False)
        finally:
            if self._failed:
                self._failed, self._pending, self._bytes = [], Counter(), 0
                _report(Unavailable("the event loop has ended before the cache was back"), may_raise=False)


def _send(cache: Any, kind: Kind, names: list[str]) -> Any:
    return cache.delete_many(names) if kind == "key" else cache.invalidate_tag(*names)


def _scope(names: list[str]) -> str:
    """The prefix that the log advises to flush."""
    return names[0].partition(":")[0] + ":"


def _size(names: list[str]) -> int:
    return sum(map(failed_writes.record_bytes, names))


def _report(error: CacheServiceError | None, *, may_raise: bool) -> None:
    if error is None:
        return
    if may_raise:
        error.add_note("The cache still has old values. The database has not been rolled back.")
        raise error
    _log.error("old values may be served until they expire, because an invalidation has failed: %s", error)
