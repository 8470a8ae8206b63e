"""Write-behind: values are cached immediately and written to the origin later."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from itertools import chain, islice
from types import TracebackType
from typing import Any, Generic, NamedTuple, Protocol, TypeVar
from weakref import ref

from cacheservice.client.loading.load import is_cancelled
from cacheservice.client.values.arguments import Duration, checked_int64, checked_wait
from cacheservice.client.values.functions import WrongFunction, call_async
from cacheservice.client.values.keys import checked_key
from cacheservice.client.values.results import SetResult
from cacheservice.client.values.values import Values
from cacheservice.errors import CacheServiceError, DeadlineExceeded, OutcomeUnknown, Unavailable
from cacheservice.util import exits
from cacheservice.util.backoff import Backoff
from cacheservice.util.error_copies import copy_error
from cacheservice.util.futures import running_loop

_log = logging.getLogger(__name__)

FIRST_PAUSE_SECONDS = 0.1
LONGEST_PAUSE_SECONDS = 5.0
WAIT_SECONDS = 30.0

_UNKNOWN_VERSION = 0
"""The version of a cache write without a response. No entry has it."""


class CacheAccess(NamedTuple):
    """The calls that a WriteBehind makes to the cache."""

    set: Callable[[str, Any], Awaitable[SetResult]]
    changed: Callable[[dict[str, int]], Awaitable[list[str]]]
    """Takes versions by key. Returns the keys that have no fresh entry of that version."""
    delete: Callable[[list[str]], Awaitable[object]]


class _Queued(NamedTuple):
    value: Any
    version: int
    """The version of the value's entry in the cache."""
    position: int
    """Position in the queue. A value that replaces a waiting one takes its position."""


