"""A stall of the machine on which all nodes run."""

import asyncio

from tests.unit.node.nodes import Cluster


async def test_pings_that_time_out_during_a_stall_exclude_nobody(cluster: Cluster) -> None:
    loop, term = asyncio.get_running_loop(), cluster.nodes["n1"].ownership.term
    cluster.mute = set(cluster.nodes)
    await asyncio.sleep(0.3)
    cluster.mute = set()
    vars(loop)["_selector"].select(2)  # Two seconds pass without a turn of the loop.
    await cluster.write("n1", "key", b"v")
    await cluster.settle()
    assert (cluster.nodes["n1"].ownership.term, cluster.reported) == (term, [])
