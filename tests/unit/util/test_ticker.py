"""Periodic work wakes the process together, in virtual time."""

import asyncio
from collections import Counter

import pytest

from cacheservice.util.ticker import MAX_TOGETHER, SLACK, Ticker, TimerSlack
from tests.simulation.virtual_time import VirtualTimeLoop, now, run


def test_periods_that_begin_at_different_times_share_their_ticks() -> None:
    async def story() -> set[float]:
        ticker, woken = Ticker(), set()

        async def work(delay: float, period_ms: int) -> None:
            await asyncio.sleep(delay)
            for _ in range(1_000 // period_ms):
                await ticker.tick(period_ms)
                woken.add(round(now(), 3))

        await asyncio.gather(work(0, 500), work(0.07, 250), work(0.03, 250))
        return woken

    assert run(story()) == {0.25, 0.5, 0.75, 1}


def test_after_a_stall_a_step_runs_once_and_knows_how_late_it_is() -> None:
    async def story() -> list[tuple[float, int]]:
        loop, ticker = asyncio.get_running_loop(), Ticker()
        assert isinstance(loop, VirtualTimeLoop)
        steps: list[tuple[float, int]] = []

        def step() -> bool:
            steps.append((round(now(), 3), ticker.late_ms))
            return len(steps) == 3

        ticker.repeat(100, lambda: None)
        loop.call_later(0.26, loop.jump, 0.9)
        await ticker.repeat(250, step)
        return steps

    assert run(story()) == [(0.25, 0), (1.16, 660), (1.25, 0)]


def test_a_step_that_fails_or_is_cancelled_ends_alone() -> None:
    async def story() -> list[str]:
        ticker = Ticker()
        steps: list[str] = []
        failing = ticker.repeat(100, lambda: bool(int("bug")))
        cancelled = ticker.repeat(100, lambda: steps.append("cancelled"))
        ticker.repeat(100, lambda: steps.append("other"))
        with pytest.raises(ValueError, match="bug"):
            await failing
        cancelled.cancel()
        await asyncio.sleep(0.25)
        return steps

    assert run(story()) == ["cancelled", "other", "other", "other"]


@pytest.mark.parametrize(("timers", "most_groups"), [(100, 10), (5_000, 1 + 5_000 // MAX_TOGETHER)])
def test_timers_with_slack_fire_in_small_groups_and_never_later(timers: int, most_groups: int) -> None:
    slack, starts = TimerSlack(), [100 + 10 * number / timers for number in range(timers)]
    delays = [slack.delay(start, 10) for start in starts]
    assert all((1 - SLACK) * 10 <= delay <= 10 for delay in delays)
    groups = Counter(round(start + delay, 6) for start, delay in zip(starts, delays, strict=True))
    assert len(groups) <= most_groups
    assert max(groups.values()) <= MAX_TOGETHER


@pytest.mark.parametrize("raises", [False, True])
def test_a_step_that_cancels_itself_does_not_stop_the_timer(raises: bool) -> None:
    async def story() -> None:
        def step() -> bool:
            if raises:
                raise asyncio.CancelledError
            return own.cancel()

        ticker = Ticker()
        own = ticker.repeat(100, step)
        await asyncio.wait_for(ticker.tick(200), 1)
        assert own.cancelled()

    run(story())
