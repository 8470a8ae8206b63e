"""The scheduler, on a clock that moves only by what the tests spend."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any

import pytest
import uvloop

from cacheservice.util.scheduler import LONG_STEP_NS, MAX_SLICE_NS, SLICE_NS, JobStats, Scheduler

STEP_NS = SLICE_NS // 4
Run = Callable[[Coroutine[Any, Any, None]], None]


class Loop:
    """A scheduler, and a record of what its jobs have spent in each iteration of the event loop."""

    def __init__(self, requests_ns: int = 0) -> None:
        """`requests_ns` is spent outside the scheduler in every iteration."""
        self.now = 0
        self.scheduler = Scheduler(lambda: self.now)
        self.order: list[str] = []
        self.iterations = [0]
        self._requests_ns = requests_ns
        asyncio.get_running_loop().call_soon(self._iterate)

    def _iterate(self) -> None:
        self.now += self._requests_ns
        self.iterations.append(0)
        asyncio.get_running_loop().call_soon(self._iterate)

    async def work(self, job: str, steps: int, step_ns: int = STEP_NS) -> None:
        for _ in range(steps):
            await self.scheduler.pause(job)
            self.now += step_ns
            self.iterations[-1] += step_ns
            self.order.append(job)


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Run:
    return request.param  # type: ignore[no-any-return]


def test_the_steps_of_many_jobs_do_not_add_up(run: Run) -> None:
    async def main() -> None:
        loop = Loop()
        await asyncio.gather(*(loop.work(f"job {number}", 20) for number in range(30)))
        assert len(loop.order) == 600
        assert max(loop.iterations) == SLICE_NS
        assert not any(map(min, loop.iterations, loop.iterations[1:])), "requests run between two slices"

    run(main())


def test_short_steps_of_different_tasks_share_a_slice(run: Run) -> None:
    async def main() -> None:
        loop = Loop()
        await asyncio.gather(*(loop.work("invalidation", 1, SLICE_NS // 100) for _ in range(100)))
        assert list(filter(None, loop.iterations)) == [SLICE_NS]

    run(main())


@pytest.mark.parametrize("requests_ns", [500_000, 2_000_000, 80_000_000])
async def test_jobs_get_a_third_of_a_busy_loop(requests_ns: int) -> None:
    loop = Loop(requests_ns)
    await loop.work("handoff", 6_000, requests_ns // 40)
    assert loop.scheduler.stats["handoff"].cpu_ns / loop.now == pytest.approx(1 / 3, abs=0.01)


@pytest.mark.parametrize(("requests_ns", "share"), [(100_000, 1 / 3), (0, 1)])
async def test_long_steps_get_no_more_while_there_are_requests(requests_ns: int, share: float) -> None:
    """A server that begins one call in each iteration would otherwise begin three for each handshake."""
    loop = Loop(requests_ns)
    await loop.work("handshake", 100, 5_000_000)
    assert loop.scheduler.stats["handshake"].cpu_ns / loop.now == pytest.approx(share, abs=0.02)


async def test_a_slice_is_bounded_after_any_wait() -> None:
    loop = Loop(requests_ns=10**9)
    await loop.work("handoff", 3_000)
    assert max(loop.iterations) == MAX_SLICE_NS


async def test_a_job_with_many_tasks_does_not_crowd_out_another() -> None:
    loop = Loop()
    await asyncio.gather(*(loop.work("scan", 40) for _ in range(50)), loop.work("expiry", 40))
    assert Counter(loop.order[:80]) == {"scan": 40, "expiry": 40}


async def test_a_long_step_names_its_job() -> None:
    loop, reported = Loop(), []
    loop.scheduler.on_long_step = lambda job, cpu_ns: reported.append((job, cpu_ns))
    await asyncio.gather(loop.work("expiry", 9), loop.work("snapshot", 2, LONG_STEP_NS))
    assert reported == [("snapshot", LONG_STEP_NS)] * 2
    assert loop.scheduler.stats == {
        "expiry": JobStats(cpu_ns=9 * STEP_NS, steps=9),
        "snapshot": JobStats(cpu_ns=2 * LONG_STEP_NS, steps=2, long_steps=2),
    }


def test_a_task_that_waits_can_be_cancelled_or_time_out(run: Run) -> None:
    async def main() -> None:
        loop = Loop()
        cancelled, other = (asyncio.create_task(loop.work(job, 100)) for job in ("scan", "expiry"))
        while "expiry" not in loop.order:
            await asyncio.sleep(0)
        cancelled.cancel()
        steps = loop.order.count("scan")
        await other
        assert cancelled.cancelled()
        assert loop.order.count("scan") == steps
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await loop.work("scan", 10**9)

    run(main())


def test_each_step_keeps_its_context_and_a_failure_stops_no_other(run: Run) -> None:
    caller: ContextVar[str] = ContextVar("caller")

    async def main() -> None:
        loop, seen, errors = Loop(), [], []
        asyncio.get_running_loop().set_exception_handler(lambda _, about: errors.append(about["exception"]))

        async def call(name: str) -> None:
            caller.set(name)
            loop.scheduler.call_soon("job", lambda: 1 / 0)
            loop.scheduler.call_soon("job", lambda: seen.append(caller.get()))
            await loop.scheduler.pause("job")
            seen.append(caller.get())

        await asyncio.gather(call("shop"), call("billing"))
        assert seen == ["shop", "shop", "billing", "billing"]
        assert [type(error) for error in errors] == [ZeroDivisionError] * 2

    run(main())
