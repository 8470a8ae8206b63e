"""An idle node's upkeep rests, in virtual time."""

import asyncio

from cacheservice.server.process.background import rest_while_idle
from cacheservice.store.expiry import TICK_MS
from cacheservice.util.scheduler import ROUND_MS, Scheduler
from tests.simulation.virtual_time import LoopClock, run


def rounds_with_changes_at(*seconds: float) -> list[int]:
    """Returns the clock's readings at the rounds of six seconds, which begin within one of its seconds."""

    async def story() -> list[int]:
        await asyncio.sleep(0.333)
        loop, clock, scheduler = asyncio.get_running_loop(), LoopClock(), Scheduler(int)
        changes: list[None] = []
        rounds: list[int] = []

        async def upkeep() -> None:
            while True:
                await scheduler.next_round()
                rounds.append(clock.now_ms() - 1_000)

        for each in seconds:
            loop.call_at(each, changes.append, None)
        tasks = [*map(asyncio.create_task, (upkeep(), rest_while_idle(changes.__len__, scheduler, clock)))]
        await asyncio.sleep(6)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        return rounds

    return run(story())


def test_an_idle_node_has_a_round_only_when_entries_may_have_expired() -> None:
    rounds = [each for each in rounds_with_changes_at() if each >= 2_000]
    assert [each // TICK_MS for each in rounds] == [2, 3, 4, 5, 6]
    assert all(each % TICK_MS <= 2 for each in rounds)


def test_a_change_ends_the_rest_for_a_second() -> None:
    rounds = [each for each in rounds_with_changes_at(3.15) if 3_150 <= each <= 4_200]
    assert rounds[0] <= 3_150 + 2 * ROUND_MS
    assert len(rounds) >= 1_000 // ROUND_MS
