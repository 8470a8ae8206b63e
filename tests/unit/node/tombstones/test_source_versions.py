"""Writes that derive from an entry while it is being invalidated."""

import asyncio
from contextlib import suppress
from contextvars import copy_context
from typing import Any

import pytest

from cacheservice.errors import NoOwnerReachable, NotReady
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.memory.budgets import Accounts
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, Increment, IncrementResult, Operation, Set, Touch
from cacheservice.node.replication.reconciliation import Reconciliation
from cacheservice.node.shard import writing
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.node.tombstones.tombstones import (
    RANGE_TOMBSTONE_BYTES,
    RANGE_TOMBSTONE_MS,
    Applied,
    RangeKind,
    RangeTombstone,
)
from cacheservice.server.codecs import collections as codec
from cacheservice.store import is_plain
from cacheservice.store.account import MIN_HELD_BYTES
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.workload import transaction
from tests.unit.node.nodes import RING, TIMEOUT_MS, Cluster
from tests.unit.store.sweeping import invalidate_prefix

pytestmark = pytest.mark.usefixtures("virtual_time")

FILLER = RangeTombstone(RangeKind.TAG, "o" * (4_096 - RANGE_TOMBSTONE_BYTES), 0)
ALL_THAT_FIT = [FILLER] * (MIN_HELD_BYTES * 3 // 4 // 4_096)
KEY, OTHER = "a:{k}", "a:{k}2"
WINNER, LOSER = RING.owners(KEY, 2)
LOSERS = RING.owners(KEY, 3)[1:]
VALUE = Set(KEY, b"1000000", tags=("t",))
LIST = codec.decode(
    pb.ListPushRequest(key=KEY, elements=[b"1000000"], options=pb.CollectionOptions(tags=["t"]))
)
EDITS: dict[str, tuple[Operation, Operation]] = {
    "touch": (VALUE, Touch(KEY, 60_000)),
    "increment": (VALUE, Increment(KEY)),
    "condition": (VALUE, Set(KEY, b"1000001", tags=("t",), if_present=True)),
    "push": (LIST, codec.decode(pb.ListPushRequest(key=KEY, elements=[b"x"]))),
    "RPUSH": (LIST, transaction(f"RPUSH {KEY} x")),
    "EXPIRE": (VALUE, transaction(f"EXPIRE {KEY} 60")),
    "APPEND": (VALUE, transaction(f"APPEND {KEY} x")),
    "COPY": (VALUE, transaction(f"COPY {KEY} {OTHER} REPLACE")),
    "RENAME": (VALUE, transaction(f"RENAME {KEY} {OTHER}", f"RENAME {OTHER} {KEY}")),
}


def stored(cluster: Cluster, key: str) -> list[bytes]:
    found = [node.shard.store.peek(key, node.now_ms()) for node in cluster.nodes.values()]
    return list(filter(None, found))


async def race(cluster: Cluster, kind: RangeKind, edit: Operation) -> list[object]:
    """Starts the edit in every turn of the event loop until an invalidation has returned."""
    call = asyncio.create_task(cluster.nodes["n1"].invalidations.invalidate(kind, ["t", "a:"], TIMEOUT_MS))
    edits = []
    while not call.done():
        edits.append(asyncio.create_task(cluster.one("n1", edit)))
        await asyncio.sleep(0)
    await call
    return list(await asyncio.gather(*edits))


@pytest.fixture
async def cluster(cluster: Cluster) -> Cluster:
    """A cluster whose members are no longer new."""
    await asyncio.sleep(6)
    return cluster


@pytest.mark.parametrize("kind", [RangeKind.TAG, RangeKind.PREFIX])
async def test_no_edit_saves_the_old_contents(cluster: Cluster, kind: RangeKind) -> None:
    survivors = []
    for name, (first, edit) in EDITS.items():
        await cluster.execute("n1", transaction(f"DEL {KEY} {OTHER}"), first)
        await race(cluster, kind, edit)
        if any(b"10000" in each for each in stored(cluster, KEY) + stored(cluster, OTHER)):
            survivors.append(name)
        assert len({cluster.nodes[each].shard.version(KEY) for each in cluster.holders(KEY)}) <= 1
        assert len(cluster.holders(KEY)) in (0, 2)
    assert not survivors


async def test_a_counter_begins_anew_exactly_once(cluster: Cluster) -> None:
    await cluster.one("n1", VALUE)
    results = await race(cluster, RangeKind.PREFIX, Increment(KEY))
    totals = sorted(each.value for each in results if isinstance(each, IncrementResult))
    new = sum(total < 1_000_000 for total in totals)
    assert totals == [*range(1, new + 1), *range(1_000_001, 1_000_001 + len(results) - new)]
    assert await cluster.values("n1", [KEY]) == [b"%d" % new]


async def test_an_old_value_may_move_under_the_prefix_afterwards(cluster: Cluster) -> None:
    await cluster.write("n1", "b:{k}", b"v")
    await cluster.nodes["n1"].invalidations.invalidate(RangeKind.PREFIX, "a:", TIMEOUT_MS)
    await cluster.one("n1", transaction(f"RENAME b:{{k}} {KEY}"))
    for node in cluster.nodes.values():
        [tombstone] = node.shard.range_tombstones
        assert not any(invalidate_prefix(node.shard.store, ["a:"], tombstone.version))
    assert len(cluster.holders(KEY)) == 2


async def test_a_range_tombstone_holds_before_its_sweep_arrives(cluster: Cluster) -> None:
    shard = cluster.nodes["n1"].shard
    writing.apply(shard, VALUE)
    tombstone = RangeTombstone(RangeKind.TAG, "t", shard.next_version())
    sweep = asyncio.create_task(cluster.nodes["n1"].invalidations.apply([tombstone]))
    await asyncio.sleep(0)
    assert shard.store.peek(KEY, -1)
    writing.apply(shard, Touch(KEY, RANGE_TOMBSTONE_MS))
    await sweep
    assert not shard.holds(KEY)


@pytest.mark.slow
async def test_a_repeated_range_tombstone_removes_what_the_winning_side_keeps_touching(
    cluster: Cluster,
) -> None:
    await cluster.split("n3", "n4")
    await cluster.one("n1", VALUE)
    await cluster.nodes["n3"].invalidations.invalidate(RangeKind.TAG, "t", TIMEOUT_MS)
    healing = asyncio.create_task(cluster.heal())
    while not healing.done():
        await cluster.one("n1", Touch(KEY, RANGE_TOMBSTONE_MS))
        await asyncio.sleep(0.005)
    await healing
    assert not cluster.holders(KEY)


async def test_entries_that_no_invalidation_can_cover_stay_plain(cluster: Cluster) -> None:
    invalidations = cluster.nodes["n1"].invalidations
    await invalidations.invalidate(RangeKind.PREFIX, "b:", 100)
    await asyncio.sleep(0.2)
    await invalidations.invalidate(RangeKind.TAG, "t", TIMEOUT_MS)
    await cluster.execute("n1", Increment(KEY), Increment(KEY))
    assert list(map(is_plain, stored(cluster, KEY))) == [True, True]


async def split(cluster: Cluster) -> None:
    """Lets WINNER win even if the other side begins a term of its own at the heal."""
    await cluster.split(*LOSERS)
    for _ in range(3):
        cluster.nodes[WINNER].agreement.end_term(cluster.nodes[WINNER].ownership.term, WINNER)
        await asyncio.sleep(0.1)


def has_old_contents(cluster: Cluster) -> bool:
    return any(b"10000" in each for each in stored(cluster, KEY))


@pytest.mark.slow
@pytest.mark.parametrize(("editor", "remover"), [(WINNER, LOSER), (LOSER, WINNER)], ids=["winner", "loser"])
@pytest.mark.parametrize("removal", ["tag", "prefix", "delete", "replace", "swap"])
@pytest.mark.parametrize("name", ["touch", "increment", "push"])
async def test_no_edit_saves_what_the_other_side_has_removed(
    cluster: Cluster, editor: str, remover: str, removal: str, name: str
) -> None:
    first, edit = EDITS[name]
    await cluster.one("n1", first)
    await split(cluster)
    assert cluster.holders(KEY) == cluster.nodes.keys()
    if removal in ("tag", "prefix"):
        await cluster.nodes[remover].invalidations.invalidate(RangeKind[removal.upper()], ["t", "a:"], 100)
    if removal not in ("tag", "prefix") or remover == WINNER:  # A key that the winner lacks stays missing.
        await cluster.one(
            remover, Delete(KEY) if removal == "delete" else Set(KEY, b"7", if_present=removal == "swap")
        )
    await asyncio.sleep(0.2)
    assert not isinstance(await cluster.one(editor, edit), Exception)
    await cluster.heal()
    assert has_old_contents(cluster) == (removal == "swap" and remover == LOSER)  # That is an edit too.


@pytest.mark.slow
@pytest.mark.parametrize("editor", [WINNER, LOSER])
async def test_a_counter_that_only_one_side_changes_is_exact(cluster: Cluster, editor: str) -> None:
    await cluster.one("n1", VALUE)
    await split(cluster)
    await cluster.execute(editor, Increment(KEY), Increment(KEY))
    await cluster.heal()
    assert await cluster.values("n1", [KEY]) == [b"1000002"]


@pytest.mark.slow
@pytest.mark.parametrize("starts_anew", [False, True])
async def test_edits_between_the_heal_and_the_offers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, starts_anew: bool
) -> None:
    await cluster.one("n1", VALUE)
    await split(cluster)
    await cluster.one(LOSER, Delete(KEY))
    with monkeypatch.context() as patch:
        patch.setattr(Reconciliation, "deliver", lambda *_, **__: asyncio.sleep(0))
        healing = asyncio.create_task(cluster.heal())
        await asyncio.sleep(7)
        assert cluster.nodes[LOSER].reconciliation.is_pending
        await cluster.execute(WINNER, *[Delete(KEY)] * starts_anew, Increment(KEY), Increment(KEY))
        assert not cluster.nodes[LOSER].shard.holds(KEY) or starts_anew
    await healing
    assert await cluster.values("n1", [KEY]) == [b"2" if starts_anew else None]


