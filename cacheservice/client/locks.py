"""Distributed locks: leases with fencing tokens (Gray and Cheriton, SOSP 1989; Burrows, OSDI 2006).

A lock is an entry whose value is a random id of its holder. It is created if absent, and renewed and deleted
by version. After a write whose outcome is unknown, the id shows whether the entry is still the holder's.
"""

import asyncio
import logging
import math
import os
from collections.abc import Callable
from contextlib import suppress
from inspect import iscoroutinefunction
from types import TracebackType
from typing import Any, Self

from cacheservice.client.batching.batch import UpkeepBatch
from cacheservice.client.batching.operations import RpcOperation, SetRpc
from cacheservice.client.host import Host, KeyHost
from cacheservice.client.values.arguments import Duration, checked_milliseconds, checked_wait
from cacheservice.client.values.keys import checked_key
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    InvalidArgument,
    LockBusy,
    LockLost,
    LockUnavailable,
    OutcomeUnknown,
    Overloaded,
    ResourceExhausted,
    Unavailable,
    format_key,
)
from cacheservice.rpc.channel import real_time
from cacheservice.util import exits
from cacheservice.util.backoff import Backoff
from cacheservice.util.futures import running_loop
from cacheservice.v1.cache_pb2 import LOCK_KIND_EXCLUSIVE, LockKind

_log = logging.getLogger(__name__)

DEFAULT_TTL_SECONDS = 30.0
"""Default time to live of a lock. It leaves 20 seconds for a renewal, which outlasts a failover."""
MIN_TTL_SECONDS = 0.1
MAX_DRIFT = 0.02
"""Fraction of the time to live that a holder gives up, because a node's clock may run faster than its own."""
MAX_OUTAGE_SECONDS = 15.0
"""Time after which a waiting caller gets the error of a cluster that keeps failing."""
MAX_REPEATED_RELEASES = 1_000
"""Number of failed releases that a process repeats at a time. Failed acquisitions may take half of it."""
RELEASE_PAUSE_SECONDS = 0.5
"""Pause before a failed release is repeated."""
PROCESS_ENDS = "the process ends"

_FIRST_PAUSE_SECONDS = 0.01
_LONGEST_PAUSE_SECONDS = 0.2
_MAX_WRITES = 3
"""Attempts in a row at a write whose outcome is unknown."""

_repeated: dict[Claim, tuple[object, Callable[[], object]]] = {}
"""The claims whose release is being repeated, each with its owner and its callback for the process's end."""


def repeated_releases(owner: object) -> list[Claim]:
    return [
        claim for claim, (its, _) in _repeated.copy().items() if its is owner and claim.process == os.getpid()
    ]


