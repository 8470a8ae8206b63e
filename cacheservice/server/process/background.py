"""A node's background tasks (expiry, memory limit, dictionary training), and their supervision."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.shard.compression import TrainingJob
from cacheservice.node.shard.shard import Shard
from cacheservice.server.process.memory import ConnectionLoan, MemoryLimiter, NodeBuffers, resident_bytes
from cacheservice.server.process.pod_limiter import PodLimiter
from cacheservice.store import Store
from cacheservice.store.expiry import TICK_MS
from cacheservice.util.scheduler import ROUND_MS, Scheduler

_log = logging.getLogger(__name__)


_RESTART_SECONDS: Final = 1.0
_LOOK_MS: Final = 2 * ROUND_MS
_QUIET_SECONDS: Final = 1.0
_BUSY_SECONDS: Final = 0.01


async def supervise(name: str, work: Callable[[], Awaitable[None]]) -> None:
    """Runs the endless task `work`. If it fails, logs the error and restarts it after a pause.

    A node whose expiry or gossip task had died would otherwise still look healthy.
    """
    while True:
        try:
            await work()
        except Exception:
            _log.exception("bug in %s; restarting it in %g s", name, _RESTART_SECONDS)
        await asyncio.sleep(_RESTART_SECONDS)


async def rest_while_idle(state: Callable[[], object], scheduler: Scheduler, clock: Clock) -> None:
    """Lets upkeep rest while `state` returns the same. It still has a round whenever entries may expire.

    `state` must change with whatever makes urgent work for upkeep, such as writes and connections.
    """

    def has_changed() -> bool:
        return state() != seen

    while True:
        seen = state()
        await asyncio.sleep(_QUIET_SECONDS)
        if has_changed():
            continue
        change = scheduler.ticker.repeat(_LOOK_MS, has_changed)
        try:
            while not change.done():
                scheduler.rest()
                await asyncio.wait((change,), timeout=(TICK_MS - clock.now_ms() % TICK_MS + 1) / 1_000)
                scheduler.wake()
            change.result()
        finally:
            change.cancel()
            scheduler.wake()


async def maintain_store(shard: Shard, scheduler: Scheduler, clock: Clock, budgets: Budgets) -> None:
    """Removes expired entries, leases, tombstones and other leftovers from the shard in steps, forever.

    Each chore is tried in every round, and repeated for as long as it returns True.
    """

    def now(step: Callable[[int], bool]) -> bool:
        return step(clock.now_ms())

    chores: list[tuple[str, Callable[[], bool | None]]] = [
        *(("store", partial(now, part.maintain)) for part in shard.store.parts.values()),
        ("leases", shard.loading.maintain),
        ("tombstones", shard.tombstones.expire),
        ("tombstones", shard.range_tombstones.expire),
        ("freeing", partial(now, shard.lazy_free.maintain)),
        ("completions", partial(now, shard.completions.expire)),
        ("memory", budgets.trim),
        ("compression", shard.compression.maintain),
        ("verification", partial(now, shard.verifier.maintain)),
    ]
    while True:
        busy, began = chores, clock.now_ms()
        while busy and clock.now_ms() < began + ROUND_MS:
            tried, busy = busy, []
            for job, step in tried:
                await scheduler.pause(job)
                if step():
                    busy.append((job, step))
        if not busy and clock.now_ms() // TICK_MS == began // TICK_MS:  # Otherwise more may have expired.
            await scheduler.next_round()


async def enforce_memory_limit(limiter: MemoryLimiter, buffers: NodeBuffers, scheduler: Scheduler) -> None:
    """Keeps the memory of the whole process within its limit."""
    while True:
        await scheduler.pause("memory")
        is_busy = limiter.check(lambda: resident_bytes() - buffers.used)
        if not limiter.compact():
            await (asyncio.sleep(_BUSY_SECONDS) if is_busy else scheduler.next_round())


async def lend_pod_memory(limiter: PodLimiter, scheduler: Scheduler) -> None:
    while True:
        await scheduler.pause("memory")
        is_busy = limiter.check()
        if not limiter.compact():
            await (asyncio.sleep(_BUSY_SECONDS) if is_busy else scheduler.next_round())


async def guard_pod_memory(limiter: PodLimiter, stores: Sequence[Store]) -> None:
    """Calls `PodLimiter.guard` when the limiter asks for it, and while the stores change.

    It is no job of the scheduler: a burst of large values can fill a pod before upkeep has its turn.
    """
    is_needed = asyncio.Event()
    limiter.on_near_ceiling = is_needed.set
    while True:
        is_needed.clear()
        with _on_next_resize(stores, is_needed.set):
            await is_needed.wait()
        seen = -1
        while (written := sum(store.stats.written for store in stores)) != seen:
            seen = written
            while limiter.guard():  # noqa: ASYNC110
                await asyncio.sleep(0)
            await asyncio.sleep(_BUSY_SECONDS)


@contextmanager
def _on_next_resize(stores: Sequence[Store], notify: Callable[[], None]) -> Iterator[None]:
    """Calls `notify` when the size of a store first changes. Only that one write pays for it.

    Nothing else may set `on_resize` meanwhile.
    """
    hooks = [store.on_resize for store in stores]

    def restore() -> None:
        for store, hook in zip(stores, hooks, strict=True):
            store.on_resize = hook

    def notice(hook: Callable[[], None] | None) -> None:
        restore()
        notify()
        if hook is not None:
            hook()

    for store, hook in zip(stores, hooks, strict=True):
        store.on_resize = partial(notice, hook)
    try:
        yield
    finally:
        restore()


async def lend_to_connections(loan: ConnectionLoan, scheduler: Scheduler) -> None:
    while True:
        loan.adjust()
        await scheduler.next_round()


class TrainingThread:
    """Trains compression dictionaries one at a time in a thread, mostly without holding the GIL.

    The thread keeps normal priority: if it were descheduled while holding the GIL, the event loop would
    stall.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "dictionaries")

    def run_training(self, job: TrainingJob, then: Callable[[bytes | None], None]) -> None:
        """Runs `job` in the thread, then passes its dictionary (None on failure) to `then` on the event
        loop."""

        def is_done(done: asyncio.Future[bytes | None]) -> None:
            if not done.cancelled():
                then(done.result())

        asyncio.get_running_loop().run_in_executor(self._thread, _train_or_log, job).add_done_callback(
            is_done
        )

    def close(self) -> None:
        """Waits for the running training job, and cancels the queued ones."""
        self._thread.shutdown(cancel_futures=True)


def _train_or_log(job: TrainingJob) -> bytes | None:
    try:
        return job()
    except Exception:
        _log.exception("could not train a dictionary")
        return None
