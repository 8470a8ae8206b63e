"""Distributed locks for threads."""

import asyncio
import os
import time
from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Protocol, Self, TypeVar
from weakref import ref

from cacheservice.client.loading.backend import Job
from cacheservice.client.loading.upkeep import Upkeep
from cacheservice.client.locks import PROCESS_ENDS, RELEASE_PAUSE_SECONDS, BaseLock, Claim, repeated_releases
from cacheservice.client.sync.forking import refuse_if_finalizing
from cacheservice.client.values.arguments import Duration
from cacheservice.util import uwsgi
from cacheservice.util.greenlets import thread_starter

T = TypeVar("T")


class LockHost(Protocol):
    """What a lock asks of a SyncClient."""

    @property
    def upkeep(self) -> Upkeep: ...

    def schedule(self, name: object, seconds: float, job: Job) -> None:
        """Is `Upkeep.schedule` for a calling thread."""

    def run(self, work: Callable[[Any], Coroutine[Any, Any, T]], *, in_background: bool = False) -> T:
        """Runs a coroutine with a KeyHost, normally in this thread."""


class SyncLock(BaseLock):
    """Blocking variant of Lock. The client's background thread renews it; `on_lost` gets a new thread.

    Any thread may release it. After a fork, only the parent holds it.
    """

    def __init__(
        self,
        host: LockHost,
        name: str,
        ttl: Duration,
        wait: Duration,
        on_lost: Callable[[], object] | None,
    ) -> None:
        super().__init__(name, ttl, wait, on_lost)
        self._host = host
        self._renewal: asyncio.Task[Any] | None = None
        """The renewal in flight."""
        self._renewed: Claim | None = None
        """The claim to renew. A release clears it before any call, since signal handlers run in calls."""

    def __enter__(self) -> Self:
        # An interruption can skip all of `__exit__`. The renewals then end with this object.
        if not self._acquire(ref(self)):
            raise self._busy_error()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._renewed = None
        if not self.release() and error is None:
            raise self._lost_error()

    def acquire(self) -> bool:
        """Acquires the lock. Returns False if another caller still holds it after `wait` seconds."""
        return self._acquire(lambda: self)

    def _acquire(self, reference: Callable[[], SyncLock | None]) -> bool:
        """Acquires the lock. The renewals refer to this object only through `reference`."""
        refuse_if_finalizing()
        claim = self._new_claim()
        self._start_thread = thread_starter()
        try:
            while pause := self._host.run(claim.attempt):
                time.sleep(pause)
            if claim.token:
                self._renewed = claim
                self._host.schedule(claim, claim.renewal_pause(), partial(self._renew, reference, claim))
                if self._host.upkeep.lacks_thread:
                    raise RuntimeError("Python has refused to start the thread that would renew the lock")
                return True
        except BaseException:
            self._renewed = self._claim = None
            self._host.upkeep.jobs.pop(claim, None)
            release_claim(self._host, claim)
            raise
        self._claim = None
        return False

    def release(self) -> bool:
        """Releases the lock. Returns False if it had been lost, and in a forked child."""
        self._renewed = None
        claim = self._end_claim()
        if claim.process != os.getpid():
            return False
        self._host.upkeep.jobs.pop(claim, None)
        release_claim(self._host, claim, self._renewal)
        return not claim.is_lost

    # ruff: disable[SLF001]
    @staticmethod
    async def _renew(reference: Callable[[], SyncLock | None], claim: Claim, host: Any) -> None:
        """Renews the lock once, and schedules the next renewal, even if a fork cancels this one."""
        if (lock := reference()) is None or lock._renewed is not claim:
            return
        lock._renewal = asyncio.current_task()  # From here on a release sees it, or has cleared `_renewed`.
        try:
            if lock._renewed is claim:
                await claim.renew(host)
        finally:
            if lock._renewed is claim and claim.remaining():
                again = partial(SyncLock._renew, reference, claim)
                lock._host.upkeep.schedule(claim, claim.renewal_pause(), again, host)
            elif lock._renewed is claim:
                lock._start_thread(lock._report_loss)  # It may block, or use the client.
            lock._renewal = None

    # ruff: enable[SLF001]


def release_claim(host: LockHost, claim: Claim, renewal: asyncio.Task[Any] | None = None) -> None:
    """Releases a lock, after its renewal. If that fails or is interrupted, the background thread goes on."""

    async def repeat(cache: Any) -> None:
        try:
            await claim.release(cache)
        finally:  # Even if a fork cancels this attempt.
            if claim.needs_release:
                host.upkeep.schedule((claim, "release"), RELEASE_PAUSE_SECONDS, repeat, cache)
            else:
                claim.give_up("it has expired")

    try:
        if renewal is None:
            host.run(claim.release)
        else:
            host.run(partial(_release_after, renewal, claim), in_background=True)
    finally:
        if uwsgi.is_master():
            claim.give_up("uWSGI's master cannot repeat the release; set `lazy-apps = true`")
        elif claim.begin_repeats(host.upkeep, partial(finish_releases, host, PROCESS_ENDS)):
            uwsgi.require_threads("failed releases of locks")
            host.schedule((claim, "release"), RELEASE_PAUSE_SECONDS, repeat)


def finish_releases(host: LockHost, reason: str) -> None:
    """Makes a last attempt at a client's failed releases, up to the first that fails. Logs what is left."""
    claims = repeated_releases(host.upkeep)
    try:
        for claim in claims:
            host.run(claim.release)
            if claim.needs_release:
                break
    finally:
        for claim in claims:
            claim.give_up(reason)
            host.upkeep.jobs.pop((claim, "release"), None)


async def _release_after(renewal: asyncio.Task[Any], claim: Claim, host: Any) -> None:
    if not renewal.done():
        await asyncio.wait([renewal])
    await claim.release(host)
