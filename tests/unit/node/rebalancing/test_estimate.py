"""What operators are told about a handoff: the share that is done, and the time that is left."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from cacheservice.node.cluster.messages import Estimate
from cacheservice.node.node import Node
from cacheservice.node.operations import Set
from cacheservice.node.rebalancing.estimate import STUCK_MS, HandoffMeter, describe
from cacheservice.ring import Ring, RingMember
from tests.unit.node.nodes import NAMES, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")


async def filled(*names: str) -> Cluster:
    ring = Ring(RingMember(name, virtual_nodes=16, replication_factor=2) for name in NAMES)
    cluster = await Cluster(ring, max_bytes=1 << 30, handoff_bytes_per_second=700_000).start(*names)
    value = bytes(100_000)
    await cluster.execute("n1", *(Set(f"k{number}", value) for number in range(200)))
    return cluster


def summary(node: Node) -> str:
    return describe(node.estimator.cluster) if node.estimator.cluster else ""


@pytest.mark.parametrize("event", ["join", "drain", "crash"])
async def test_a_node_tells_how_far_the_cluster_is(event: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "cacheservice.node.rebalancing.estimate")
    cluster = await filled("n1", "n2", *([] if event == "join" else ["n3"]))
    assert "handoff" not in caplog.text  # The stores were empty.
    node = cluster.add("n3") if event == "join" else cluster.nodes["n3"]
    if event == "crash":
        cluster.crash("n1")
    cluster.gossip(leaving=["n3"] if event == "drain" else [])
    await cluster.until(lambda: "about" in summary(node))
    seen, terms = [], node.agreement.terms
    while estimate := node.estimator.cluster:
        seen.append(estimate)
        await asyncio.sleep(0.1)
    shares = [each.done for each in seen]
    assert shares == sorted(shares)
    assert shares[0] < 0.4 < 0.8 < shares[-1] < 1
    assert seen[len(seen) // 2].left_ms == pytest.approx(len(seen) * 100 / 2, rel=0.4)
    assert node.agreement.terms == terms + 1
    assert all(each in caplog.text for each in ("handoff began: 0 % done", " s left", "handoff ended after"))


async def test_many_small_entries_are_a_small_part_beside_large_ones() -> None:
    cluster = await filled("n1")
    await cluster.execute("n1", *(Set(f"small{number}", b"") for number in range(600)))
    node = cluster.add("n2")
    await cluster.until(lambda: len(node.shard.store) >= 640)
    assert node.estimator.cluster
    assert node.estimator.cluster.done == pytest.approx(0.2, abs=0.1)


async def test_a_handoff_that_waits_gives_the_reason_and_no_time() -> None:
    cluster = await filled("n1", "n2")
    cluster.nodes["n1"].shard.tombstones.retain(1)
    node = cluster.add("n3")
    await cluster.until(lambda: summary(node) == "0 % done, waiting: n1 is reading its snapshot")
    cluster.nodes["n1"].end_restoring()
    await cluster.until(lambda: "about" in summary(node))
    before = node.estimator.cluster
    await cluster.exclude("n2")
    after = node.estimator.cluster
    assert before
    assert after
    assert (after.obstacle, after.left_ms) == ("n2 is away", None)
    assert after.done >= before.done > 0


async def test_a_slow_beginning_gives_no_time_until_it_has_lasted() -> None:
    meter = HandoffMeter("n1", 1, SimpleNamespace(accepted=0, staged_parts=0))
    for now in range(0, 15_000, 1_000):
        meter.verified(1, 1, 1_000)
        assert (meter.read(now, "", is_complete=False).left_ms is None) == (now < 10_000)


@pytest.mark.parametrize(
    ("out_of_sync", "words"), [(100, "20 % done, about 8 s left"), (0, "0 % done, time left not known yet")]
)
async def test_verifying_counts_for_entries_that_may_be_outdated(out_of_sync: int, words: str) -> None:
    meter = HandoffMeter("n1", 1, SimpleNamespace(accepted=0, staged_parts=0))
    for now in (0, 1_000):
        meter.verified(100, out_of_sync, 1_000)
        estimate = meter.read(now, "", is_complete=False)
    assert describe(estimate) == words
    stalled = meter.read(now + STUCK_MS, "", is_complete=False)
    assert stalled == Estimate(1, estimate.done, None, "n1 makes no progress")
