"""An old value that reaches a replica late does not return, even if its successor is gone by then."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.node.operations import Set, SetResult
from tests.unit.node.cluster import Cluster, keys_owned_by

KEY, OTHER = keys_owned_by("n2", "n3")[:2]


async def send_old_value(cluster: Cluster, carrier: str, delay_ms: int) -> asyncio.Task[object]:
    """Has n2 send the old value to n3 on a lane that takes `delay_ms`."""
    if carrier == "handoff":
        for key in keys_owned_by("n2", "n3")[:8][::-1]:
            await cluster.write("n2", key, b"old")
        for _ in range(5):
            await cluster.read("n2", KEY)
        cluster.nodes["n3"].shard.store.drop(KEY)
    cluster.delays_ms = {"hand_over" if carrier == "handoff" else "replicate": delay_ms}
    sending: asyncio.Task[object] = asyncio.create_task(
        cluster.nodes["n2"].hot_replicas.refresh()
        if carrier == "handoff"
        else cluster.one("n2", Set(KEY, b"old"))
    )
    sending.add_done_callback(lambda task: task.cancelled() or task.exception())
    await cluster.until(lambda: not cluster.delays_ms)
    return sending


@pytest.mark.parametrize("carrier", ["write", "handoff"])
@pytest.mark.parametrize("fate", ["expires", "is evicted from the replica"])
@pytest.mark.parametrize("delay_ms", [100, 2_500], ids=["late", "given up"])
async def test_an_overtaken_value_does_not_survive_a_failover(
    cluster: Cluster, carrier: str, fate: str, delay_ms: int
) -> None:
    sending = await send_old_value(cluster, carrier, delay_ms)
    writing = asyncio.create_task(cluster.write("n2", KEY, b"new", ttl_ms=10 if fate == "expires" else 0))
    await asyncio.sleep(0.02)
    cluster.nodes["n3"].shard.store.drop(KEY)
    await asyncio.wait([sending, writing])
    writing.result()
    cluster.crash("n2")
    await asyncio.sleep(delay_ms / 1_000)
    assert await cluster.values("n3", [KEY]) == [None if fate == "expires" else b"new"]


async def test_only_writes_of_the_same_key_wait(cluster: Cluster) -> None:
    sending = await send_old_value(cluster, "write", 100)
    await cluster.write("n2", OTHER, b"new")
    assert not sending.done()


async def test_writes_on_one_lane_take_one_request_each(cluster: Cluster) -> None:
    cluster.response_ms = 5
    cluster.requests.clear()
    results = await asyncio.gather(*(cluster.one("n2", Set(KEY, b"v")) for _ in range(10)))
    assert all(isinstance(each, SetResult) for each in results)
    assert cluster.calls == [("n2", "n3", 1)] * 10
