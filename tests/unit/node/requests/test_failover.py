"""Routing when nodes fail: who is asked instead, who stands in, and what is never repeated."""

import asyncio
from functools import partial
from unittest.mock import DEFAULT, patch

import pytest

from cacheservice.errors import DeadlineExceeded, NoOwnerReachable, NotReady, OutcomeUnknown, TooFewReplicas
from cacheservice.node.cluster.messages import Lifeline
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import (
    Delete,
    DeleteOutcome,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    Set,
    SetResult,
)
from cacheservice.node.shard import writing
from cacheservice.node.tasks import resolve
from cacheservice.ring import Ring, RingMember
from tests.unit.node.nodes import RING, TIMEOUT_MS, Cluster, key_owned_by, outsider

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_a_replica_answers_when_the_owner_is_down(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.one("n1", Set(key, b"v"))
    cluster.crash("n2")
    for via in ("n1", "n3"):
        answer = await cluster.one(via, Get(key))
        assert isinstance(answer, GetResult)
        assert (answer.value, answer.served_by) == (b"v", "n3")
    written = await cluster.one("n1", Set(key, b"w"))
    assert isinstance(written, SetResult)
    assert written.stored
    assert cluster.reported[0] == "n2"
    assert cluster.nodes["n1"].stats.failovers > 0


async def test_an_excluded_node_gets_no_requests_until_it_has_caught_up(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    await cluster.write("n1", key, b"old")
    await cluster.exclude("n2")
    cluster.requests.clear()
    await cluster.write("n1", key, b"new")
    assert "n2" not in {each.target for each in cluster.requests}
    await cluster.heal()
    found = await cluster.read("n1", key)
    assert (found.value, found.served_by, cluster.holders(key)) == (b"new", "n2", {"n2", "n3"})


async def test_versions_grow_across_a_failover_to_a_slower_clock(cluster: Cluster) -> None:
    key, cluster.clocks["n3"].skew_ms = key_owned_by("n2", "n3"), 30_000
    await cluster.exclude("n2")
    earlier = await cluster.write("n3", key, b"earlier")
    await cluster.heal()
    assert (await cluster.write("n2", key, b"later")).version > earlier.version
    assert (await cluster.read("n3", key, nearest=True)).value == b"later"


async def test_a_stand_in_gets_its_copy_even_if_the_caller_is_cancelled(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    owner = cluster.nodes["n2"]
    _, change = writing.apply(owner.shard, Set(key, b"v"))
    assert change is not None
    cluster.crash("n3")
    commit = owner.primary.commit(owner.router.new_budget(TIMEOUT_MS, 0), [change])
    assert isinstance(commit, Deferred)
    copying = commit.future
    copying.cancel()
    await cluster.until(lambda: len(cluster.holders(key)) == 2)
    assert "n3" not in cluster.holders(key)


async def test_a_key_whose_holders_have_ended_is_a_miss_at_once(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    cluster.crash("n2")
    cluster.crash("n3")
    assert await cluster.values("n1", [key]) == [None]


async def test_a_read_fails_and_names_the_owners_if_none_is_reachable(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    cluster.cut_off.update(("n2", "n3"))
    await asyncio.sleep(2)
    answer = await cluster.one("n1", Get(key))
    assert isinstance(answer, NoOwnerReachable)
    assert "no node that holds it could be reached (n2, n3); retry" in answer.message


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
    assert answers[3].outcome is DeleteOutcome.CONFLICT  # The node gives a deletion a request id.


async def test_a_write_that_cannot_be_retried_waits_for_a_slow_primary() -> None:
    cluster = await Cluster(replication_timeout_ms=5_000).start()
    key, node = key_owned_by("n2", "n3"), cluster.nodes["n3"]
    cluster.response_ms = 300
    [first] = await node.forwarder.execute([Increment(key)], timeout_ms=500)
    [second] = await resolve(node.coordinator.execute([Increment(key)], 500))
    assert [each.value for each in (first, second) if isinstance(each, IncrementResult)] == [1, 2]


async def test_an_owner_that_is_down_has_done_nothing_so_all_is_tried_elsewhere(
    cluster: Cluster,
) -> None:
    key = key_owned_by("n2", "n3")
    cluster.crash("n2")
    answer = await cluster.one(outsider(key), Increment(key))
    assert not isinstance(answer, Exception)


async def test_the_next_node_stands_in_for_a_replica_that_is_down(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    temporary_replica = RING.owners(key, 3)[2]
    cluster.crash("n3")
    for attempt in (b"not known to be down", b"avoided"):
        answer = await cluster.one("n2", Set(key, attempt, min_replicas=2))
        assert isinstance(answer, SetResult)
        assert answer.replicas == 2
        assert cluster.holders(key) == {"n2", temporary_replica}
    assert len(cluster.nodes["n2"].replicator.hints) == 1


async def test_on_two_hosts_a_neighbour_of_the_replica_stands_in_and_never_one_of_the_owner() -> None:
    ring = Ring(
        RingMember(f"{host}-w{worker}", failure_domain=host) for host in ("a", "b") for worker in range(2)
    )
    cluster = await Cluster(ring).start()
    owner, replica = ring.owners("k", 2)
    host, _, worker = replica.partition("-w")
    neighbour = f"{host}-w{1 - int(worker)}"
    cluster.crash(replica)
    written = await cluster.one(owner, Set("k", b"v", min_replicas=2))
    assert isinstance(written, SetResult)
    assert cluster.holders("k") == {owner, neighbour}
    cluster.crash(neighbour)
    assert isinstance(await cluster.one(owner, Set("k", b"w", min_replicas=2)), TooFewReplicas)
    assert cluster.holders("k") == {owner}


async def test_a_replica_that_is_down_does_not_fail_the_write_unless_asked_to(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    for name in ("n1", "n3", "n4"):
        cluster.crash(name)
    answer = await cluster.one("n2", Set(key, b"v"))
    assert isinstance(answer, SetResult)
    assert answer.replicas == 1
    assert cluster.nodes["n2"].replicator.failures == 3  # Twice without a majority, and once as a hint.
    refused = await cluster.one("n2", Set(key, b"w", min_replicas=2))
    assert isinstance(refused, TooFewReplicas)
    assert refused.metadata == {"replicas": "1", "min_replicas": "2"}


@pytest.mark.parametrize(("dead", "survivor"), [("n1", "n2"), ("n2", "n1")])
async def test_either_of_two_nodes_survives_the_other(dead: str, survivor: str) -> None:
    cluster, keys = await Cluster().start("n1", "n2"), [key_owned_by("n1"), key_owned_by("n2")]
    await cluster.execute(dead, *map(Increment, keys))
    cluster.crash(dead)
    await cluster.execute(survivor, *map(Increment, keys))
    cluster.add(dead)
    await cluster.settle()
    cluster.crash(survivor)
    assert await cluster.values(dead, keys) == [b"2", b"2"]


@pytest.mark.parametrize("late", ["lifeline", "port", "lifeline and port"])
@pytest.mark.parametrize("dead", [["n2"], ["n2", "n3"]], ids=["one of two", "two of three"])
async def test_the_signs_of_a_crash_may_come_in_any_order(dead: list[str], late: str) -> None:
    cluster, key = await Cluster().start("n1", *dead), key_owned_by("n1")
    await cluster.one("n1", Increment(key))
    cluster.cut_off.update(dead)  # The connections break, and `crash` only closes the port.
    for name in dead:
        ended = Lifeline(name, cluster.nodes[name].agreement.disk, has_gone_on=False, has_ended=True)
        signs = {
            "lifeline": partial(cluster.nodes["n1"].agreement.record_lifeline, ended),
            "port": partial(cluster.crash, name),
        }
        for sign, show in signs.items():
            asyncio.get_running_loop().call_later(0.1 if name == "n2" and sign in late else 0, show)
    for count in (2, 3):
        increment = Increment(key)
        increment.request_id = count
        result = await cluster.one("n1", increment)
        assert isinstance(result, IncrementResult), result
        assert result.value == count


async def test_a_closed_port_alone_is_taken_for_a_firewall() -> None:
    cluster = await Cluster().start("n1", "n2")
    cluster.cut_off.add("n2")  # The end of its lifeline never arrives.
    cluster.crash("n2")
    await cluster.write("n1", "k", b"1")
    assert isinstance(await cluster.one("n1", Increment("k")), NotReady)


async def test_two_separated_nodes_refuse_increments_and_keep_the_later_write() -> None:
    cluster = await Cluster().start("n1", "n2")
    await cluster.execute("n1", Set("a", b"old"), Set("b", b"old"))
    await cluster.exclude("n2")
    for via, key in (("n1", "a"), ("n2", "a"), ("n2", "b"), ("n1", "b")):
        await asyncio.sleep(0.5)
        await cluster.write(via, key, via.encode())
        assert isinstance(await cluster.one(via, Increment("counter")), NotReady)
    await cluster.heal()
    assert await cluster.values("n1", "ab") == [b"n2", b"n1"]


async def test_an_attempt_that_expires_on_the_primary_is_repeated(cluster: Cluster) -> None:
    key, transport = key_owned_by("n1"), cluster.nodes["n2"].transport
    responses = [[DeadlineExceeded("the owner did not answer in time")], DEFAULT]
    with patch.object(transport, "forward", wraps=transport.forward, side_effect=responses):
        await cluster.write("n2", key, b"v")
    assert await cluster.values("n1", [key]) == [b"v"]
