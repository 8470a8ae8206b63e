"""A rolling update of full nodes, whose clients keep reading and filling during each handoff."""

import asyncio
from collections.abc import Callable
from random import Random

import pytest

from cacheservice.node.operations import Get, GetOutcome, GetResult, Set
from cacheservice.ring import Ring, RingMember
from cacheservice.tools.loadgen.zipf import zipf
from tests.unit.node.nodes import Cluster

NAMES = ("n1", "n2", "n3")
MAX_BYTES = 2 << 20
VALUE = bytes(4_000)
KEYS = len(NAMES) * MAX_BYTES // len(VALUE)
BATCH = 50


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
async def test_the_hit_ratio_survives_a_rolling_update_under_load() -> None:
    ring = Ring(map(RingMember, NAMES))
    cluster = await Cluster(ring, max_bytes=MAX_BYTES, handoff_bytes_per_second=MAX_BYTES).start()
    draw = zipf(KEYS, 0.99, Random(1))
    weights: dict[str, float] = {str(rank): (rank + 1) ** -0.99 for rank in range(KEYS)}

    async def read() -> None:
        via, keys = next(iter(cluster.nodes)), [str(draw()) for _ in range(BATCH)]
        found = zip(keys, await cluster.execute(via, *map(Get, keys)), strict=True)
        missed = [
            key for key, each in found if isinstance(each, GetResult) and each.outcome is GetOutcome.MISS
        ]
        await cluster.execute(via, *(Set(key, VALUE) for key in missed))

    async def read_until(condition: Callable[[], bool]) -> None:
        while not condition():
            await read()
            await asyncio.sleep(0.1)

    def hit_ratio() -> float:
        holders = next(iter(cluster.nodes.values())).ownership.holders
        held = (key for key in weights if cluster.nodes[holders(key).primary].shard.holds(key))
        return sum(weights[key] for key in held) / sum(weights.values())

    async def restart(name: str) -> None:
        cluster.gossip(leaving=[name])
        await read_until(lambda: cluster.nodes[name].is_drained)
        cluster.crash(name)
        cluster.gossip()
        for _ in range(20):
            await read()
        node = cluster.add(name)
        await read_until(lambda: node.is_balanced)

    await cluster.execute("n1", *(Set(key, VALUE) for key in reversed(weights)))
    for _ in range(4 * KEYS // BATCH):
        await read()
    before = hit_ratio()
    for name in NAMES:
        await restart(name)
    assert hit_ratio() > before - 0.01
