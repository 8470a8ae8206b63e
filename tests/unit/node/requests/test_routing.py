"""Routing: who is asked, and in which order."""

import pytest

from cacheservice.errors import EntryTooLarge, NotReady, TooFewReplicas, WrongOwner
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.operations import (
    Delete,
    Get,
    GetOutcome,
    GetResult,
    Increment,
    IncrementResult,
    Set,
    SetResult,
)
from cacheservice.node.shard import merging, writing
from cacheservice.node.tasks import resolve
from cacheservice.ring import Ring, RingMember
from cacheservice.store import Packed, unpack
from tests.unit.node.nodes import NAMES, RING, TIMEOUT_MS, Cluster, key_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_a_write_reaches_owner_and_replica_from_anywhere(cluster: Cluster) -> None:
    for number in range(50):
        key = f"k{number}"
        answer = await cluster.one(NAMES[number % 4], Set(key, b"v"))
        assert isinstance(answer, SetResult)
        assert answer.replicas == 2
        assert cluster.holders(key) == set(RING.owners(key, 2))


async def test_a_read_says_who_served_it_and_over_how_many_nodes_it_went(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.one("n1", Set(key, b"v"))
    for via, hops in [("n2", 0), ("n3", 1), ("n4", 1)]:
        answer = await cluster.one(via, Get(key))
        assert isinstance(answer, GetResult)
        assert (answer.value, answer.served_by, answer.hops) == (b"v", "n2", hops)


async def test_a_batch_goes_out_in_one_call_a_node_and_comes_back_in_order(cluster: Cluster) -> None:
    keys = [f"k{number}" for number in range(100)]
    await cluster.execute("n1", *(Set(key, key.encode()) for key in keys))
    cluster.requests.clear()
    answers = await cluster.execute("n1", *(Get(key) for key in keys))
    assert [answer.value for answer in answers if isinstance(answer, GetResult)] == [k.encode() for k in keys]
    assert {target for _, target, _ in cluster.calls} == {"n2", "n3", "n4"}
    assert len(cluster.calls) == 3
    assert cluster.nodes["n1"].stats.forwarded == sum(size for _, _, size in cluster.calls) + sum(
        1 for key in keys if RING.owners(key, 1) != ("n1",)
    )


async def test_operations_on_one_key_are_done_in_their_order(cluster: Cluster) -> None:
    key = key_owned_by("n2")
    answers = await cluster.execute("n1", Set(key, b"1"), Get(key), Delete(key), Get(key), Set(key, b"2"))
    assert isinstance(answers[1], GetResult)
    assert isinstance(answers[3], GetResult)
    assert (answers[1].value, answers[3].outcome) == (b"1", GetOutcome.MISS)
    last = await cluster.one("n3", Get(key))
    assert isinstance(last, GetResult)
    assert last.value == b"2"


async def test_errors_are_each_operations_own(cluster: Cluster) -> None:
    key, other = key_owned_by("n2"), key_owned_by("n3")
    answers = await cluster.execute("n1", Set(key, bytes(1 << 17)), Set(other, b"v"))
    assert isinstance(answers[0], EntryTooLarge)
    assert isinstance(answers[1], SetResult)


async def test_writes_of_one_key_that_overtake_each_other_are_all_confirmed(cluster: Cluster) -> None:
    """The replica has the later one when the earlier comes; both owner and replica end with that."""
    key = key_owned_by("n2", "n3")
    owner = cluster.nodes["n2"]
    _, earlier = writing.apply(owner.shard, Set(key, b"earlier"))
    _, later = writing.apply(owner.shard, Set(key, b"later"))
    assert earlier is not None
    assert later is not None
    merging.merge(cluster.nodes["n3"].shard, later)
    commit = owner.primary.commit(owner.router.new_budget(TIMEOUT_MS, 0), [earlier])
    assert await resolve(commit) == [2]
    for name in ("n2", "n3"):
        entry = cluster.nodes[name].shard.store.peek(key, cluster.clock.now_ms())
        assert entry is not None
        assert (unpack(Packed(entry)).value, unpack(Packed(entry)).version) == (b"later", later.version)


async def test_an_owner_that_is_new_has_what_the_others_hold(cluster: Cluster) -> None:
    key, counter = key_owned_by("n2", "n3"), key_owned_by("n2", "n4")
    await cluster.execute("n1", Set(key, b"v", ttl_ms=5_000, tags=("t",)), Increment(counter, 41))
    cluster.crash("n2")
    cluster.add("n2")
    found = await cluster.one("n1", Get(key))
    assert isinstance(found, GetResult)
    assert (found.value, found.served_by) == (b"v", "n3")
    counted = await cluster.one("n1", Increment(counter, 1))
    assert isinstance(counted, IncrementResult)
    assert counted.value == 42
    await cluster.settle()
    found = await cluster.read("n1", key)
    assert (found.value, found.ttl_ms + found.age_ms, found.served_by) == (b"v", 5_000, "n2")


async def test_a_removed_entry_is_not_fetched_back(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.one("n1", Set(key, b"v"))
    await cluster.one("n1", Delete(key))
    cluster.crash("n2")
    cluster.add("n2")
    answer = await cluster.one("n2", Get(key))
    assert isinstance(answer, GetResult)
    assert answer.outcome is GetOutcome.MISS


async def test_on_one_host_there_is_one_copy() -> None:
    ring = Ring(RingMember(name, failure_domain="h") for name in NAMES)
    cluster = await Cluster(ring=ring).start()
    written = await cluster.one("n1", Set("k", b"v"))
    assert isinstance(written, SetResult)
    assert written.replicas == 1
    assert cluster.holders("k") == set(ring.owners("k", 1))
    assert not any(node.ownership.needs_replication for node in cluster.nodes.values())
    refused = await cluster.one("n1", Set("k", b"w", min_replicas=2))
    assert isinstance(refused, TooFewReplicas)
    read = await cluster.one("n1", Get("k"))
    assert isinstance(read, GetResult)
    assert read.value == b"v"


async def test_requests_follow_the_configuration_while_gossip_disagrees() -> None:
    cluster = await Cluster().start("n1", "n2")
    for name, node in cluster.nodes.items():
        alone = Ring(each for each in RING.members if each.node_id == name)
        node.set_view(ClusterView(alone, active=frozenset({name})))
    for name in cluster.nodes:
        await cluster.one(name, Increment("a"))
    assert await cluster.values("n1", "a") == await cluster.values("n2", "a") == [b"2"]


async def test_a_replica_refuses_a_request_without_hops_left(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.one("n1", Set(key, b"v"))
    cluster.requests.clear()
    [answer] = await cluster.nodes["n3"].forwarder.execute([Get(key)], timeout_ms=TIMEOUT_MS, hops_left=0)
    assert isinstance(answer, WrongOwner)
    assert cluster.calls == []


async def test_a_lone_node_holds_everything_itself() -> None:
    alone = await Cluster().start("n1")
    answer = await alone.one("n1", Set("a", b"v"))
    assert isinstance(answer, SetResult)
    assert answer.replicas == 1
    assert alone.calls == []


async def test_nothing_is_asked_of_an_empty_ring() -> None:
    empty = Cluster()
    empty.add("n1").set_view(ClusterView(Ring(())))
    assert isinstance(await empty.one("n1", Get("a")), NotReady)
    assert await empty.execute("n1") == []