@pytest.mark.parametrize("meanwhile", ["nothing", "invalidations", "join", "overflow"])
async def test_a_failed_invalidation_spares_a_later_edit(
    monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(is_strict=True))).start()
    await asyncio.sleep(0 if meanwhile == "join" else 6)
    failing, other = cluster.nodes[LOSER].invalidations, cluster.nodes[WINNER].invalidations
    if meanwhile == "invalidations":
        await other.invalidate(RangeKind.TAG, "t", 60_000)
    await cluster.one("n1", VALUE)
    if meanwhile == "invalidations":
        await other.invalidate(RangeKind.PREFIX, "b:", 60_000)
    announce = failing._transport.next_version

    async def announce_slowly(node_id: str, **options: Any) -> int:
        await asyncio.sleep(0.2)
        return await announce(node_id, **options)

    with monkeypatch.context() as patch:
        patch.setattr(failing._transport, "next_version", announce_slowly)
        patch.setattr(failing.sender, "_request", lambda *_: asyncio.sleep(0))
        with pytest.raises(NotReady):
            await failing.invalidate(RangeKind.TAG, "t", 1_000)
        if meanwhile == "overflow":
            with suppress(NotReady):
                other.next_version(0, 100, [*ALL_THAT_FIT, FILLER])
        await cluster.one("n1", Increment(KEY))
    await cluster.until(lambda: not failing.sender._backlog)
    assert len(cluster.holders(KEY)) == 3
    assert await cluster.values("n1", [KEY]) == [b"1000001"]


