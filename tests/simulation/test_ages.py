"""Loads from old snapshots of the database, in clusters whose clocks disagree and whose primaries change."""

import asyncio
from random import Random

import pytest

from cacheservice.node.operations import Get, GetOutcome, Set
from tests.simulation.loaders import HOUR_MS, Caller, Origin
from tests.simulation.marks import in_simulation
from tests.simulation.scenarios import call
from tests.simulation.takeovers import KEYS, cluster, inject
from tests.simulation.virtual_time import run

pytestmark = pytest.mark.slow

CHANGED = KEYS[::2]


async def cached_after_fills(seed, fault, *, states_age):
    """Takes a snapshot, changes half of the keys, and then fills all from the snapshot."""
    async with cluster(seed, settle_seconds=0) as world:
        origin, random, loop = Origin(), Random(seed), asyncio.get_running_loop()
        caller, began = Caller(world, origin, random), loop.time()

        async def fill(key):
            await asyncio.sleep(random.uniform(0, 5))
            lease = (await call(world, "n2", Get(key, lease=True))).lease
            write = Set(key, b"0", ttl_ms=HOUR_MS, tags=(f"t-{key}",), lease_token=lease.token)
            write.age_ms = int((loop.time() - began) * 1_000) + 1 if states_age else 0
            await asyncio.sleep(random.uniform(0, 2))
            await call(world, "n2", write)

        await asyncio.gather(*(caller.change(key, world.nodes["n2"]) for key in CHANGED))
        if fault:
            await inject(world, fault)
            await world.until_whole(60)
        await asyncio.gather(*map(fill, KEYS))
        return {key for key in KEYS if (await call(world, "n2", Get(key))).outcome is GetOutcome.HIT}


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 6))])
@pytest.mark.parametrize("fault", ["crash", "pause", "join", "drain", "restart"])
def test_a_new_primary_stores_no_row_that_was_replaced_under_the_old_one(fault, seed):
    assert run(cached_after_fills(seed, fault, states_age=True)).isdisjoint(CHANGED)


def test_unchanged_keys_are_stored():
    assert run(cached_after_fills(0, "", states_age=True)) == set(KEYS) - set(CHANGED)


def test_replaced_rows_are_stored_without_an_age():
    assert run(cached_after_fills(0, "crash", states_age=False)) == set(KEYS)