class Claim:
    """One acquisition of a lock, until its release. Lock and SyncLock run its steps, one at a time."""

    def __init__(
        self,
        key: str,
        ttl: float,
        wait: float,
        label: bytes = b"",
        kind: LockKind.ValueType = LOCK_KIND_EXCLUSIVE,
    ) -> None:
        self.token = 0
        self.is_lost = False
        self.process = os.getpid()
        self._key = key
        self._kind = kind
        self._ttl = ttl
        self.holder = label + os.urandom(16).hex().encode()
        """Unique even among equal labels, or a repeated release could end a later acquisition."""
        self._longest_ttl = ttl
        self._release_until = math.inf
        self._version = 0
        self._unanswered_writes = 0
        self._valid_until = -math.inf
        self._responded_at = real_time()
        self._waits_until = real_time() + wait
        self._pauses = Backoff(_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)

    def remaining(self) -> float:
        """Returns the seconds for which the lock is certainly held. Once it has run out, it stays lost."""
        if not self.token or self.process != os.getpid():
            return 0
        seconds = self._valid_until - real_time()
        if seconds <= 0:
            self.is_lost = True
        return 0 if self.is_lost else seconds

    def renewal_pause(self) -> float:
        """Returns the seconds until the next renewal: a third into the ttl, or soon after a failure."""
        remaining = self.remaining()
        return max(remaining - self._ttl * 2 / 3, min(remaining, self._ttl / 10, _LONGEST_PAUSE_SECONDS))

    async def attempt(self, cache: KeyHost) -> float:
        """Tries to acquire the lock. Returns the seconds until the next attempt, or 0 if there is none."""
        try:
            if await self._write(cache):
                self.token = self._version
                return 0
            self._responded_at = real_time()
        except (Unavailable, DeadlineExceeded, Overloaded) as error:
            if isinstance(error, LockUnavailable) and "retry_after_ms" in error.metadata:
                self._responded_at = real_time()  # No outage: an unknown holder's time is not up yet.
            if real_time() >= min(self._waits_until, self._responded_at + MAX_OUTAGE_SECONDS):
                raise
            return _LONGEST_PAUSE_SECONDS
        return max(0, min(self._pauses.next(), self._waits_until - real_time()))

    async def renew(self, cache: KeyHost) -> None:
        """Tries to extend the lock. Returns no later than the lock runs out."""
        if not (remaining := self.remaining()):
            return
        try:
            async with asyncio.timeout(remaining):
                if not await self._write(cache):
                    self.is_lost = True
        except (CacheServiceError, TimeoutError) as error:
            _log.debug("could not renew the lock %s: %r", format_key(self._key), error)

    async def extend(self, cache: KeyHost, ttl: float) -> bool:
        """Gives the acquired lock another time to live. Returns False if it is lost."""
        self._ttl, self._longest_ttl = ttl, max(ttl, self._longest_ttl)
        self.is_lost = not (self._version and await self._write(cache))
        return not self.is_lost

    @property
    def needs_release(self) -> bool:
        """Whether the lock's entry may still be this caller's, and has not been given up."""
        return bool(self._version or self._unanswered_writes) and real_time() < self._release_until

    async def release(self, cache: KeyHost) -> None:
        """Tries to delete the lock's entry if this caller holds it. `needs_release` stays after an outage."""
        is_repeat = self in _repeated
        try:
            for _ in range(_MAX_WRITES):
                if not self.needs_release or (
                    (version := self._version) and await cache.delete(self._key, if_version=version)
                ):
                    break
                self._version = await self._own_version(cache)
                if not self._version:
                    self.is_lost |= not is_repeat  # Or else an earlier attempt may have deleted it.
                    break
            else:
                return
        except (Unavailable, DeadlineExceeded, ResourceExhausted) as error:
            _log.debug("could not release the lock %s: %r", format_key(self._key), error)
            return
        except CacheServiceError as error:
            if self.token:  # Otherwise the acquisition has raised its error.
                self.give_up(error)
        self._end_release()

    def begin_repeats(self, owner: object, at_exit: Callable[[], object]) -> bool:
        """Returns whether the caller is to repeat the release while `needs_release`, and then `give_up`."""
        if not self.needs_release:
            return False
        count = sum(each.process == self.process for each in _repeated.copy())
        if count >= MAX_REPEATED_RELEASES // (1 if self.token else 2):
            self.give_up("too many releases have failed")
            return False
        self._release_until = real_time() + self._longest_ttl
        _repeated[self] = owner, at_exit
        exits.register(at_exit)
        return True

    def give_up(self, reason: object) -> None:
        """Ends the attempts to release the lock, and logs if it may still exist."""
        if self.needs_release:
            _log.log(
                logging.ERROR if self.token else logging.WARNING,
                "the lock %s was not released, and may stay until it expires or its key is deleted: %s",
                format_key(self._key),
                reason,
            )
        self._end_release()

    def _end_release(self) -> None:
        self._release_until = -math.inf
        if repeated := _repeated.pop(self, None):
            exits.unregister(repeated[1])

    async def _write(self, cache: KeyHost) -> bool:
        """Creates or renews the lock's entry. Returns False if this caller does not hold the lock.

        Only an acknowledged write extends the lock, and it counts from before it was sent.
        """
        for _ in range(_MAX_WRITES):
            request = pb.SetRequest(
                key=self._key, value=self.holder, ttl_seconds=self._ttl, exact_ttl=True, lock=self._kind
            )
            if self._version:
                request.if_version = self._version
            else:
                request.if_absent = True
            operation = SetRpc(request, len(self.holder))
            if self.token:
                operation.batch_type = UpkeepBatch
            valid_until = real_time() + self._ttl * (1 - MAX_DRIFT)
            self._unanswered_writes += 1
            with suppress(OutcomeUnknown):
                written = await cache.change(operation)
                self._unanswered_writes -= 1
                if written:
                    self._version = written.version
                    if real_time() >= valid_until:
                        raise DeadlineExceeded(
                            f"writing the lock {format_key(self._key)} took longer than its ttl"
                        )
                    self._valid_until = valid_until
                    return True
                if self._version or self._unanswered_writes:
                    self._version = await self._own_version(cache)
                if not self._version:
                    return False
        raise OutcomeUnknown(f"no write of the lock {format_key(self._key)} was acknowledged")

    async def _own_version(self, cache: KeyHost) -> int:
        """Returns the version of the lock's entry if this caller holds it, and otherwise 0."""
        found = await cache.execute(RpcOperation(self._key, pb.GetRequest(key=self._key)))
        return int(found.version) if found.value == self.holder else 0


