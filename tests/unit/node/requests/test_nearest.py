"""Reads that a replica nearby may answer."""

import asyncio

import pytest

from cacheservice.errors import NotReady
from cacheservice.node.batches.columns import Reads
from cacheservice.node.cluster.timeouts import READ_LEASE_MS
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import Get, GetOutcome, GetResult, Result, Set
from cacheservice.node.shard import writing
from cacheservice.node.tasks import resolve
from cacheservice.ring import Ring, RingMember
from tests.unit.node.nodes import RING as WITHOUT_ZONES
from tests.unit.node.nodes import TIMEOUT_MS, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")

ZONES = {"n1": "a", "n2": "b", "n3": "a", "n4": "b"}
RING = Ring([RingMember(name, zone) for name, zone in ZONES.items()])


def keys_of(*owners: str, ring: Ring = RING) -> list[str]:
    return [key for key in map(str, range(1_000)) if ring.owners(key, 2) == owners]


KEY = keys_of("n1", "n2")[0]
"""n1, its primary, is in zone a; n2, its replica, and n4 are in zone b."""


@pytest.fixture
async def cluster() -> Cluster:
    made = await Cluster(ring=RING).start()
    await made.one("n1", Set(KEY, b"v", ttl_ms=60_000))
    await asyncio.sleep(0.3)
    made.requests.clear()
    return made


def evict(cluster: Cluster, name: str, key: str) -> None:
    cluster.nodes[name].shard.store.delete(key)


def result(answer: Result) -> GetResult:
    assert isinstance(answer, GetResult)
    return answer


async def test_a_replica_answers_without_asking_anybody(cluster: Cluster) -> None:
    found = result(await cluster.one("n2", Get(KEY, nearest=True)))
    assert found == GetResult(
        GetOutcome.HIT, b"v", found.version, 59_700, 300, "n2", hops=0, from_replica=True
    )
    assert cluster.calls == []


async def test_without_the_preference_the_primary_is_asked(cluster: Cluster) -> None:
    found = result(await cluster.one("n2", Get(KEY)))
    assert (found.served_by, found.hops, found.from_replica) == ("n1", 1, False)
    assert cluster.calls == [("n2", "n1", 1)]


async def test_a_node_that_is_no_owner_asks_the_one_in_its_zone(cluster: Cluster) -> None:
    for via, owner in (("n4", "n2"), ("n3", "n1")):
        cluster.requests.clear()
        found = result(await cluster.one(via, Get(KEY, nearest=True)))
        assert (found.value, found.served_by, found.hops) == (b"v", owner, 1)
        assert found.from_replica == (owner == "n2")
        assert cluster.calls == [(via, owner, 1)]


async def test_without_zones_a_node_that_is_no_owner_asks_the_first_one() -> None:
    cluster = await Cluster().start()
    key = keys_of("n1", "n2", ring=WITHOUT_ZONES)[0]
    await cluster.one("n1", Set(key, b"v"))
    cluster.requests.clear()
    assert result(await cluster.one("n2", Get(key, nearest=True))).served_by == "n2"
    assert result(await cluster.one("n4", Get(key, nearest=True))).served_by == "n1"
    assert cluster.calls == [("n4", "n1", 1)]


async def test_a_replica_that_lacks_the_entry_asks_the_primary(cluster: Cluster) -> None:
    evict(cluster, "n2", KEY)
    for via, hops in (("n2", 1), ("n4", 2)):
        found = result(await cluster.one(via, Get(KEY, nearest=True)))
        assert (found.value, found.served_by, found.hops, found.from_replica) == (b"v", "n1", hops, False)
    evict(cluster, "n1", KEY)
    missing = result(await cluster.one("n4", Get(KEY, nearest=True)))
    assert missing == GetResult(GetOutcome.MISS, served_by="n1", hops=2)


