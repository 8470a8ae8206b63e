"""Single-flight loading: one caller loads a missing value, and all others wait for it.

Within a process, callers share the load's future. Between processes, leases from the key's owner decide who
loads.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.cluster.channel import Backoff
from cacheservice.client.loading.backend import ValueBackend, guarded
from cacheservice.client.loading.circuit_breaker import NO_CACHE, CacheBreaker
from cacheservice.client.loading.leases import LeaseKeeper, describe_error
from cacheservice.client.loading.load import (
    ENCLOSING,
    RENEWALS_PER_LEASE,
    Acquired,
    CachingOptions,
    Load,
    LoadResult,
    consume_exception,
    enclosing_loads,
    raisable,
    retry_delay,
    timeout_or_none,
)
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    LoadFailed,
    Overloaded,
    RecursiveLoad,
    Unavailable,
    format_key,
)
from cacheservice.telemetry.otel import untraced_context
from cacheservice.util.error_copies import copy_error, detached
from cacheservice.util.futures import UPKEEP
from cacheservice.v1 import cache_pb2 as pb

_log = logging.getLogger(__name__)

LONG_POLL_SECONDS = 5.0
"""Maximum duration of one call that waits for another process's load; then the call is retried."""
FIRST_PAUSE_SECONDS = 0.02
LONGEST_PAUSE_SECONDS = 0.5
THROTTLED_BACKOFF_FACTOR = 4
"""Factor by which polling slows down while loads are throttled, when very many callers may wait."""
RENEWAL_CHECK_SECONDS = 0.1
"""Longest pause between two searches for leases that are due. A load may begin at any time."""
THROTTLE_TIMEOUT_SECONDS = 10.0
"""How long a nested load, or a caller without `wait`, waits while nodes throttle loads.

It must not exceed NESTED_WAIT_SECONDS, or nested loads would bypass the throttle.
"""
LEASE_GRACE_SECONDS = 0.5
"""How long a lease is kept for callers that have stopped waiting for it. It is not renewed meanwhile."""
NESTED_WAIT_SECONDS = 10.0
"""Maximum time for which a loader waits for another process's load, before it loads the value itself. The
other process may be waiting for this one, which would be a deadlock."""


T = TypeVar("T")


@dataclass(slots=True)
class _Wait:
    task: asyncio.Task[LeasedRead]
    callers: int = 0
    """Number of callers that wait for the task."""
    is_wanted: asyncio.Event = field(default_factory=asyncio.Event)
    """Set while a caller in this process waits for the other process's load."""
    is_claimed: bool = False
    """Whether one of the callers has taken the lease that the task received."""
    latest: LeasedRead | None = None
    """The result of the most recent poll."""
    polls: int = 0
    """Number of polls that have been sent."""
    began_here: asyncio.Future[None] = field(default_factory=asyncio.Future)
    """Done when a load begins in this process: the lease's holder may be a thread that reports it late."""


