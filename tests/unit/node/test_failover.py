"""Routing when nodes fail: who is asked instead, who stands in, and what is never repeated."""

from __future__ import annotations

import asyncio

from cacheservice.errors import NoOwnerReachable, OutcomeUnknown, TooFewReplicas
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.deferred import Deferred
from cacheservice.node.node import NodeConfig
from cacheservice.node.operations import (
    Change,
    Delete,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    Set,
    SetResult,
)
from cacheservice.node.routing import MAX_HOPS
from cacheservice.node.tasks import resolve
from cacheservice.ring import Ring, RingMember
from cacheservice.store import Entry, Packed, unpack
from tests.unit.node.cluster import (
    RING,
    TIMEOUT_MS,
    Cluster,
    cluster_fixture,  # noqa: F401
    key_owned_by,
    outsider,
)


async def test_when_the_owner_is_down_its_replica_answers(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.one("n1", Set(key, b"v"))
    cluster.down.add("n2")
    for via in ("n1", "n3"):
        answer = await cluster.one(via, Get(key))
        assert isinstance(answer, GetResult)
        assert (answer.value, answer.served_by) == (b"v", "n3")
    written = await cluster.one("n1", Set(key, b"w"))
    assert isinstance(written, SetResult)
    assert written.stored
    assert cluster.reported[0] == "n2"
    assert cluster.nodes["n1"].stats.failovers > 0


async def test_a_peer_that_gave_no_answer_is_asked_last_for_a_while(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    cluster.down.add("n2")
    await cluster.one("n1", Get(key))
    cluster.down.clear()
    cluster.calls.clear()
    await cluster.one("n1", Get(key))
    assert cluster.calls == [("n1", "n3", 1), ("n3", "n2", 1)]
    cluster.clock.advance(NodeConfig("n1").breaker_pause_ms)
    cluster.calls.clear()
    await cluster.one("n1", Get(key))
    assert cluster.calls == [("n1", "n2", 1)]


async def test_of_many_who_ask_one_at_a_time_tries_a_peer_that_gave_no_answer(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    cluster.down.add("n2")
    await cluster.one("n1", Get(key))
    for _ in range(3):
        cluster.clock.advance(NodeConfig("n1").breaker_pause_ms)
        cluster.calls.clear()
        for _ in range(10):
            await cluster.one("n1", Get(key))
        assert cluster.calls.count(("n1", "n2", 1)) == 1


async def test_a_replica_gets_what_it_missed_once_it_answers(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    gone = next(k for k in map(str, range(1, 10_000)) if RING.owners(k, 2) == ("n2", "n3") and k != key)
    await cluster.execute("n2", Set(key, b"old"), Set(gone, b"old"))
    cluster.down.add("n3")
    await cluster.execute("n2", Set(key, b"new"), Delete(gone), Set(key, b"newest"))
    node = cluster.nodes["n2"]
    assert len(node.replicator.hints) == 2
    await node.repair.replay_hints()
    assert len(node.replicator.hints) == 2
    cluster.down.clear()
    cluster.clock.advance(NodeConfig("n2").breaker_pause_ms)
    await node.repair.replay_hints()
    assert len(node.replicator.hints) == 0
    held = cluster.nodes["n3"].shard.store
    entry = held.peek(key, cluster.clock.now_ms())
    assert entry is not None
    assert unpack(Packed(entry)).value == b"newest"
    assert held.peek(gone, cluster.clock.now_ms()) is None


async def test_an_owner_gets_what_was_written_while_it_did_not_respond(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.one("n1", Set(key, b"old"))
    cluster.down.add("n2")
    await cluster.one("n1", Set(key, b"new"))
    cluster.down.clear()
    for node in cluster.nodes.values():
        cluster.clock.advance(NodeConfig("n1").breaker_pause_ms)
        await node.repair.replay_hints()
    answer = await cluster.one("n2", Get(key))
    assert isinstance(answer, GetResult)
    assert (answer.value, answer.served_by) == (b"new", "n2")


async def test_a_write_of_an_owner_that_missed_one_outdoes_it_all_the_same(cluster: Cluster) -> None:
    """The replica's clock is ahead, and it took a write; the owner's next is later, with a lower reading."""
    key = key_owned_by("n2", "n3")
    ahead = (cluster.clock.wall_ms() + 30_000) << 16
    cluster.nodes["n3"].shard.merge(Change.of(key, Entry(b"missed", ahead, 0)))
    answer = await cluster.one("n2", Set(key, b"later"))
    assert isinstance(answer, SetResult)
    assert answer.version > ahead
    assert answer.replicas == 2
    for name in ("n2", "n3"):
        entry = cluster.nodes[name].shard.store.peek(key, cluster.clock.now_ms())
        assert entry is not None
        assert (unpack(Packed(entry)).value, unpack(Packed(entry)).version) == (b"later", answer.version)


async def test_when_the_caller_goes_another_node_still_stands_in_for_a_replica(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    owner = cluster.nodes["n2"]
    _, change = owner.shard.apply(Set(key, b"v"))
    assert change is not None
    cluster.down.add("n3")
    commit = owner.primary.commit(owner.router.new_budget(TIMEOUT_MS, 0), [change])
    assert isinstance(commit, Deferred)
    copying = commit.future
    copying.cancel()
    async with asyncio.timeout(10):
        while len(cluster.holders(key)) < 2:
            await asyncio.sleep(0)
    assert "n3" not in cluster.holders(key)


async def test_a_suspect_is_asked_last(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    for node in cluster.nodes.values():
        node.set_view(ClusterView(RING, frozenset({"n2"})))
    answer = await cluster.one("n1", Get(key))
    assert isinstance(answer, GetResult)
    assert answer.served_by == "n3"
    cluster.down.add("n3")
    answer = await cluster.one("n1", Get(key))
    assert isinstance(answer, GetResult)
    assert answer.served_by == "n2"


async def test_when_nobody_who_may_answer_can_be_reached(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    cluster.down |= {"n2", "n3"}
    answer = await cluster.one("n1", Get(key))
    assert isinstance(answer, NoOwnerReachable)
    assert "n2, n3" in answer.message


async def test_a_silent_owner_may_have_done_it_so_only_what_may_repeat_is_repeated(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    cluster.mute.add("n2")
    answers = await cluster.execute(
        outsider(key),
        Increment(key),
        Set(key, b"5"),
        Set(key, b"6", if_absent=True),
        Delete(key, if_version=1),
    )
    assert isinstance(answers[0], OutcomeUnknown)
    assert isinstance(answers[1], SetResult)
    assert isinstance(answers[2], OutcomeUnknown)
    assert isinstance(answers[3], OutcomeUnknown)


async def test_a_slow_owner_is_waited_for_where_no_other_may_be_asked(cluster: Cluster) -> None:
    key, node = key_owned_by("n2", "n3"), cluster.nodes["n3"]
    cluster.forward_ms = 800
    [first] = await node.forwarder.execute([Increment(key)], timeout_ms=1_000)
    [second] = await resolve(node.coordinator.execute([Increment(key)], 1_000))
    assert isinstance(first, IncrementResult)
    assert isinstance(second, IncrementResult)
    assert (first.value, second.value) == (1, 2)
    [read] = await node.forwarder.execute([Get(key)], timeout_ms=1_000)
    assert isinstance(read, GetResult)
    assert read.served_by == "n3"


async def test_an_owner_that_is_down_has_done_nothing_so_all_is_tried_elsewhere(
    cluster: Cluster,
) -> None:
    key = key_owned_by("n2", "n3")
    cluster.down.add("n2")
    answer = await cluster.one(outsider(key), Increment(key))
    assert not isinstance(answer, Exception)


async def test_the_next_node_stands_in_for_a_replica_that_is_down(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    stand_in = RING.owners(key, 3)[2]
    cluster.down.add("n3")
    for attempt in (b"not known to be down", b"avoided"):
        answer = await cluster.one("n2", Set(key, attempt, min_replicas=2))
        assert isinstance(answer, SetResult)
        assert answer.replicas == 2
        assert cluster.holders(key) == {"n2", stand_in}
    assert len(cluster.nodes["n2"].replicator.hints) == 1


async def test_who_owned_a_key_before_stands_in_for_nobody() -> None:
    """It has been asked as who it is, and counts once."""
    names = tuple(f"n{number}" for number in range(1, 7))
    ring, before = (Ring(map(RingMember, some), replication_factor=3) for some in (names, names[:-1]))
    view = ClusterView(
        ring, before=before, membership_generations=dict.fromkeys(names, 1), absences=dict.fromkeys(names, 0)
    )
    for key in map(str, range(100)):
        owner, *others = ring.owners(key, 3)
        if "n6" not in others:
            continue
        cluster = Cluster(*names, ring=ring)
        for name in names:
            cluster.nodes[name].set_view(view)
        cluster.down = set(others)
        answer = await cluster.one(owner, Set(key, b"v"))
        assert isinstance(answer, SetResult)
        assert answer.replicas == len(cluster.holders(key)) == 3


async def test_on_two_hosts_a_neighbour_of_the_replica_stands_in_and_never_one_of_the_owner() -> None:
    ring = Ring(
        RingMember(f"{host}-w{worker}", failure_domain=host) for host in ("a", "b") for worker in range(2)
    )
    cluster = Cluster(*(member.node_id for member in ring.members), ring=ring)
    owner, replica = ring.owners("k", 2)
    host, _, worker = replica.partition("-w")
    neighbour = f"{host}-w{1 - int(worker)}"
    cluster.down.add(replica)
    written = await cluster.one(owner, Set("k", b"v", min_replicas=2))
    assert isinstance(written, SetResult)
    assert cluster.holders("k") == {owner, neighbour}
    cluster.down.add(neighbour)
    assert isinstance(await cluster.one(owner, Set("k", b"w", min_replicas=2)), TooFewReplicas)
    assert cluster.holders("k") == {owner, neighbour}


async def test_a_replica_that_is_down_does_not_fail_the_write_unless_asked_to(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    cluster.down |= {"n1", "n3", "n4"}
    answer = await cluster.one("n2", Set(key, b"v"))
    assert isinstance(answer, SetResult)
    assert answer.replicas == 1
    assert cluster.nodes["n2"].replicator.failures == 1
    refused = await cluster.one("n2", Set(key, b"w", min_replicas=2))
    assert isinstance(refused, TooFewReplicas)
    assert refused.metadata == {"replicas": "1", "min_replicas": "2"}


async def test_nobody_tries_again_what_the_sender_could_not_reach(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.nodes["n3"].forwarder.execute(
        [Set(key, b"v")], timeout_ms=TIMEOUT_MS, hops_left=MAX_HOPS - 1, unreachable=frozenset({"n2"})
    )
    stand_in = RING.owners(key, 3)[2]
    assert cluster.calls == [("n3", stand_in, 1)]
    assert cluster.holders(key) == {"n3", stand_in}