async def test_a_replica_that_is_behind_the_caller_asks_the_primary(cluster: Cluster) -> None:
    writing.apply(cluster.nodes["n1"].shard, Set(KEY, b"w"))
    known = result(await cluster.one("n1", Get(KEY))).version
    found = result(await cluster.one("n2", Get(KEY, nearest=True)))
    assert (found.value, found.served_by) == (b"v", "n2")
    found = result(await cluster.one("n2", Get(KEY, known_version=known, nearest=True)))
    assert (found.value, found.version, found.served_by) == (b"", known, "n1")


async def test_an_excluded_replica_serves_nothing_until_it_has_caught_up(cluster: Cluster) -> None:
    await cluster.exclude("n2")
    await cluster.write("n1", KEY, b"w")
    await asyncio.sleep(READ_LEASE_MS / 1_000)
    assert isinstance(await cluster.one("n2", Get(KEY, nearest=True)), NotReady)
    await cluster.heal()
    found = await cluster.read("n2", KEY, nearest=True)
    assert (found.value, found.served_by) == (b"w", "n2")


async def test_a_replica_in_bad_standing_is_passed_over(cluster: Cluster) -> None:
    cluster.cut_off.add("n2")
    assert result(await cluster.one("n4", Get(KEY, nearest=True))).served_by == "n1"
    assert cluster.calls == [("n4", "n2", 1), ("n4", "n1", 1)]
    await cluster.exclude("n2")
    cluster.requests.clear()
    assert result(await cluster.one("n4", Get(KEY, nearest=True))).served_by == "n1"
    assert cluster.calls == [("n4", "n1", 1)]


async def test_the_last_hop_is_not_spent_on_a_replica_that_could_not_pass_it_on(cluster: Cluster) -> None:
    [found] = await cluster.nodes["n4"].forwarder.execute(
        [Get(KEY, nearest=True)], timeout_ms=TIMEOUT_MS, hops_left=1
    )
    assert result(found).served_by == "n1"


@pytest.mark.parametrize("nearest", [False, True])
async def test_a_read_from_a_replica_says_so_when_the_primary_gave_no_answer(
    cluster: Cluster, nearest: bool
) -> None:
    cluster.cut_off.add("n1")
    for via in ("n2", "n4"):
        found = result(await cluster.one(via, Get(KEY, nearest=nearest)))
        assert (found.served_by, found.from_replica) == ("n2", True)
        missing = result(await cluster.one(via, Get(keys_of("n1", "n2")[1], nearest=nearest)))
        assert (missing.outcome, missing.from_replica) == (GetOutcome.MISS, True)
        reads = await resolve(cluster.nodes[via].coordinator.get_many([KEY], TIMEOUT_MS, nearest=nearest))
        assert reads.from_replica == [True]


async def read(cluster: Cluster, keys: list[str], *, values_only: bool = False) -> tuple[Reads, bool]:
    """What a batch at n2 gives, and whether it was there at once."""
    soon = cluster.nodes["n2"].coordinator.get_many(keys, TIMEOUT_MS, values_only=values_only, nearest=True)
    return await resolve(soon), not isinstance(soon, Deferred)


async def test_a_batch_that_the_replica_holds_is_read_at_once(cluster: Cluster) -> None:
    own = keys_of("n2", "n1")[0]
    reads, at_once = await read(cluster, [KEY, own])
    assert (at_once, cluster.calls) == (True, [])
    assert (reads.outcomes, reads.values) == ([GetOutcome.HIT, GetOutcome.MISS], [b"v", b""])
    assert reads.from_replica == [True, False]
    reads, _ = await read(cluster, [KEY, own], values_only=True)
    assert reads == Reads([GetOutcome.HIT, GetOutcome.MISS], [b"v", b""])


async def test_a_batch_forwards_only_the_keys_that_the_replica_lacks(cluster: Cluster) -> None:
    lacking = keys_of("n1", "n2")[1]
    await cluster.one("n1", Set(lacking, b"w"))
    evict(cluster, "n2", lacking)
    cluster.requests.clear()
    reads, at_once = await read(cluster, [lacking, KEY])
    assert (at_once, cluster.calls) == (False, [("n2", "n1", 1)])
    assert (reads.values, reads.from_replica) == ([b"w", b"v"], [False, True])
    reads, _ = await read(cluster, [lacking])
    assert reads.from_replica is None
