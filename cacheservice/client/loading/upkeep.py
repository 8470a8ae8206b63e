"""Does a client's background work: renews leases and locks, releases leases, and repeats failed calls.

Callers in any thread only add the work to an `Upkeep`. The client's event loop checks that four times a
second until it has been idle for IDLE_SECONDS, so only the first load after a quiet time has to wake it.
"""

import asyncio
import math
import os
from collections import deque
from collections.abc import Coroutine
from typing import Any

from cacheservice.client.loading.backend import Job, LoadHost, ValueBackend
from cacheservice.client.loading.load import FIRST_RENEWAL_SECONDS, Flight, consume_exception
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import Overloaded
from cacheservice.limits import MAX_BATCH, PERMIT_MS
from cacheservice.rpc.channel import real_time
from cacheservice.telemetry.otel import untraced_context
from cacheservice.util.futures import UPKEEP

IDLE_SECONDS = 3.0
"""Time without new work after which the periodic checks stop, so that a SyncClient's thread can end."""
RETRY_DELAYS_SECONDS = (0.1, 0.5, 2.0)
"""Pauses before each new attempt to store a loaded value or to release a lease.

Otherwise others would wait for the value until the lease expires.
"""
RETRY_EXTRA_SECONDS = 5.0
"""Extra timeout for these attempts. A busy node refuses calls that it could not begin in time."""
CLOSE_SECONDS = 0.5
"""How long `close` waits for unwanted leases to be released. The rest are left to expire."""
MAX_UNWANTED = 100_000
"""Maximum number of leases that wait to be released. Beyond it the oldest ones are left to expire."""
MAX_REPORTS = 1_000
"""Maximum number of reports of uncached calls that wait. Further calls are only counted in this process."""


class Upkeep:
    """Holds the pending background work of one client. It takes no lock, and outlives a SyncClient's loop."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self.leased: dict[Flight, None] = {}
        """The loads whose leases are to be renewed. One that has ended stays while it keeps its permit."""
        self.jobs: dict[object, tuple[float, Job]] = {}
        """Each job with the time at which it starts, under a name by which it can be withdrawn."""
        self.unwanted: deque[pb.ReleaseLeaseRequest] = deque(maxlen=MAX_UNWANTED)
        """The requests to release leases that no caller uses any more."""
        self.reports: dict[tuple[str, int], int] = {}
        """The uncached calls that no node knows of yet, by key and reason."""
        self.must_not_linger = False
        """Whether a SyncClient must end its background thread after the call, because uWSGI may fork next."""
        self.used_at = -math.inf
        self.runs_at = math.inf
        """The `real_time` by which `UpkeepRunner.run` is called next; infinite if no timer is set."""
        self.is_woken = False
        self.lacks_thread = False
        """Whether the last attempt to start the event loop's thread has failed."""
        self.process = os.getpid()

    def detect_fork(self) -> None:
        """Forgets the leases and locks of a parent process. uWSGI forks without Python's hooks."""
        if self.process != os.getpid():
            self._reset()

    @property
    def has_work(self) -> bool:
        return bool(self.leased or self.jobs or self.reports)

    @property
    def is_active(self) -> bool:
        """Whether the event loop has to keep running."""
        return self.is_woken or self.runs_at < math.inf

    @property
    def is_due(self) -> bool:
        """Whether `UpkeepRunner.run` needs a call: one was requested, or there is work but no timer."""
        return self.is_woken or (self.has_work and not self.is_active)

    def renew(self, flight: Flight, host: LoadHost) -> None:
        """Registers the load's lease, which is then renewed until the load is removed from `leased`."""
        self.leased[flight] = None
        self.used_at = flight.began
        if flight.renews_at < self.runs_at or self.lacks_thread:
            self.wake(host)

    def schedule(self, name: object, seconds: float, job: Job, host: LoadHost) -> None:
        """Schedules a job to start in `seconds`. Removing `name` from `jobs` before that cancels it."""
        self.detect_fork()
        self.used_at = now = real_time()
        self.jobs[name] = now + seconds, job
        if now + seconds < self.runs_at or self.lacks_thread:
            self.wake(host)

    def report(self, key: str, reason: int, host: LoadHost) -> None:
        """Has an uncached call reported with the next periodic check."""
        self.detect_fork()
        self.used_at, name = real_time(), (key, reason)
        if name in self.reports or len(self.reports) < MAX_REPORTS:
            self.reports[name] = self.reports.get(name, 0) + 1
        if not self.is_active:
            self.wake(host)

    def take_reports(self) -> None:
        """Turns the reports into releases, unless some of those are still waiting."""
        for name in [] if self.unwanted else list(self.reports.copy()):
            report = pb.UncachedReport(reason=name[1], calls=self.reports.pop(name, 1))  # type: ignore[arg-type]
            self.unwanted.append(pb.ReleaseLeaseRequest(key=name[0], uncached=report))

    def wake(self, host: LoadHost) -> None:
        """Asks the client's event loop to do the pending work now."""
        try:
            if self.lacks_thread or not self.is_woken:
                self.is_woken, self.lacks_thread = True, False
                host.wake_upkeep()
        except BaseException:
            self.is_woken = False
            raise


