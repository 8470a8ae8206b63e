"""Owners agree again after an exclusion (hinted handoff) and after a partition (reconciliation)."""

import asyncio

import pytest

from cacheservice.node.operations import Delete, Set
from cacheservice.node.rebalancing.hints import HINT_BYTES
from cacheservice.node.rebalancing.plan import MAX_BATCH_BYTES
from tests.unit.node.nodes import Cluster, keys_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")


KEYS = keys_owned_by("n2", "n3")[:5]


async def change_all_but_the_last(cluster: Cluster, via: str) -> None:
    """Overwrites the first key. The next three are deleted, expire and are evicted."""
    written, deleted, expired, evicted, _ = KEYS
    results = await cluster.execute(
        via, Set(written, b"new"), Delete(deleted), Set(expired, b"new", 10), Set(evicted, b"new")
    )
    assert not any(isinstance(each, Exception) for each in results)
    for name, node in cluster.nodes.items():
        if cluster.links(via, name):
            node.shard.store.delete(evicted)
    await asyncio.sleep(0.1)


async def partition(cluster: Cluster) -> None:
    await cluster.execute("n1", *(Set(key, b"old") for key in KEYS))
    await cluster.split("n2", "n4")


@pytest.mark.parametrize("overflows", [False, True])
@pytest.mark.parametrize("absent", ["n2", "n3"])
async def test_a_returning_owner_learns_of_every_change(
    cluster: Cluster, absent: str, overflows: bool
) -> None:
    for node in cluster.nodes.values() if overflows else ():
        node.shard.budgets.by_resource["hints"].limit = 2 * HINT_BYTES
    handoff = cluster.nodes["n1"].ownership.configuration.handoff
    await cluster.execute("n1", *(Set(key, b"old") for key in KEYS))
    await cluster.exclude(absent)
    await change_all_but_the_last(cluster, "n1")
    await cluster.heal()
    assert (cluster.nodes["n1"].ownership.configuration.handoff != handoff) == overflows
    cluster.crash("n3" if absent == "n2" else "n2")
    assert await cluster.values(absent, KEYS) == [b"new", None, None, None, b"old"]


async def test_large_hints_go_one_by_one_and_survive_an_interrupted_delivery() -> None:
    cluster = await Cluster(max_bytes=1 << 24).start()
    await cluster.exclude("n3")
    await cluster.execute("n2", *(Set(key, bytes(MAX_BATCH_BYTES)) for key in KEYS))
    cluster.requests.clear()
    cluster.cut_off, cluster.response_ms = set(), 20
    await cluster.until(lambda: "n3" in cluster.holders(KEYS[0]))
    await cluster.exclude("n3")
    assert "n3" not in cluster.holders(KEYS[-1])
    await cluster.write("n2", KEYS[0], b"later")
    await cluster.heal()
    assert (
        max(
            sum(change.size for change in each.items) for each in cluster.requests if each.name == "replicate"
        )
        < 2 * MAX_BATCH_BYTES
    )
    cluster.crash("n2")
    assert await cluster.values("n3", KEYS) == [b"later", *[bytes(MAX_BATCH_BYTES)] * 4]


@pytest.mark.slow
@pytest.mark.parametrize("skew_ms", [-30_000, 0, 30_000])
@pytest.mark.parametrize(("first", "last"), [("n1", "n2"), ("n2", "n1")])
async def test_the_later_write_wins_after_a_partition(
    cluster: Cluster, first: str, last: str, skew_ms: int
) -> None:
    cluster.clocks["n2"].skew_ms = skew_ms
    await partition(cluster)
    for key in KEYS:
        await cluster.write(first, key, b"first")
    await asyncio.sleep(0.1)
    await change_all_but_the_last(cluster, last)
    await cluster.heal()
    assert await cluster.values("n4", KEYS) == [b"new", None, None, None, b"first"]


@pytest.mark.slow
async def test_no_replaced_value_returns_if_the_losing_half_wrote_too_many_keys(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.node.succession.flushes.MERGE_FLUSH_MS", 1_000)
    cluster.nodes["n2"].shard.budgets.by_resource["writes without a majority"].limit = 0
    await partition(cluster)
    await change_all_but_the_last(cluster, "n2")
    await cluster.heal()
    await asyncio.sleep(1)
    assert b"old" not in await cluster.values("n4", KEYS[:-1])


@pytest.mark.slow
async def test_an_offer_replaces_a_replica_whose_primary_has_evicted_the_entry(cluster: Cluster) -> None:
    await partition(cluster)
    await cluster.write("n2", KEYS[0], b"new")
    cluster.nodes["n3"].shard.store.drop(KEYS[0])
    assert "n1" in cluster.holders(KEYS[0])
    cluster.cut_off.clear()
    cluster.gossip()
    await cluster.until(
        lambda: (
            not (cluster.nodes["n2"].replicator.forked.keys or cluster.nodes["n2"].reconciliation.is_pending)
        )
    )
    cluster.crash("n3")
    assert await cluster.values("n1", KEYS[:1]) == [b"new"]