class WriteBehind:
    """Stores values in the cache, and passes the last value of each key to `writer`, in batches.

    At most `max_pending` keys can be waiting; beyond that `set` blocks. `writer` gets up to `max_batch`
    values by key, one call at a time. If it raises, it is called again with the same values after a pause. If
    it is the wrong kind of function, all further calls raise TypeError.

    `set`, `flush` and `close` wait for the writer, and for earlier calls, for `wait` seconds at most (None:
    no limit). Then they raise DeadlineExceeded, with the writer's last error as its cause. Pending values
    stay queued, and are still written.

    Waiting values are lost if the process dies; `close` writes them first. If an entry is evicted or deleted
    before its value has been written, loads of the same client get the pending value instead of calling their
    loader. Other clients may load the old row. So after each write to the origin the entry is verified, and
    deleted unless it is still the one that `set` wrote.
    """

    def __init__(
        self,
        cache: CacheAccess,
        writer: Callable[[Mapping[str, Any]], Awaitable[object]],
        max_pending: int,
        max_batch: int,
        wait: Duration,
    ) -> None:
        if not 1 <= checked_int64("max_batch", max_batch) <= checked_int64("max_pending", max_pending):
            raise ValueError(f"max_batch must be from 1 to max_pending ({max_pending}), not {max_batch}")
        self._wait = checked_wait(wait)
        self._cache = cache
        self._writer = writer
        self._max_pending = max_pending
        self._max_batch = max_batch
        self._waiting: dict[str, _Queued] = {}
        self._in_flight: dict[str, _Queued] = {}
        """Values that the writer has been given but has not confirmed."""
        self._last_position = 0
        self._unverified: dict[str, int] = {}
        """Keys whose entries may differ from the origin, with the version that is known to agree with it."""
        self._verifying = asyncio.Lock()
        self._verifier: asyncio.Task[None] | None = None
        self._changed = asyncio.Condition()
        """Signals changes of the queue. Its lock gives the cache and the writer the same order of values."""
        self._failure: BaseException | None = None
        """Why the last call of the writer has failed, if it has."""
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._usage_error: WrongFunction | None = None

    async def __aenter__(self) -> WriteBehind:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    @property
    def pending(self) -> Mapping[str, Any]:
        """Values that are not written to the origin yet, by key."""
        return {key: each.value for key, each in {**self._in_flight, **self._waiting}.items()}

    def unsaved(self, keys: Iterable[str]) -> dict[str, Any]:
        """Returns the values of the given keys that are not written to the origin yet."""
        return {
            key: each.value for key in keys if (each := self._waiting.get(key) or self._in_flight.get(key))
        }

    async def set(self, key: str, value: Any) -> None:
        """Caches the value and queues it to be written.

        If the call is cancelled or times out while the cache write is in flight, the value is queued all the
        same, because readers may get it. After any other error it is not. `pending` shows which has happened.
        Raises RuntimeError if closed.
        """
        async with self._time_limit() as limit, self._changed:
            await self._changed.wait_for(lambda: self._is_closed or self._has_room(key))
            self._raise_usage_error()
            if self._is_closed:
                raise RuntimeError("this WriteBehind is closed")
            limit.reschedule(None)  # The client has its own timeout.
            try:
                stored = await self._cache.set(key, value)
            except asyncio.CancelledError, DeadlineExceeded, OutcomeUnknown:
                self._enqueue(key, value, _UNKNOWN_VERSION)
                raise
            except Unavailable:
                # A node may have stored the value before its connection broke.
                self._verify_later({key: _UNKNOWN_VERSION})
                raise
            self._enqueue(key, value, stored.version)

    async def discard(self, key: str) -> None:
        """Drops the key's pending value, and deletes its entry from the cache.

        Call this before you delete the row in the origin: once it returns, the writer is done with the key.
        If the writer already has the value, this waits for it, as `flush` does.
        """
        key = checked_key(key)
        async with self._time_limit() as limit, self._changed:
            await self._changed.wait_for(lambda: self._usage_error or key not in self._in_flight)
            self._raise_usage_error()
            limit.reschedule(None)
            was_waiting = self._waiting.pop(key, None) is not None
            self._changed.notify_all()
            try:
                await self._cache.delete([key])
            except BaseException:
                if was_waiting:
                    self._verify_later({key: _UNKNOWN_VERSION})
                raise

    async def flush(self) -> None:
        """Waits until all values set so far have been written, and verified if the cache can be reached."""
        async with self._time_limit(), self._changed:
            await self._until_written()
        await self._verify()

    async def close(self) -> None:
        """Rejects later values, and waits until all others have been written. It may be called again.

        Logs a warning if the cache cannot be reached to verify their entries.
        """
        async with self._time_limit(), self._changed:
            self._is_closed = True
            self._changed.notify_all()
            await self._until_written()
        await self._verify()
        if self._verifier is not None and self._verifier.cancel():
            await asyncio.wait((self._verifier,))
        self._abandon_unverified()

    def _abandon_unverified(self) -> None:
        if self._unverified:
            _log.warning(
                "write_behind was closed without the cache: %d entries may differ from the origin",
                len(self._unverified),
            )
            self._unverified.clear()

    def _enqueue(self, key: str, value: Any, version: int) -> None:
        replaced = self._waiting.get(key)
        self._last_position += 1
        self._waiting[key] = _Queued(value, version, replaced.position if replaced else self._last_position)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write_all())
            self._task.add_done_callback(self._writing_ended)
            exits.register(self._report_unsaved)

    def _writing_ended(self, task: asyncio.Task[None]) -> None:
        if task is self._task:
            exits.unregister(self._report_unsaved)
            if task.cancelled():  # As at the end of `asyncio.run`.
                self._report_unsaved()

    def _report_unsaved(self) -> None:
        if count := len(self.pending):
            _log.error("write_behind ends with %d values that are not saved", count, exc_info=self._failure)

    async def _until_written(self) -> None:
        """Waits until the values that are pending now have been written. Needs the lock of `_changed`."""
        last = self._last_position

        def is_written() -> bool:
            oldest = next(chain(self._in_flight.values(), self._waiting.values()), None)
            return oldest is None or oldest.position > last

        await self._changed.wait_for(lambda: self._usage_error or is_written())
        self._raise_usage_error()

    @asynccontextmanager
    async def _time_limit(self) -> AsyncIterator[asyncio.Timeout]:
        running_loop()
        try:
            async with asyncio.timeout(self._wait) as limit:
                yield limit
        except TimeoutError:
            if not limit.expired():
                raise
            raise DeadlineExceeded(
                f"write_behind has waited for {self._wait:g} s (`wait`); values not written yet: "
                f"{len(self.pending):,} (`pending`)"
            ) from self._failure

    def _raise_usage_error(self) -> None:
        if self._usage_error is not None:
            raise copy_error(self._usage_error)

    def _has_room(self, key: str) -> bool:
        pending = len(self._waiting) + sum(each not in self._waiting for each in self._in_flight)
        return (
            max(pending, len(self._unverified)) < self._max_pending
            or key in self._waiting
            or key in self._in_flight
        )

    async def _write_all(self) -> None:
        pauses = Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        while self._usage_error is None and (self._waiting or self._in_flight):
            if not self._in_flight:
                for key in list(islice(self._waiting, self._max_batch)):
                    self._in_flight[key] = self._waiting.pop(key)
            try:
                await call_async(self._writer, {key: each.value for key, each in self._in_flight.items()})
            except WrongFunction as error:
                _log.error("could not write %d values: %s", len(self._in_flight), error)
                self._usage_error, self._is_closed = error, True
            except (Exception, asyncio.CancelledError) as failure:
                if isinstance(failure, asyncio.CancelledError) and is_cancelled():
                    raise
                _log.warning("could not write %d values; retrying", len(self._in_flight), exc_info=True)
                self._failure = failure
                await asyncio.sleep(pauses.next())
            else:
                self._verify_later({key: each.version for key, each in self._in_flight.items()})
                self._in_flight.clear()
                self._failure = None
                pauses.reset()
            async with self._changed:
                self._changed.notify_all()

    def _verify_later(self, versions: dict[str, int]) -> None:
        """Verifies in a task of its own, so that a cache that is down does not delay the writer."""
        self._unverified |= versions
        if self._verifier is None or self._verifier.done():
            self._verifier = asyncio.create_task(self._verify_all())

    async def _verify_all(self) -> None:
        pauses = Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        # `flush` takes the keys out of `_unverified`, and puts them back if it fails or is cancelled.
        while self._unverified or self._verifying.locked():
            if not await self._verify():
                if self._is_closed and (self._usage_error or not self.pending):
                    self._abandon_unverified()
                    return
                await asyncio.sleep(pauses.next())

    async def _verify(self) -> bool:
        """Deletes the unverified entries that have changed. Returns False if the cache has failed.

        Missing entries are deleted too, which voids the leases of loads that may have read the old row.
        """
        async with self._verifying:
            versions, self._unverified = self._unverified, {}
            try:
                changed = await self._cache.changed(versions) if versions else []
                async with self._changed:
                    # A key with a newer pending value is verified after that has been written.
                    newer = self.unsaved(changed)
                    if outdated := [key for key in changed if key not in newer]:
                        await self._cache.delete(outdated)
                    versions = {}
                    self._changed.notify_all()
            except (CacheServiceError, RuntimeError) as error:
                # RuntimeError: a SyncClient cannot connect while Python shuts down.
                _log.debug("could not verify %d entries: %s", len(versions), error)
                return False
            finally:
                self._unverified = versions | self._unverified
        return True