class SingleFlight:
    """The loads of one client, in one event loop. Each key has at most one load at a time in this process."""

    def __init__(self, backend: ValueBackend, telemetry: ClientTelemetry) -> None:
        self.telemetry = telemetry
        self._backend = backend
        self._leases = LeaseKeeper(backend)
        self.release_lease = self._leases.release_lease
        self.circuit = CacheBreaker()
        self.in_flight: WeakValueDictionary[str, Load] = WeakValueDictionary()
        self._waits: dict[str, _Wait] = {}
        self._throttled_until = 0.0
        """Until when nodes are assumed to throttle loads, in seconds of the monotonic clock."""
        self._renewing: asyncio.Task[None] | None = None
        self._probing: asyncio.Task[None] | None = None
        self._errors = LastErrors()

    async def acquire(self, keys: list[str], reads: dict[str, LeasedRead] | None = None) -> Acquired:
        """Reads the distinct keys, and takes the leases of the values that have to be loaded.

        While no node responds, values are loaded without leases, once in this process. Raises RecursiveLoad
        if this is called from the loader of one of the keys. `reads` are the results, if the caller has
        already read the keys.
        """
        if reads is None:
            reads = await self.try_read(self._backend.read_many, keys, keys)
        if not reads:
            return self._count(self._without_cache(keys))
        pauses = {
            key: pause for key, found in reads.items() if found.failure and (pause := retry_delay(found))
        }
        if pauses:
            await asyncio.sleep(max(pauses.values()))
            again = await self.try_read(self._backend.read_many, list(pauses), pauses)
            reads |= again or {}
        acquired = self._classify(reads)
        if len(reads) < len(keys):
            # The nodes of these keys did not respond, while those of others did.
            left = self._without_cache([key for key in keys if key not in reads])
            acquired.loads += left.loads
            acquired.awaited += left.awaited
        return self._count(acquired)

    async def acquire_one(self, key: str) -> LeasedRead | Acquired:
        """Reads one key with a lease. Returns the plain LeasedRead if nothing has to be loaded or awaited."""
        found: LeasedRead | None = await self.try_read(self._backend.read, key, (key,))
        if found is not None and not found.is_servable and (pause := retry_delay(found)):
            await asyncio.sleep(pause)
            found = await self.try_read(self._backend.read, key, (key,))
        if found is None:
            return self._count(self._without_cache([key]))
        if found.token or not found.is_servable:
            return self._count(self._classify({key: found}))
        if self.telemetry.is_enabled:
            self.telemetry.count_read_through({"absent" if found.value is None else "hit": 1})
        return found

    def _count(self, acquired: Acquired) -> Acquired:
        """Reports the keys' outcomes to telemetry, and returns its argument."""
        if self.telemetry.is_enabled:
            absent = sum(value is None for value in acquired.found.values())
            refreshes = sum(load.current is not None for load in acquired.loads)
            counts = {
                "hit": len(acquired.found) - absent,
                "absent": absent,
                "refresh": refreshes,
                "load": len(acquired.loads) - refreshes,
                "wait": len(acquired.awaited),
                "failed": len(acquired.failed),
            }
            self.telemetry.count_read_through(counts)
        return acquired

    async def try_read(self, read: Callable[[T], Awaitable[Any]], argument: T, keys: Iterable[str]) -> Any:
        """Calls `read(argument)` through the circuit breaker, and returns its result, which may be partial.

        Returns None if the cache is unreachable. Raises RecursiveLoad if called from the loader of one of
        `keys`.
        """
        if ENCLOSING.get() and (enclosing := self._enclosing()):
            _raise_recursive({load.key for load in enclosing}.intersection(keys))
        try:
            return None if self.circuit.is_open else await guarded(self.circuit, read, argument)
        except CacheServiceError as error:
            for key, found in error.found.items():
                self.release_lease(key, found.token)
            raise

    def _without_cache(self, keys: list[str]) -> Acquired:
        """Plans loads for keys whose read has failed.

        They load without leases, unless loads were recently throttled: then they wait, because the nodes may
        only be overloaded by waiting callers.
        """
        is_probing = self._probing is not None and not self._probing.done()
        if keys and self.circuit.is_open and not is_probing and self.circuit.may_call():
            self._probing = asyncio.create_task(self._probe(keys[0]), context=untraced_context())
        if time.monotonic() < self._throttled_until:
            return Acquired(awaited=keys)
        return self.unleased(keys, in_outage=True)

    async def _probe(self, key: str) -> None:
        """Closes the circuit if a node responds. No caller waits for that."""
        with suppress(CacheServiceError):
            if isinstance(found := await guarded(self.circuit, self._backend.read, key), LeasedRead):
                self.release_lease(key, found.token)

    def unleased(self, keys: Iterable[str], *, in_outage: bool = False) -> Acquired:
        """Starts loads without leases, except for keys that others in this process are loading."""
        acquired = Acquired()
        for key in keys:
            if load := self.in_flight.get(key):
                load.in_outage &= in_outage
                acquired.awaited.append(key)
            else:
                acquired.loads.append(self._begin(key, in_outage=in_outage))
        return acquired

    def _classify(self, reads: Mapping[str, LeasedRead]) -> Acquired:
        acquired = Acquired()
        for key, found in reads.items():
            if found.token:
                acquired.loads.append(self._begin(key, found))
            elif found.is_servable:
                acquired.found[key] = found.value
            elif found.failure is not None and not found.is_pending:
                acquired.failed.append(self._errors.failed(key, found.failure))
            else:
                self._record_throttling(found)
                if load := self.in_flight.get(key):
                    load.in_outage = False
                acquired.awaited.append(key)
        return acquired

    def _record_throttling(self, found: LeasedRead) -> None:
        if found.failure is not None and found.failure.may_wait:
            self._throttled_until = time.monotonic() + THROTTLE_TIMEOUT_SECONDS

    async def wait(self, key: str, seconds: float | None, called: float | None = None) -> bytes | Load | None:
        """Waits for another caller's load. Returns the value, or a Load if this caller must now load it.

        If the load fails, raises a copy of the loader's exception, or LoadFailed if it ran in another
        process. Raises DeadlineExceeded after `seconds`, and RecursiveLoad if waiting would deadlock. Without
        `seconds`, a throttled load raises LoadFailed after THROTTLE_TIMEOUT_SECONDS.
        The value was current at the monotonic time `called`, by default now, or later.
        """
        called = time.monotonic() if called is None else called
        enclosing = self._enclosing()
        for load in enclosing:
            load.awaits.append(key)
        try:
            return await self._wait(key, math.inf if seconds is None else seconds, called, enclosing)
        finally:
            for load in enclosing:
                load.awaits.remove(key)

    async def _wait(
        self, key: str, seconds: float, called: float, enclosing: Sequence[Load]
    ) -> bytes | Load | None:
        now = asyncio.get_running_loop().time
        began = now()
        poll_seconds = long_poll = NESTED_WAIT_SECONDS if enclosing else math.inf
        throttle_timeout = THROTTLE_TIMEOUT_SECONDS if enclosing or seconds == math.inf else math.inf
        while (left := began + seconds - now()) > 0:
            load = self.in_flight.get(key)
            if load is not None:
                self._refuse_cycle(key, enclosing)
                done, load = load.done, None
                await asyncio.wait((done,), timeout=timeout_or_none(left))
                if done.done() and not done.cancelled() and (ended := _result(done)).as_of >= called:
                    return ended.value
                poll_seconds = FIRST_PAUSE_SECONDS  # The node may hang, which a long poll would notice late.
                continue
            if enclosing and now() - began >= NESTED_WAIT_SECONDS:
                return self._begin(key)
            found = await self._wait_for_remote(key, min(left, poll_seconds))
            poll_seconds = long_poll
            if isinstance(found, Load):
                return found
            if found is None:
                continue
            if found.is_servable:
                return found.value
            if found.failure is not None:
                is_done = now() - began + FIRST_PAUSE_SECONDS >= throttle_timeout
                if is_done or not found.is_pending:
                    raise self._errors.failed(key, found.failure)
        raise DeadlineExceeded(
            f"{format_key(key)} was still being loaded by another caller after {round(seconds, 3):g} s"
        )

    async def _wait_for_remote(self, key: str, left: float) -> LeasedRead | Load | None:
        """Waits for another process's load. All callers in this process share one call.

        Returns the entry; or the load, for one of the callers, if it has to be done here; or None if neither
        came in time.
        """
        wait = self._waits.get(key)
        if wait is None:
            wait = self._waits[key] = _Wait(asyncio.create_task(self._poll_remote(key, left)))
            wait.task.add_done_callback(consume_exception)
        earlier_polls = wait.polls
        wait.callers += 1
        wait.is_wanted.set()
        try:
            ends: tuple[asyncio.Future[Any], ...] = wait.task, wait.began_here
            await asyncio.wait(ends, timeout=timeout_or_none(left), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            if wait.callers == 1 and not wait.is_claimed and wait.latest is not None and wait.task.done():
                self.release_lease(key, wait.latest.token)
            raise
        finally:
            wait.callers -= 1
            if not wait.callers:
                wait.is_wanted.clear()
        if not wait.task.done():
            # A nested loader must not mistake throttling for a deadlock.
            return wait.latest if wait.latest is not None and wait.latest.failure is not None else None
        if wait.task.cancelled():
            raise Unavailable("the client was closed")
        try:
            found = _result(wait.task)
        except NO_CACHE as error:
            _log.debug("loading without the cache: %s", error)
            return None if key in self.in_flight else self._begin(key, in_outage=True)
        if found.token and not wait.is_claimed:
            wait.is_claimed = True
            return self._begin(key, found)
        # A poll that was sent before this caller came may have read a value that was deleted since.
        return None if found.is_servable and wait.polls == earlier_polls else found

    async def finish(
        self, results: Sequence[tuple[Load, bytes | None, bool]], options: CachingOptions
    ) -> None:
        """Stores loaded values, None if there is none, and hands them to all callers that wait for them.

        Each comes with whether it is to be cached. If not, it goes only to callers in this process that came
        before the load.
        """
        to_fill = [(load, value) for load, value, is_cached in results if load.token and is_cached]
        for load, _, is_cached in results:
            if not is_cached:
                self.release_lease(load.key, load.token)
            if load.in_outage:
                load.as_of = time.monotonic()  # No node can confirm it. Sharing it protects the origin.
        await self._leases.fill(to_fill, options)
        for load, value, _ in results:
            self._errors.forget(load.key)
            self._end(load)
            if not load.done.done():
                load.done.set_result(LoadResult(value, load.as_of))

    async def report(self, load: Load, found: pb.Verification | None) -> pb.ReleaseLeaseResponse:
        """Ends a load for verification, with its result if it has one. Callers that wait read again."""
        request = pb.ReleaseLeaseRequest(key=load.key, lease_token=load.token, verification=found)
        response = await self._leases.send_release(request)
        self._end(load)
        load.done.cancel()
        return response

    async def fail(self, load: Load, error: BaseException | None) -> LeasedRead | None:
        """Releases the lease because the load failed, or because no caller wants it any more (None).

        Returns the stale entry to use instead, if there is one. Callers that wait in this process get that
        entry, or else the error; without either, one of them loads.
        """
        sent = time.monotonic()
        fallback = await self._leases.release(load.key, load.token, error)
        self._end(load)
        if load.done.done():
            return fallback
        if fallback is not None:
            load.done.set_result(LoadResult(fallback.value, sent))
        elif error is None:
            load.done.cancel()
        else:
            load.done.set_exception(copy_error(raisable(error)))
            load.done.exception()
            self._errors.remember(load.key, detached(error))
        return fallback

    @contextmanager
    def ending(self, loads: Sequence[Load]) -> Iterator[None]:
        """Gives the loads up if the block is cancelled, so that one of their waiting callers loads."""
        try:
            yield
        except asyncio.CancelledError:
            for load in loads:
                self._end(load)
                if load.done.cancel():
                    self.release_lease(load.key, load.token)
            raise

    async def close(self) -> None:
        """Cancels all waits, and the renewal and release of leases."""
        tasks: list[asyncio.Task[Any]] = [wait.task for wait in self._waits.values()]
        tasks += filter(None, (self._renewing, self._probing))
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self._leases.close()
        for load in self.in_flight.values():
            # Loads in threads continue, and must not keep the client's connections alive.
            load.lost = _forget

    def take_over(self, loads: Iterable[Load], loop: asyncio.AbstractEventLoop) -> None:
        """Continues the loads of a closed client in this one, which runs on `loop`."""
        for load in loads:
            load.done, load.lost = loop.create_future(), self._lost
            self.in_flight[load.key] = load
        if self.in_flight:
            loop.call_soon_threadsafe(self._start_renewing)

    def _begin(self, key: str, found: LeasedRead | None = None, *, in_outage: bool = False) -> Load:
        """Registers a load of the key in this process, under the lease in `found` if there is one."""
        done = asyncio.get_running_loop().create_future()
        if found is None:
            load = Load(key, b"", None, done, self._lost, in_outage=in_outage)
        else:
            current = found if found.is_servable else None
            load = Load(
                key,
                found.token,
                current,
                done,
                self._lost,
                found.lease_ms / 1_000,
                found.recently_changed,
                found.verify,
            )
            self._start_renewing()
        load.as_of = time.monotonic()
        self.in_flight[key] = load
        if wait := self._waits.get(key):
            wait.began_here.set_result(None)
            wait.began_here = asyncio.Future()
        return load

    def _end(self, load: Load) -> None:
        if self.in_flight.get(load.key) is load:
            del self.in_flight[load.key]

    def _lost(self, key: str, token: bytes, done: asyncio.Future[LoadResult]) -> None:
        def abort() -> None:
            if not done.done():
                if (load := self.in_flight.get(key)) is not None and load.done is done:
                    self._end(load)
                done.cancel()
                self.release_lease(key, token)

        with suppress(RuntimeError):  # The loop is closed.
            done.get_loop().call_soon_threadsafe(abort)

    def _enclosing(self) -> list[Load]:
        """Returns this client's loads whose loaders the caller runs in."""
        return [load for load in enclosing_loads() if self.in_flight.get(load.key) is load]

    def _refuse_cycle(self, key: str, enclosing: Sequence[Load]) -> None:
        """Raises RecursiveLoad if the key's load waits, even indirectly, for a load in `enclosing`."""
        own = {load.key for load in enclosing}
        seen, ahead = {key}, [key]
        while own and ahead:
            load = self.in_flight.get(ahead.pop())
            new = set(load.awaits) - seen if load else set()
            _raise_recursive(own & new)
            seen |= new
            ahead += new

    def _start_renewing(self) -> None:
        if self._renewing is None or self._renewing.done():
            self._renewing = asyncio.create_task(self._renew(), name=UPKEEP, context=untraced_context())

    async def _renew(self) -> None:
        """Renews the leases of all loads until there are none."""
        while (pause := self._renewal_pause()) is not None:
            if due := self._due():  # Loads that were taken over may be due at once.
                self._leases.renew(due)
            await asyncio.sleep(pause)

    def _renewal_pause(self) -> float | None:
        lengths = [load.lease_seconds for load in self.in_flight.values() if load.token]
        if not lengths:
            return None
        return min(RENEWAL_CHECK_SECONDS, min(lengths) / RENEWALS_PER_LEASE)

    def _due(self) -> list[tuple[str, bytes]]:
        return [(load.key, load.token) for load in self.in_flight.values() if load.take_renewal()]

    async def _poll_remote(self, key: str, seconds: float) -> LeasedRead:
        """Waits until another process has loaded the key, or until the time is up.

        A lease that nobody in this process waits for any more is released. A node with too many waiting
        callers responds immediately, hence the pauses between calls.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        throttle_deadline = deadline if seconds < math.inf else loop.time() + THROTTLE_TIMEOUT_SECONDS
        pauses = Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        found = LeasedRead(None, is_servable=False)
        wait = self._waits[key]
        try:
            while (
                found.is_pending
                and wait.callers
                and (left := (deadline if found.failure is None else throttle_deadline) - loop.time()) > 0
            ):
                wait.polls += 1
                wait.latest = found = await self._read_waiting(key, min(left, LONG_POLL_SECONDS))
                if found.is_pending:
                    pause = pauses.next() * (1 if found.failure is None else THROTTLED_BACKOFF_FACTOR)
                    await asyncio.sleep(min(pause, deadline - loop.time()))
            if found.token and not wait.callers:
                # A thread that waits for several values may be loading another one, and come back.
                with suppress(TimeoutError):
                    async with asyncio.timeout(LEASE_GRACE_SECONDS):
                        await wait.is_wanted.wait()
            if found.token and not wait.callers:
                wait.is_claimed = True
                await self._leases.release(key, found.token)
            return found
        finally:
            del self._waits[key]

    async def _read_waiting(self, key: str, seconds: float) -> LeasedRead:
        try:
            found = await self._backend.wait(key, seconds)
        except (Overloaded, DeadlineExceeded) as error:
            if time.monotonic() >= self._throttled_until:
                raise
            return LeasedRead(None, False, failure=pb.LoadFailure(error=error.message, may_wait=True))
        self._record_throttling(found)
        return found


def _result(shared: asyncio.Future[T]) -> T:
    """Returns the result of a future that several callers wait for, or raises a copy of its exception."""
    error = shared.exception()
    if error is not None:
        raise copy_error(error)
    return shared.result()


def _forget(key: str, token: bytes, done: asyncio.Future[LoadResult]) -> None:
    """Replaces `_lost` once the client is closed: the lease of an abandoned load is left to expire."""


def _raise_recursive(keys: Iterable[str]) -> None:
    """Raises RecursiveLoad for the first of the keys, if there are any."""
    for key in keys:
        raise RecursiveLoad(
            f"the loader of {format_key(key)} asks for {format_key(key)} itself, or for a value that is"
            " being loaded from it, which would deadlock; `get` reads the cache without loading",
            key=key,
        )


MAX_ERRORS = 1_000
"""Maximum number of keys whose last error is remembered."""


class LastErrors:
    """The last loader exception of up to MAX_ERRORS keys, to attach as the cause of LoadFailed."""

    def __init__(self) -> None:
        self._errors: dict[str, BaseException] = {}

    def forget(self, key: str) -> None:
        self._errors.pop(key, None)

    def remember(self, key: str, error: BaseException | None) -> None:
        self.forget(key)
        if error is not None:
            self._errors[key] = error
        if len(self._errors) > MAX_ERRORS:
            del self._errors[next(iter(self._errors))]

    def failed(self, key: str, failure: pb.LoadFailure) -> LoadFailed:
        """Returns the LoadFailed for a failure that a node reports, with the local exception as its cause."""
        failed = LoadFailed(
            f"{format_key(key)} could not be loaded: {failure.error}",
            retry_after_ms=str(failure.retry_after_ms),
        )
        error = self._errors.get(key)
        if error is not None and describe_error(error) == failure.error:
            failed.__cause__ = detached(error)
        return failed
