"""A node gets in sync although writes, transactions and invalidations never pause."""

import asyncio
from collections.abc import Sequence
from itertools import count
from typing import Any

import pytest

from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.invalidation.sweeps import Sweeps
from cacheservice.node.operations import Set
from cacheservice.node.tombstones.tombstones import Applied, RangeKind, RangeTombstone
from tests.simulation.scenarios import simulate
from tests.simulation.workload import transaction
from tests.simulation.world import SimNode, World

SWEEP_SECONDS = 0.05
"""As on a node that is short of CPU time. Several sweeps are always running."""
SYNC_SECONDS = 8


async def keep_busy(world: World) -> None:
    for number in count():
        host, key = world.nodes[f"n{1 + number % 2}"], f"{{{number % 21}}}"
        host.spawn(host.serve(Set(key, b"v", tags=(f"t{number + 9}",)), 2_000))
        host.spawn(host.serve(transaction(f"INCR {key}a", f"INCR {key}b"), 2_000))
        host.spawn(host.node.invalidations.invalidate(RangeKind.TAG, f"t{number}", 2_000))
        await asyncio.sleep(0.01)


@pytest.fixture(autouse=True)
def overload(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes sweeps slow, and loses the first delivery of every third range tombstone."""
    remove, invalidate = Sweeps.remove, SimNode.invalidate
    lost: set[tuple[str, RangeTombstone]] = set()

    async def remove_slowly(*arguments: Any) -> None:
        await asyncio.sleep(SWEEP_SECONDS)
        await remove(*arguments)

    async def lose_some(
        host: SimNode, node_id: str, tombstones: Sequence[RangeTombstone], **options: Any
    ) -> Applied:
        if (
            len(tombstones) == 1
            and int(tombstones[0].pattern[1:]) % 3 == 0
            and (node_id, tombstones[0]) not in lost
        ):
            lost.add((node_id, tombstones[0]))
            raise PeerUnreachable(node_id, "overloaded", maybe_executed=False)
        return await invalidate(host, node_id, tombstones, **options)

    monkeypatch.setattr(Sweeps, "remove", remove_slowly)
    monkeypatch.setattr(SimNode, "invalidate", lose_some)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["restart", "stall", "join"])
def test_a_node_gets_in_sync_under_sustained_load(event: str) -> None:
    async def story(world: World) -> None:
        world.network.max_delay_ms = 20
        for host in world.nodes.values():
            for number in range(1, 1_000):
                host.node.shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, f"o{number}", number))
        load = asyncio.create_task(keep_busy(world))
        await asyncio.sleep(0.5)
        if event == "stall":
            await world.stand_still(world.nodes["n3"], 2)
        elif event == "restart":
            world.crash("n3")
            world.start("n3")
        else:
            world.start("n4")
        assert not world.is_whole()
        await world.until_whole(SYNC_SECONDS)
        assert load.cancel()
        assert not world.bugs

    simulate(3, story)
