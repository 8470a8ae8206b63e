"""Settle windows in the region "us". "eu" has none, so it cannot be what limits an entry."""

import asyncio
from dataclasses import replace

import pytest

from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import TO_LOAD, Delete, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.unit.node.regions.world import NAMESPACES, World

pytestmark = pytest.mark.usefixtures("virtual_time")

SETTLE_SECONDS = 3


async def settled_world() -> World:
    world = World()
    policies = {
        name: replace(each, settle_ms=SETTLE_SECONDS * 1_000) for name, each in NAMESPACES.by_name.items()
    }
    await world.add("eu")
    await world.add("us", Namespaces(by_name=policies))
    await world.quiet()
    await asyncio.sleep(SETTLE_SECONDS)
    return world


async def test_changes_from_another_region_open_the_window() -> None:
    world = await settled_world()
    await world.do("us", Set("c:tagged", b"old", tags=("t",)))
    await world.quiet()
    await world.do("eu", Delete("c:deleted"), Delete("i:deleted"), Set("i:written", b"new"))
    for kind, pattern in (RangeKind.TAG, "t"), (RangeKind.PREFIX, "i:pre"):
        await world.clusters["eu"].nodes["n1"].invalidations.invalidate(kind, pattern, 1_000)
    await world.quiet()
    for key in ("c:deleted", "i:deleted", "i:written", "i:prefixed", "i:unchanged", "c:tagged"):
        lease = (await world.clusters["us"].read("n1", key, lease=TO_LOAD)).lease
        assert lease is not None
        assert lease.recently_changed is (key != "i:unchanged"), key


@pytest.mark.parametrize(("loads", "remaining"), [("us", [None, None]), ("eu", [b"old", None])])
async def test_a_copied_load_ends_with_the_window(loads: str, remaining: list[bytes | None]) -> None:
    world = await settled_world()
    await world.do("us", Delete("c:1"))
    await world.quiet()
    await world.load(loads, "c:1", b"old")
    await world.quiet()
    assert await world.values("c:1") == [b"old", b"old"]
    await asyncio.sleep(SETTLE_SECONDS)
    assert await world.values("c:1") == remaining
