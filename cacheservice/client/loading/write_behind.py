"""Write-behind: values are cached immediately and written to the origin later.

This is written as coroutines for both clients. Threads share a queue without a mutex, which a signal handler
could leave locked. So a value enters its next dict before it leaves the last, and readers look in that order.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from itertools import islice
from math import inf
from types import TracebackType
from typing import Any, Generic, NamedTuple, Protocol, TypeVar
from weakref import ref

from cacheservice.client.loading.load import Completion, is_cancelled, wait_in_task
from cacheservice.client.loading.turns import Line, Turn
from cacheservice.client.values.arguments import Duration, checked_int64, checked_wait
from cacheservice.client.values.functions import WrongFunction, call_async
from cacheservice.client.values.keys import checked_key
from cacheservice.client.values.results import SetResult
from cacheservice.client.values.values import Values
from cacheservice.errors import CacheServiceError, DeadlineExceeded, OutcomeUnknown, Unavailable
from cacheservice.rpc.channel import real_time
from cacheservice.util import exits
from cacheservice.util.backoff import Backoff
from cacheservice.util.error_copies import copy_error
from cacheservice.util.futures import running_loop
from cacheservice.util.interruptions import interruption_in, raise_if_interrupted

_log = logging.getLogger(__name__)

FIRST_PAUSE_SECONDS = 0.1
LONGEST_PAUSE_SECONDS = 5.0
WAIT_SECONDS = 30.0
CALLS_BEFORE_VERIFYING = 32
"""Number of calls without a gap that the verifier lets pass, so that their entries share a message."""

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
        writer: Callable[[Mapping[str, Any]], object],
        max_pending: int,
        max_batch: int,
        wait: Duration,
    ) -> None:
        if not 1 <= checked_int64("max_batch", max_batch) <= checked_int64("max_pending", max_pending):
            raise ValueError(f"max_batch must be from 1 to max_pending ({max_pending}), not {max_batch}")
        seconds = checked_wait(wait)
        self._wait = inf if seconds is None else seconds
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
        self._verifying = Line()
        self._verifier: asyncio.Task[None] | None = None
        self._order = Line()
        """Gives the cache and the writer the same order of values."""
        self._ended_turns = 0
        self._waiters: dict[Completion, Callable[[], object]] = {}
        """Those who wait for a change of the queue, each with what it waits for."""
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
        waiting = self._waiting.copy()
        return {key: each.value for key, each in (self._in_flight | waiting).items()}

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
        turn, key = self._new_turn(), checked_key(key)
        try:
            if not (self._order.enter(turn) and self._may_set(key)):
                await self._take_turn(turn, lambda: self._may_set(key))
            if self._is_closed:
                self._raise_usage_error()
                raise RuntimeError("this WriteBehind is closed")
            turn.unqueued = key, value
            try:
                stored = await self._cache.set(key, value)
            except DeadlineExceeded, OutcomeUnknown:
                raise
            except (Exception, GeneratorExit) as error:
                if interruption_in(error) is None:
                    turn.unqueued = None
                if isinstance(error, Unavailable):
                    # A node may have stored the value before its connection broke.
                    self._verify_later({key: _UNKNOWN_VERSION})
                raise
            if turn.unqueued is None:  # A signal handler's call has queued it, and may have been overtaken.
                self._verify_later({key: _UNKNOWN_VERSION})
            else:
                self._enqueue(key, value, stored.version)
                turn.unqueued = None
        finally:
            self._end_turn(turn)

    async def discard(self, key: str) -> None:
        """Drops the key's pending value, and deletes its entry from the cache.

        Call this before you delete the row in the origin: once it returns, the writer is done with the key.
        If the writer already has the value, this waits for it, as `flush` does.
        """
        key, turn, was_waiting = checked_key(key), self._new_turn(), False
        try:
            while True:
                await self._take_turn(turn, lambda: self._usage_error or key not in self._in_flight)
                self._raise_usage_error()
                was_waiting |= self._waiting.pop(key, None) is not None
                if key not in self._in_flight:  # Otherwise the writer's thread has taken it just now.
                    break
            await self._cache.delete([key])
        except BaseException:
            if was_waiting:
                self._verify_later({key: _UNKNOWN_VERSION})
            raise
        finally:
            self._end_turn(turn)

    async def flush(self) -> None:
        """Waits until all values set so far have been written, and verified if the cache can be reached."""
        await self._until_written(closes=False)
        await self._verify()

    async def close(self) -> None:
        """Rejects later values, and waits until all others have been written. It may be called again.

        Logs a warning if the cache cannot be reached to verify their entries.
        """
        await self._until_written(closes=True)
        await self._verify()
        await self._stop_verifier()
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
        self._start_writer()

    def _report_unsaved(self) -> None:
        if count := len(self.pending):
            _log.error("write_behind ends with %d values that are not saved", count, exc_info=self._failure)

    async def _until_written(self, *, closes: bool) -> None:
        """Waits for earlier calls, and then until the values that are pending have been written."""
        turn = self._new_turn()
        try:
            await self._order.take(turn, self._wait_within)
            self._is_closed |= closes
            last = self._last_position
        finally:
            self._end_turn(turn)

        def is_written() -> bool:
            oldest = _first(self._waiting, 1) + _first(self._in_flight, 1)
            return all(each.position > last for _, each in oldest)

        await self._until(lambda: self._usage_error or is_written(), turn.deadline)
        self._raise_usage_error()

    def _raise_usage_error(self) -> None:
        if self._usage_error is not None:
            raise copy_error(self._usage_error)

    def _may_set(self, key: str) -> bool:
        """Whether `set` need not wait for room."""
        waiting, in_flight = self._waiting, self._in_flight
        pending = len(waiting) + len(in_flight)
        if pending >= self._max_pending:
            pending = len(waiting) + sum(each not in waiting for each in in_flight.copy())
        has_room = pending < self._max_pending > len(self._unverified)
        return has_room or key in waiting or key in in_flight or self._is_closed

    # Waiting

    async def _take_turn(self, turn: Turn, may_begin: Callable[[], object]) -> None:
        """Returns when it is the caller's turn, and it `may_begin`. Others pass while it may not."""
        await self._order.take(turn, self._wait_within)
        while not may_begin():
            self._end_turn(turn)
            await self._until(may_begin, turn.deadline)
            await self._order.take(turn, self._wait_within)

    def _end_turn(self, turn: Turn) -> None:
        if turn.unqueued is not None:
            self._enqueue(*turn.unqueued, _UNKNOWN_VERSION)
            turn.unqueued = None
        self._order.leave(turn)
        self._ended_turns += 1
        if self._waiters:
            self._notify()

    async def _until(self, is_ready: Callable[[], object], deadline: float) -> None:
        while not is_ready():
            changed = Completion()
            try:
                self._waiters[changed] = is_ready
                if not is_ready():  # Another thread may have notified the waiters just before.
                    await self._wait_within(changed, deadline)
            finally:
                self._waiters.pop(changed, None)

    def _notify(self) -> None:
        for changed, is_ready in self._waiters.copy().items():
            if not changed.is_done and is_ready():
                changed.complete()

    async def _wait_within(self, event: Completion, deadline: float) -> None:
        """Waits for the event, but may return early. Raises DeadlineExceeded if it is too late to wait."""
        if not (seconds := deadline - real_time()) > 0:
            raise DeadlineExceeded(
                f"write_behind has waited for {self._wait:g} s (`wait`); values not written yet: "
                f"{len(self.pending):,} (`pending`)"
            ) from self._failure
        await self._wait_for(event, min(seconds, LONGEST_PAUSE_SECONDS))

    # The writer and the verifier

    async def _write_all(self) -> None:
        waiting, in_flight, pauses = self._waiting, self._in_flight, None
        while self._usage_error is None and (waiting or in_flight):
            if not in_flight:
                self._take_batch()
                if not self._order.turns:
                    self._notify()
            try:
                if in_flight:
                    await self._write({key: each.value for key, each in in_flight.items()})
            except WrongFunction as error:
                _log.error("could not write %d values: %s", len(in_flight), error)
                self._usage_error, self._is_closed = error, True
            except (Exception, asyncio.CancelledError) as failure:
                if isinstance(failure, asyncio.CancelledError) and is_cancelled():
                    raise
                _log.warning("could not write %d values; retrying", len(in_flight), exc_info=True)
                self._failure = failure
                pauses = pauses or Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
                await self._pause(pauses.next())
            else:
                self._verify_later({key: each.version for key, each in in_flight.items()})
                in_flight.clear()
                self._failure = pauses = None
            if self._waiters:
                self._notify()
            if len(self._order.turns) > 1:
                await self._until_line_has_passed()

    def _until_line_has_passed(self) -> Awaitable[None]:
        """Waits for the calls that are lined up now, so that their values share the writer's next call."""
        last = self._ended_turns + len(self._order.turns)
        return self._until(lambda: self._ended_turns >= last or not self._order.turns, inf)

    def _take_batch(self) -> None:
        for key, seen in _first(self._waiting, self._max_batch):
            self._in_flight[key] = seen
            if (latest := self._waiting.pop(key, None)) is None:
                del self._in_flight[key]  # Another thread has discarded it.
            else:
                self._in_flight[key] = latest

    def _verify_later(self, versions: dict[str, int]) -> None:
        """Verifies apart from the writer, so that a cache that is down does not delay that."""
        self._unverified.update(versions)
        self._start_verifier()

    async def _verify_all(self) -> None:
        pauses = Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        # `flush` takes the keys out of `_unverified`, and puts them back if it fails or is cancelled.
        while self._verifying.turns or self._unverified:
            await self._until_gap()
            if not await self._verify():
                if self._is_closed and (self._usage_error or not self.pending):
                    self._abandon_unverified()
                    return
                await self._pause(pauses.next())

    def _until_gap(self) -> Awaitable[None]:
        last = self._ended_turns + CALLS_BEFORE_VERIFYING

        def has_gap() -> bool:
            # A writer that is about to take values asks again. Until then, a next call may still come.
            return not (self._order.turns or (self._waiting and not self._in_flight))

        return self._until(lambda: self._ended_turns >= last or has_gap(), inf)

    async def _verify(self) -> bool:
        """Deletes the unverified entries that have changed. Returns False if the cache has failed.

        Missing entries are deleted too, which voids the leases of loads that may have read the old row.
        """
        turn, versions = Turn(), {}
        try:
            await self._verifying.take(turn, self._wait_within)
            versions = self._unverified.copy()
            for key in versions:
                versions[key] = self._unverified.pop(key, _UNKNOWN_VERSION)
            if versions and (changed := await self._cache.changed(versions)):
                await self._delete_outdated(changed)
            versions = {}
        except (CacheServiceError, RuntimeError) as error:
            # RuntimeError: a SyncClient cannot connect while Python shuts down.
            raise_if_interrupted(error)
            _log.debug("could not verify %d entries: %s", len(versions), error)
            return False
        finally:
            for key, version in versions.items():
                self._unverified.setdefault(key, version)
            self._verifying.leave(turn)
            self._notify()
        return True

    async def _delete_outdated(self, changed: list[str]) -> None:
        turn = Turn()
        try:
            await self._order.take(turn, self._wait_within)
            # A key with a newer pending value is verified after that has been written.
            newer = self.unsaved(changed)
            if outdated := [key for key in changed if key not in newer]:
                await self._cache.delete(outdated)
        finally:
            self._end_turn(turn)

    # What threads do in another way

    def _new_turn(self) -> Turn:
        running_loop()
        return Turn(real_time() + self._wait)

    def _wait_for(self, event: Completion, seconds: float) -> Awaitable[None]:
        return wait_in_task(event, seconds)

    def _pause(self, seconds: float) -> Awaitable[None]:
        return asyncio.sleep(seconds)

    def _write(self, values: Mapping[str, Any]) -> Awaitable[object]:
        return call_async(self._writer, values)

    def _start_writer(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write_all())
            self._task.add_done_callback(self._writing_ended)
            exits.register(self._report_unsaved)

    def _writing_ended(self, task: asyncio.Task[None]) -> None:
        if task is self._task:
            exits.unregister(self._report_unsaved)
            if task.cancelled():  # As at the end of `asyncio.run`.
                self._report_unsaved()

    def _start_verifier(self) -> None:
        if self._verifier is None or self._verifier.done():
            self._verifier = asyncio.create_task(self._verify_all())

    async def _stop_verifier(self) -> None:
        if self._verifier is not None and self._verifier.cancel():
            await asyncio.wait((self._verifier,))


def _first(values: dict[str, _Queued], count: int) -> list[tuple[str, _Queued]]:
    while True:
        try:
            return list(islice(values.items(), count))
        except RuntimeError as error:  # Another thread has changed the dict.
            raise_if_interrupted(error)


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
        return [queue for queue in self.queues() if queue.unsaved((key,))] if self._queues else []

    def split(self, keys: list[str], reader: Values[Any]) -> tuple[dict[str, Any], list[str]]:
        """Returns the unsaved values of the keys, and the other keys, which have to be loaded.

        A value that was queued with another codec is decoded as if it had been read from the cache.
        """
        unsaved: dict[str, Any] = {}
        if not self._queues:
            return unsaved, keys
        for reference, writer in self._queues.copy().items():
            found = {} if (queue := reference()) is None else queue.unsaved(keys)
            if writer.codec is not reader.codec:
                found = reader.read_many({key: writer.encode(key, value) for key, value in found.items()})
            unsaved |= found
        return unsaved, [key for key in keys if key not in unsaved]