class UpkeepRunner:
    """Does the work of an Upkeep in one event loop, with the connections of `host`."""

    def __init__(self, upkeep: Upkeep, host: LoadHost) -> None:
        self._upkeep = upkeep
        self._host = host
        self._backend = ValueBackend(host)
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[object]] = set()
        self._releasing: asyncio.Task[object] | None = None
        self._is_closed = False

    def run(self) -> None:
        """Starts what is due, and sets the timer for its own next call."""
        if self._is_closed:
            return
        upkeep, now = self._upkeep, real_time()
        upkeep.runs_at, upkeep.is_woken = math.inf, False  # Whoever adds work from here on wakes the loop.
        if self._timer is not None:
            self._timer.cancel()
        self._start_releasing()
        for flight in upkeep.leased.copy():
            if flight.is_done and now >= flight.overdue_at:
                upkeep.leased.pop(flight, None)
        if not upkeep.has_work and now >= upkeep.used_at + IDLE_SECONDS:
            return
        flights, next_time = upkeep.leased.copy(), now + FIRST_RENEWAL_SECONDS
        due = [
            pb.HeldLease(key=each.key, lease_token=each.token, permit_ms=PERMIT_MS)
            for each in flights
            if each.take_renewal(now)
        ]
        for start in range(0, len(due), MAX_BATCH):
            self._spawn(self._backend.renew(due[start : start + MAX_BATCH]), UPKEEP)
        for name, (time, job) in upkeep.jobs.copy().items():
            if time > now:
                next_time = min(next_time, time)
            elif upkeep.jobs.pop(name, None):
                self._spawn(job(self._host))
        upkeep.runs_at = next_time = min([next_time, *[each.renews_at for each in flights]])
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(next_time - now, self.run, context=untraced_context())

    def release(self, key: str, token: bytes) -> None:
        """Releases, in the background, a lease that arrived when no caller was waiting for it any more."""
        if not self._is_closed:
            self._upkeep.unwanted.append(pb.ReleaseLeaseRequest(key=key, lease_token=token))
            self._start_releasing()

    async def close(self) -> None:
        """Releases the unwanted leases, and cancels all other work."""
        self._start_releasing()
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await asyncio.sleep(0)  # A job that has not taken its first step could not clean up.
        if self._releasing is not None:
            await asyncio.wait([self._releasing], timeout=CLOSE_SECONDS)
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        self._upkeep.runs_at, self._upkeep.is_woken = math.inf, False

    def _spawn(self, work: Coroutine[Any, Any, object], name: str | None = None) -> asyncio.Task[object]:
        task = asyncio.create_task(work, name=name, context=untraced_context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(consume_exception)
        return task

    def _start_releasing(self) -> None:
        self._upkeep.take_reports()
        if self._upkeep.unwanted and (self._releasing is None or self._releasing.done()):
            self._releasing = self._spawn(self._release_unwanted())

    async def _release_unwanted(self) -> None:
        unwanted = self._upkeep.unwanted
        while unwanted:
            by_key: dict[str, pb.ReleaseLeaseRequest] = {}
            while unwanted and unwanted[0].key not in by_key and len(by_key) < MAX_BATCH:
                request = unwanted.popleft()
                by_key[request.key] = request
            left = list(by_key.values())
            for pause in (0, *RETRY_DELAYS_SECONDS):
                await asyncio.sleep(pause)
                results = await self._backend.release(left, pause and RETRY_EXTRA_SECONDS)
                left = [
                    each for each, result in zip(left, results, strict=True) if isinstance(result, Overloaded)
                ]
                if not left:
                    break
