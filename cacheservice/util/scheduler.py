"""Runs all long work of an event loop in short slices of time, so that requests go first.

A job is a kind of work, such as expiry or a handoff. It divides itself into steps of about 0.1 ms, and awaits
`Scheduler.pause` before each. A slice is the time for which steps run one after another. However many jobs
there are, one iteration of the loop has at most one slice.

Periodic work uses `Scheduler.ticker` or `Scheduler.next_round`, so that it wakes the process together.

- After 0.2 ms of CPU time, a slice begins no further step. The loop then reads and answers requests for two
  iterations, or until the jobs have earned 1 ms by the third rule.
- All jobs share that slice, and take turns. So more jobs do not make a read wait longer, and a job with many
  tasks does not crowd out another.
- If requests keep the loop busy, jobs get a third of its time, so a handoff or expiry ends under any load. A
  slice then lasts up to half as long as the requests before it, and at most 50 ms. Jobs also get the time
  that requests leave unused.

Long requests are jobs too: a Redis pipeline of more than 64 commands, a gRPC batch of more than 128 rows or
512 KiB of results, a scan, an export and a TLS handshake. Short requests do not go through the scheduler.

A short request can have a large reply, so an iteration of the loop is also bounded in bytes. After about 1
MiB of replies, further unary calls, batches on clients' streams, replies of the Redis port, and callers of a
shared row wait for the next iteration. Requests of other nodes do not, so the node is in time for them.

A read can still wait for the following.

- Another request that is atomic or travels as one message: a transaction, a Lua script, a client's batch of
  up to 1,000 keys, or the part of a pipeline that another node forwards. A script holds the loop while its
  commands make round trips to the interpreter's process. Those whose replies it discards travel together.
- A large value, which is copied about twice when it is written, and twice when it is read. Its write may
  evict 500 entries, or as many as it displaces if the store is far above its limit.
- Deliveries to subscribers and watchers, up to 16 for each stream. As a job, they would fall behind the
  publishers.
- One step of a TLS handshake: 1 to 10 ms, depending on the certificate's key and on OpenSSL's key exchange.
- A change of term, for two round trips and two disk syncs, if the read is strict, is of a collection, or may
  load the value.
- Work on a whole segment of the store, which has up to 1,280 entries. A segment that is written all the time
  is split in one step. A full node that takes over another's keys searches whole segments for replicas that
  it can evict.
- Compaction, in steps of about 20 ms, while the process is well above `max_memory`. The memory limit then
  comes before latency. A node that lends memory instead evicts and compacts ahead of requests near its
  ceiling, for longer the nearer it is.
- Work that is not divided: Python's garbage collection, building the ring after a change of members, and
  applying a batch from another region.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import Any, Final

from cacheservice.util.ticker import Ticker

SLICE_NS: Final = 200_000
"""CPU time after which no further step begins in a slice. A busy loop has longer slices; see BUSY_RATIO."""
BUSY_RATIO: Final = 0.5
"""Time that jobs get for each unit of time that a busy loop spends on other work: a third of the whole."""
BUSY_NS: Final = 50_000
"""An iteration of the loop that takes this much CPU time counts as busy: more requests may be waiting."""
MAX_SLICE_NS: Final = 50_000_000
"""Limit to which a slice grows on a busy loop."""
FREE_ITERATIONS: Final = 2
"""Number of short iterations between two slices. A request is read in one, and answered in the next."""
DUE_NS: Final = 1_000_000
"""Credit from which a slice skips FREE_ITERATIONS, so that long iterations do not starve the jobs."""
LONG_STEP_NS: Final = 1_000_000
"""CPU time from which a step counts as long."""
ROUND_MS: Final = 50
"""Interval of upkeep on a node that is in use. The intervals of other periodic work are multiples of it."""


@dataclass(slots=True)
class JobStats:
    """What a job has done since the process started."""

    cpu_ns: int = 0
    steps: int = 0
    long_steps: int = 0


class Scheduler:
    """A round-robin queue of jobs. The steps of one job run in the order in which they were queued."""

    def __init__(self, cpu_ns: Callable[[], int]) -> None:
        """`cpu_ns` returns the CPU time of the loop's thread; see `Clock.cpu_ns`."""
        self.stats: dict[str, JobStats] = {}
        """The counters of each job. Jobs are named by constants, so there are only a few."""
        self.on_long_step: Callable[[str, int], None] = lambda _job, _cpu_ns: None
        """Gets the job and the CPU time of each step that has taken LONG_STEP_NS or more."""
        self.ticker = Ticker()
        self._cpu_ns = cpu_ns
        self._queues: dict[str, deque[Callable[[], None]]] = {}
        """The steps that wait, by job; the job whose turn is next comes first."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """The loop in which the next slice is scheduled, if one is."""
        self._credit = 0.0
        """CPU time that the jobs have earned by waiting; negative after a slice that has taken more."""
        self._counted_until = 0
        """The reading of `cpu_ns` up to which `_credit` is settled."""
        self._job = ""
        """The job whose step is running; "" outside a slice."""
        self._step_began = 0
        self._slice_ends = 0
        self._rest: asyncio.Event | None = None
        """While upkeep rests, what it waits for."""

    async def next_round(self, period_ms: int = ROUND_MS) -> None:
        """Waits until upkeep is due again: for the next tick, or while it rests, for `wake`."""
        await (self.ticker.tick(period_ms) if self._rest is None else self._rest.wait())

    def rest(self) -> None:
        self._rest = self._rest or asyncio.Event()

    def wake(self) -> None:
        """Begins a round of upkeep, if it rests, and ends the rest."""
        rest, self._rest = self._rest, None
        if rest is not None:
            rest.set()

    async def pause(self, job: str) -> None:
        """Waits until `job` may take a step, which lasts until the task pauses again or has to wait.

        Returns at once if the task is running in a slice that has time left. Otherwise other tasks run
        meanwhile, so whatever the caller has checked before may no longer hold.
        """
        if self._job and self._end_step() < self._slice_ends:
            self._job = job
            return
        self._job = ""
        turn = _Turn()
        self._add(job, turn.resume)
        await turn

    def call_soon(self, job: str, step: Callable[[], object]) -> None:
        """Queues a function as a step of `job`. What it raises goes to the loop's exception handler."""
        context = copy_context()

        def run() -> None:
            context.run(step)

        self._add(job, run)

    def record(self, job: str, cpu_ns: int) -> None:
        """Counts a step. Call it for work that cannot wait for a slice, such as a garbage collection."""
        stats = self.stats.get(job) or self.stats.setdefault(job, JobStats())
        stats.cpu_ns += cpu_ns
        stats.steps += 1
        if cpu_ns >= LONG_STEP_NS:
            stats.long_steps += 1
            self.on_long_step(job, cpu_ns)

    def _add(self, job: str, step: Callable[[], None]) -> None:
        self._queues.setdefault(job, deque()).append(step)
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            self._loop, self._credit, self._counted_until = loop, 0.0, self._cpu_ns()
            loop.call_soon(self._iterate, loop, 0)

    def _iterate(self, loop: asyncio.AbstractEventLoop, free: int) -> None:
        """Is called once in each iteration of the loop while steps wait, and runs a slice if one is due.

        None is due for another `free` short iterations, nor while the loop is busy and `_credit` is negative.
        """
        before, self._counted_until = self._counted_until, self._cpu_ns()
        self._credit += (self._counted_until - before) * BUSY_RATIO
        is_early = free > 0 and self._credit < DUE_NS
        if is_early or (self._credit < 0 and self._counted_until - before >= BUSY_NS):
            loop.call_soon(self._iterate, loop, max(0, free - 1))
        elif self._queues:
            credit = min(max(self._credit, 0), MAX_SLICE_NS)
            try:
                self._run_slice(self._counted_until, max(SLICE_NS, int(credit)))
            finally:
                self._job = ""
                self._credit = min(0, credit - (self._step_began - self._counted_until))
                self._counted_until = self._step_began
                loop.call_soon(self._iterate, loop, FREE_ITERATIONS)
        else:
            self._loop = None

    def _run_slice(self, now: int, length: int) -> None:
        self._step_began, self._slice_ends = now, now + length
        while self._queues and self._step_began < self._slice_ends:
            job = next(iter(self._queues))
            queue = self._queues.pop(job)
            step = queue.popleft()
            if queue:
                self._queues[job] = queue
            self._job = job
            step()
            if self._job:
                self._end_step()

    def _end_step(self) -> int:
        """Counts the running step as ended, and returns the current reading of `cpu_ns`."""
        began, self._step_began = self._step_began, self._cpu_ns()
        self.record(self._job, self._step_began - began)
        return self._step_began


class _Turn(asyncio.Future[None]):
    """A future whose task continues within `resume`, and not in the loop's next iteration.

    The step thus runs inside the slice, which can measure it, and begin another one if time is left.
    """

    _wake: Callable[[Any], object]
    _wake_context: Context

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        self._wake, self._wake_context = fn, copy_context() if context is None else context

    def cancel(self, msg: Any | None = None) -> bool:
        if not self.done():
            super().add_done_callback(self._wake, context=self._wake_context)
        return super().cancel(msg)

    def resume(self) -> None:
        if not self.done():
            self.set_result(None)
            self._wake_context.run(self._wake, self)