class BaseLock:
    """The options and the state that Lock and SyncLock have in common."""

    def __init__(
        self, name: str, ttl: Duration, wait: Duration, on_lost: Callable[[], object] | None
    ) -> None:
        self.name = checked_key(name)
        self._ttl = checked_milliseconds("ttl", ttl) / 1_000
        if self._ttl < MIN_TTL_SECONDS:
            raise InvalidArgument.of("ttl", f"at least {MIN_TTL_SECONDS}", f"{self._ttl:g}")
        seconds = checked_wait(wait)
        self._wait = math.inf if seconds is None else seconds
        if not self._wait >= 0:
            raise InvalidArgument.of("wait", "at least 0, or None for no limit", f"{self._wait:g}")
        if on_lost is not None and (not callable(on_lost) or iscoroutinefunction(on_lost)):
            raise TypeError("on_lost must be a function that is not async")
        self._on_lost = on_lost
        self.kind: LockKind.ValueType = LOCK_KIND_EXCLUSIVE
        self._claim: Claim | None = None

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder; 0 unless acquired."""
        claim = self._claim
        return 0 if claim is None else claim.token

    @property
    def held(self) -> bool:
        """Whether the lock is still held, by this process's clock and the last renewal. Calls no node."""
        claim = self._claim
        return claim is not None and claim.remaining() > 0

    def check(self) -> None:
        """Raises LockLost unless the lock is `held`."""
        if not self.held:
            raise self._lost_error()

    def _new_claim(self) -> Claim:
        claim = Claim(self.name, self._ttl, self._wait, kind=self.kind)
        if self._claim is not None:
            raise RuntimeError("this lock is in use and not reentrant: call `lock` in each task or thread")
        self._claim = claim
        return claim

    def _end_claim(self) -> Claim:
        claim = self._claim
        if claim is None or not claim.token:
            raise RuntimeError("this lock has not been acquired")
        claim.remaining()  # Notices if the lock has run out while the holder was working.
        self._claim = None
        return claim

    def _report_loss(self) -> None:
        _log.warning("%s", self._lost_error())
        try:
            if self._on_lost is not None:
                self._on_lost()
        except Exception:
            _log.exception("on_lost of the lock %s failed", format_key(self.name))

    def _lost_error(self) -> LockLost:
        return LockLost(f"the lock {format_key(self.name)} was lost: it was deleted, or not renewed in time")

    def _busy_error(self) -> LockBusy:
        return LockBusy(f"another caller still holds the lock {format_key(self.name)} after {self._wait:g} s")


class Lock(BaseLock):
    """A distributed lock that a background task renews. `Client.lock` creates and describes it."""

    def __init__(
        self,
        cache: Host[Any],
        name: str,
        ttl: Duration,
        wait: Duration,
        on_lost: Callable[[], object] | None,
    ) -> None:
        super().__init__(name, ttl, wait, on_lost)
        self._cache = cache

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise self._busy_error()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not await self.release() and error is None:
            raise self._lost_error()

    async def acquire(self) -> bool:
        """Acquires the lock. Returns False if another caller still holds it after `wait` seconds."""
        running_loop()
        claim = self._new_claim()
        try:
            while pause := await claim.attempt(self._cache):  # noqa: ASYNC110
                await asyncio.sleep(pause)
        finally:
            if claim.token:
                # Outlives the client, so that the holder also learns of a loss after `close`.
                self._renewals = asyncio.create_task(self._renew(claim))
            else:
                self._claim = None
                self._start_release(claim)
        return claim.token > 0

    async def release(self) -> bool:
        """Releases the lock, even if this call is cancelled. Returns False if it had been lost.

        If the cluster fails, the release is repeated in the background until the lock has expired.
        """
        claim = self._end_claim()
        self._renewals.cancel()
        await asyncio.wait([self._start_release(claim)])
        return not claim.is_lost

    def _start_release(self, claim: Claim) -> asyncio.Task[None]:
        """Returns the task of the first attempt."""

        def follow_up(attempt: asyncio.Task[None]) -> None:
            if attempt.cancelled():
                give_up(attempt)
            elif claim.begin_repeats(self, lambda: claim.give_up(PROCESS_ENDS)):
                self._cache.spawn(self._repeat_release(claim)).add_done_callback(give_up)

        def give_up(_: object) -> None:
            claim.give_up("the client or its event loop is closed")

        first = self._cache.spawn(claim.release(self._cache))
        first.add_done_callback(follow_up)
        return first

    async def _repeat_release(self, claim: Claim) -> None:
        while claim.needs_release and not self._cache.nodes.is_closed:
            await asyncio.sleep(RELEASE_PAUSE_SECONDS)
            await claim.release(self._cache)

    async def _renew(self, claim: Claim) -> None:
        while claim.remaining():
            await asyncio.sleep(claim.renewal_pause())
            await claim.renew(self._cache)
        self._report_loss()
