"""Thousands of callers wait for one load: each gets the value, a token or a refusal, and few reads travel."""

import asyncio
from collections import Counter
from random import Random

import pytest

from cacheservice.errors import DeadlineExceeded, Overloaded
from cacheservice.node.loading import lease_waits
from cacheservice.node.operations import TO_LOAD, Get, GetResult, Set
from cacheservice.node.tasks import resolve
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.restarts import simulate

KEY = "product:1"
ROOM = 1_200
"""Waiters for which each node has memory: more than the keys that its callers may wait for."""
TIMEOUT_MS = 30_000


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 20))])
@pytest.mark.parametrize("primary_crashes", [False, True])
def test_a_crowd_lets_the_loaders_write_pass(primary_crashes, seed, monkeypatch):
    monkeypatch.setattr(lease_waits, "MAX_WAITER_BYTES", ROOM * lease_waits.WAITER_BYTES)

    async def play(world):
        random, queries = Random(seed), []
        primary = world.nodes["n1"].node.ownership.holders(KEY).primary
        host = random.choice([each for each in world.nodes.values() if each.node_id != primary])
        node = host.node

        async def cached():
            await asyncio.sleep(random.uniform(0, 0.2))
            read = Get(KEY, lease=TO_LOAD)
            first = node.coordinator.execute([read], TIMEOUT_MS)
            try:
                [found] = await resolve(node.waiting.get_or_lease(node.coordinator, read, first, TIMEOUT_MS))
            except Overloaded:
                assert asyncio.get_running_loop().time() < began + 1
                return "refused"
            assert isinstance(found, GetResult), found
            if found.lease is None:
                return found.value
            queries.append(found.lease.token)
            await asyncio.sleep(4)
            await host.serve(Set(KEY, b"row", lease_token=found.lease.token), TIMEOUT_MS)
            return b"row"

        began, callers = asyncio.get_running_loop().time(), ROOM + 100
        calls = [host.spawn(cached()) for _ in range(callers)]
        await asyncio.sleep(2)
        if primary_crashes:
            world.crash(primary)
        assert Counter(await asyncio.gather(*calls)) == {b"row": ROOM + 1, "refused": callers - ROOM - 1}
        assert len(queries) <= 1 + primary_crashes
        assert node.stats.forwarded < callers + 200
        assert not node.waiting.callers
        assert not world.bugs

    simulate(seed, 3, play, has_disks=False)


@pytest.mark.slow
def test_callers_that_give_up_one_by_one_do_not_each_wake_the_others(monkeypatch):
    callers, sleeps, timeout = 300, [], asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: sleeps.append(seconds) or timeout(seconds))

    async def play(world):
        node = world.nodes["n1"].node

        async def call(number):
            await asyncio.sleep(number / 500)
            read = Get(KEY, lease=TO_LOAD)
            first = node.coordinator.execute([read], 3_000)
            return type((await resolve(node.waiting.get_or_lease(node.coordinator, read, first, 3_000)))[0])

        sleeps.clear()
        ends = Counter(await asyncio.gather(*map(call, range(callers))))
        assert ends == {GetResult: 1, DeadlineExceeded: callers - 1}
        assert len(sleeps) < 10 * callers

    simulate(0, 3, play, has_disks=False)
