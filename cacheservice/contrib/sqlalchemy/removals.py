"""Removes keys and tags with the application's own client. Servers repeat what fails; scripts are told."""

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Any, Self

from sqlalchemy.util import await_only

from cacheservice import Client, SyncClient
from cacheservice.client.loading.circuit_breaker import CircuitBreaker
from cacheservice.client.sync.client import blocking_twin
from cacheservice.client.sync.nodes import run_to_completion
from cacheservice.contrib.lifetime import is_long_lived
from cacheservice.contrib.shared.failed_writes import FailedWrites, Kind
from cacheservice.errors import TRANSIENT, CacheServiceError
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


class Removals:
    """The first attempt is the application's own call. A thread repeats those that fail."""

    def __init__(self, cache: Client[Any] | SyncClient[Any]) -> None:
        self._cache = cache
        self._tasks: set[asyncio.Task[None]] = set()
        self.failed = FailedWrites(
            blocking_twin(cache) if isinstance(cache, Client) else cache, CircuitBreaker()
        )

    def run(self, outdated: Outdated, may_raise: bool = True, *, may_await: bool = True) -> None:
        """Without `may_raise`, it logs the error of a removal that is neither done nor queued.

        `may_await` says whether the caller runs in the greenlet of an AsyncSession, if it has one.
        """
        if not isinstance(self._cache, Client):
            run_to_completion(self._run(outdated, may_raise=may_raise))
            return
        self._tasks.add(task := asyncio.create_task(self._run(outdated, may_raise=may_raise and may_await)))
        task.add_done_callback(self._tasks.discard)
        if may_await:  # The shield completes them even if the request is cancelled.
            await_only(asyncio.shield(task))

    async def _run(self, outdated: Outdated, *, may_raise: bool) -> None:
        outage, lost = None, None
        for kind, names in outdated:
            if (error := outage or await self._attempt(kind, names)) is not None:
                # The other calls would add up their timeouts.
                outage = error if isinstance(error, TRANSIENT) else None
                if not (outage and is_long_lived() and self.failed.add(kind, names, _scope(names))):
                    lost = error
        _report(lost, may_raise=may_raise)

    async def _attempt(self, kind: Kind, names: list[str]) -> CacheServiceError | None:
        try:
            sent = _send(self._cache, kind, names)
            if isinstance(self._cache, Client):
                await sent
        except CacheServiceError as error:
            return error
        return None


def _send(cache: Any, kind: Kind, names: list[str]) -> Any:
    return cache.delete_many(names) if kind == "key" else cache.invalidate_tag(*names)


def _scope(names: list[str]) -> str:
    """The prefix that the log advises to flush."""
    return names[0].partition(":")[0] + ":"


def _report(error: CacheServiceError | None, *, may_raise: bool) -> None:
    if error is None:
        return
    if may_raise:
        error.add_note("The cache still has old values. The database has not been rolled back.")
        raise error
    _log.error("old values may be served until they expire, because an invalidation has failed: %s", error)