class WriteQueue(Protocol):
    def unsaved(self, keys: Iterable[str]) -> dict[str, Any]: ...


Queue = TypeVar("Queue", bound=WriteQueue)


class UnsavedValues(Generic[Queue]):
    """The write-behind queues of one client, whose values take precedence over the origin's. Thread-safe."""

    def __init__(self) -> None:
        self._queues: dict[ref[Queue], Values[Any]] = {}

    def add(self, queue: Queue, values: Values[Any]) -> Queue:
        self._queues[ref(queue, self._queues.pop)] = values
        return queue

    def queues(self) -> list[Queue]:
        return [queue for reference in self._queues.copy() if (queue := reference()) is not None]

    def queues_with(self, key: str) -> list[Queue]:
        return [queue for queue in self.queues() if queue.unsaved((key,))]

    def split(self, keys: list[str], reader: Values[Any]) -> tuple[dict[str, Any], list[str]]:
        """Returns the unsaved values of the keys, and the other keys, which have to be loaded.

        A value that was queued with another codec is decoded as if it had been read from the cache.
        """
        unsaved: dict[str, Any] = {}
        for reference, writer in self._queues.copy().items():
            found = {} if (queue := reference()) is None else queue.unsaved(keys)
            if writer.codec is not reader.codec:
                found = reader.read_many({key: writer.encode(key, value) for key, value in found.items()})
            unsaved |= found
        return unsaved, [key for key in keys if key not in unsaved]