async def test_a_range_tombstone_that_outlasts_its_announcement_is_not_acknowledged(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    invalidations = cluster.nodes["n1"].invalidations
    monkeypatch.setattr(invalidations.sender, "_request", lambda *_: asyncio.sleep(0.95, 0))
    with pytest.raises(NotReady):
        await invalidations.invalidate(RangeKind.TAG, "t", 1_000)


async def test_a_primary_that_has_missed_the_announcement_saves_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(is_strict=True))).start(
        *RING.owners(KEY, 4)[1:]
    )
    await cluster.one(LOSER, VALUE)
    invalidations = cluster.nodes[LOSER].invalidations
    read = invalidations._transport.next_version

    async def let_it_join(node_id: str, **options: Any) -> int:
        if options["above"] and WINNER not in cluster.nodes:
            cluster.add(WINNER)
            await cluster.settle()
            await cluster.one(WINNER, Increment(KEY))
        return await read(node_id, **options)

    monkeypatch.setattr(invalidations._transport, "next_version", let_it_join)
    await invalidations.invalidate(RangeKind.TAG, "t", 30_000)
    assert not has_old_contents(cluster)


async def test_a_node_without_room_for_the_announcement_fails_the_invalidation(cluster: Cluster) -> None:
    await cluster.one("n1", VALUE)
    full, other = cluster.nodes[WINNER].invalidations, cluster.nodes[LOSER].invalidations
    full.next_version(0, 500, ALL_THAT_FIT)
    for each in full, other:
        with pytest.raises(NotReady):
            await each.invalidate(RangeKind.TAG, "t", 100)
    assert len(cluster.holders(KEY)) == 2
    await asyncio.sleep(2)
    assert (await other.invalidate(RangeKind.TAG, "t", 100)).removed == 1


