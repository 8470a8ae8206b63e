"""An old value that reaches a replica late does not return, even if its successor is gone by then."""

import asyncio

import pytest

from cacheservice.node.changes import bytes_in
from cacheservice.node.operations import Set, SetResult
from cacheservice.node.shard import merging, writing
from tests.unit.node.nodes import Cluster, keys_owned_by, limit_messages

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
        cluster.nodes["n2"].anti_entropy.follow_reads()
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


async def test_writes_on_one_lane_are_sent_once_each(cluster: Cluster) -> None:
    cluster.response_ms = 5
    cluster.requests.clear()
    results = await asyncio.gather(*(cluster.one("n2", Set(KEY, b"v")) for _ in range(10)))
    assert all(isinstance(each, SetResult) for each in results)
    assert cluster.calls == [("n2", "n3", 1), ("n2", "n3", 9)]  # The later ones share a commit.


async def test_a_retry_is_not_acknowledged_over_the_value_that_it_replaced(cluster: Cluster) -> None:
    await send_old_value(cluster, "write", 100)
    write = Set(KEY, b"new", ttl_ms=10, if_present=True)
    write.request_id = 7
    cluster.nodes["n2"].coordinator.spawn(cluster.one("n2", write))
    await asyncio.sleep(0.02)
    cluster.delays_ms = {"replicate": 5_000}  # The second confirmation.
    await cluster.until(lambda: not cluster.delays_ms)
    cluster.crash("n2")
    result = await cluster.one("n3", write)
    assert isinstance(result, SetResult)
    assert (result.stored, await cluster.values("n3", [KEY])) == (True, [None])


async def test_a_cancelled_batch_does_not_block_its_keys(cluster: Cluster) -> None:
    (await send_old_value(cluster, "handoff", 100)).cancel()
    await cluster.write("n2", KEY, b"new")


@pytest.mark.parametrize("keys", [[KEY] * 6, keys_owned_by("n2", "n3")[:6]], ids=["one key", "many keys"])
async def test_values_that_a_confirmation_lacks_fit_into_messages(cluster: Cluster, keys: list[str]) -> None:
    primary = cluster.nodes["n2"]
    limit_messages(primary, 3_000)
    for key in keys:
        writing.apply(primary.shard, Set(key, bytes(1_000)))
    cluster.requests.clear()
    assert (
        await primary.replicator.replicate([merging.confirmation(primary.shard, key) for key in keys], 1_000)
        == [2] * 6
    )
    assert max(bytes_in(each.items) for each in cluster.requests) <= 3_000