async def test_invalidations_beyond_the_limit_wait_for_half_of_their_timeout(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    invalidations = cluster.nodes["n1"].invalidations
    monkeypatch.setattr("cacheservice.node.invalidation.coordination.MAX_COORDINATED", 2)
    monkeypatch.setattr(invalidations.sender, "_request", lambda *_: asyncio.sleep(0.2, Applied({})))
    calls = (invalidations.invalidate(RangeKind.TAG, f"t{each}", 1_000) for each in range(8))
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [isinstance(each, NotReady) for each in results] == [False] * 6 + [True] * 2
    await invalidations.invalidate(RangeKind.TAG, ["more", "than", "the", "limit"], 1_000)


async def test_an_invalidation_without_a_quorum_announces_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.nodes["n1"]
    monkeypatch.setattr(Configuration, "has_quorum", lambda *_: False)
    with pytest.raises(NoOwnerReachable):
        await node.invalidations.invalidate(RangeKind.TAG, "t", 1_000)
    assert not node.shard.source_versions.announcements.cover(KEY, ("t",), 1, node.now_ms())


async def test_an_application_cannot_keep_the_operator_from_a_flush(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.nodes["n1"]
    node.shard.budgets.accounts = Accounts({"": "blog"}, ["blog"])
    monkeypatch.setattr("cacheservice.node.invalidation.coordination.MAX_COORDINATED", 2)
    monkeypatch.setattr(node.invalidations.sender, "_request", lambda *_: asyncio.sleep(0.2, Applied({})))

    async def flood() -> None:
        CALLER.set("blog")
        calls = [node.invalidations.invalidate(RangeKind.TAG, f"t{each}", 5_000) for each in range(20)]
        await asyncio.gather(*calls)

    def announce() -> None:
        CALLER.set("blog")
        for size in (3_000, 0):
            with suppress(NotReady):
                while True:
                    node.invalidations.next_version(0, 500, [FILLER._replace(pattern="o" * size)])

    flooding = asyncio.create_task(flood())
    await asyncio.sleep(0.01)
    await node.invalidations.invalidate(RangeKind.PREFIX, "", 1_000)
    await flooding
    copy_context().run(announce)
    await node.invalidations.invalidate(RangeKind.PREFIX, "", 1_000)
