"""Small clusters in virtual time, whose links carry the real encoding with 80 ms of delay."""

import asyncio
from typing import Any

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.node.cluster.messages import Message, Recovered, Status, Step
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import Delete, Increment, RateLimit, Set, Transaction
from cacheservice.node.outbox_records import GAP, REMOVAL, WARMING, OutboxRecord
from cacheservice.node.regions import regions as wiring
from cacheservice.node.regions.messages import Action, Request
from cacheservice.node.regions.outbox.outbox import PENDING
from cacheservice.node.regions.regions import regions_of
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.node.transactions.keyspace import Keyspace
from tests.simulation.transport import DirectTransport
from tests.simulation.workload import transaction
from tests.unit.node.regions.world import INVALIDATE, World

pytestmark = pytest.mark.usefixtures("virtual_time")

KEYS = [f"c:{number}" for number in range(20)]


async def test_each_mode_lets_its_own_changes_travel() -> None:
    world = await World().start()
    for key in ("i:written", "i:loaded", "i:missed", "c:loaded"):
        await world.load("us", key, b"us")
    await world.load("eu", "i:loaded", b"eu")
    await world.do("eu", *(Set(key, b"eu", 60_000) for key in ("c:written", "i:written", "local")))
    await world.do("eu", Set("i:missed", b"eu", if_present=True))
    await world.quiet()
    assert await world.values("c:written", "c:loaded") == [b"eu", b"us"] * 2
    assert await world.values("i:written", "i:missed", "local") == [b"eu", None, b"eu", None, None, None]
    assert await world.values("i:loaded") == [b"eu", b"us"]
    here, there = [(await each.read("n1", "c:written")).ttl_ms for each in world.clusters.values()]
    assert here - 200 < there <= here


async def test_a_malformed_collection_only_removes_the_older_entry() -> None:
    world = await World().start()
    await world.do("eu", Set("c:1", b"old"), transaction("RPUSH c:2 x"))
    await world.quiet()
    await world.do("eu", Set("c:1", bytes(20), collection=True))
    await world.quiet()
    assert [len(world.clusters["us"].holders(key)) for key in ("c:1", "c:2")] == [0, 2]


async def test_in_a_cut_removals_beat_writes_and_writes_beat_loads() -> None:
    world = await World().start()
    world.cut.add("eu-us")
    await world.do("eu", Delete("c:1"), Set("c:2", b"eu"), Set("c:3", b"eu"))
    await world.clusters["eu"].nodes["n2"].invalidations.invalidate(RangeKind.TAG, "t", 1_000)
    await asyncio.sleep(1)
    await world.do("us", Set("c:1", b"us"), Set("c:2", b"us"), Set("c:4", b"us", tags=("t",)))
    await world.load("us", "c:3", b"us")
    await world.quiet()
    assert await world.values("c:1", "c:2", "c:3", "c:4") == [None, b"us", b"eu", None] * 2


@pytest.mark.parametrize(("kind", "pattern"), [(RangeKind.TAG, "t"), (RangeKind.PREFIX, "c")])
async def test_an_invalidation_spares_local_keys_and_later_writes(kind: RangeKind, pattern: str) -> None:
    world = await World(("ap", "eu", "us")).start()
    await world.do("us", *(Set(key, b"old", tags=("t",)) for key in ("c:1", "c:2", "cart")))
    await world.quiet()
    await world.clusters["eu"].nodes["n2"].invalidations.invalidate(kind, ["x", pattern, "y"], 1_000)
    await world.do("eu", Delete("c:2"), Set("c:2", b"new", tags=("t",)))
    await world.quiet()
    assert await world.values("c:1", "c:2") == [None, b"new"] * 3
    assert await world.values("cart") == [None, None, b"old"]


async def test_a_flush_of_database_0_stops_crossing_values_and_spares_other_databases() -> None:
    world = await World().start()
    world.cut.add("eu-us")
    await world.do("us", *(Set(key, b"old") for key in (*KEYS, "i:1", "cart", "@db1:a")))
    await world.clusters["eu"].nodes["n2"].invalidations.invalidate(RangeKind.DATABASE_0, "", 1_000)
    for node in world.clusters["eu"].nodes.values():
        regions = regions_of(node)
        assert regions is not None
        outbox = regions.outbox
        assert outbox.cleared_at(outbox.peers[0], "c:1", ()) == PENDING
    await world.quiet()
    assert set(await world.values(*KEYS, "i:1")) == {None}
    assert await world.values("cart", "@db1:a") == [None, b"old", b"old", b"old"]


async def test_a_third_region_relays_a_write_as_a_removal_and_the_value_follows() -> None:
    world = await World(("ap", "eu", "us")).start()
    await world.do("us", Set("c:1", b"old"))
    await world.quiet()
    world.cut.add("eu-us")
    await world.do("eu", Set("c:1", b"new"))
    await asyncio.sleep(2)
    assert await world.values("c:1") == [b"new", b"new", None]
    await world.quiet()
    assert await world.values("c:1") == [b"new"] * 3


async def test_a_repeated_message_does_not_undo_a_deletion() -> None:
    world = await World().start()
    await world.do("eu", Set("c:1", b"old"))
    await world.quiet()
    late = world.requests[-1]
    assert late.entries
    await world.do("us", Delete("c:1"))
    for seconds in (0, 1, 12):
        await asyncio.sleep(seconds)
        await world.call("us", late, timeout_ms=1_000)
        assert await world.clusters["us"].values("n1", ["c:1"]) == [None]


async def test_a_key_that_always_has_a_write_in_flight_is_no_miss_elsewhere() -> None:
    world = await World().start()
    await world.do("eu", Set("c:hot", b"0"))
    await world.quiet()
    world.clusters["eu"].response_ms = 35
    seen = []
    async with asyncio.TaskGroup() as writes:
        for number in range(1, 40):
            writes.create_task(world.do("eu", Set("c:hot", b"%d" % number)))
            await asyncio.sleep(0.01)
            seen.append(int((await world.clusters["us"].read("n1", "c:hot")).value or -1))
    assert seen == sorted(seen)
    assert seen[-1] > 20


async def test_a_full_batch_names_all_keys_of_its_last_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(keyspace: Keyspace) -> list[bytes]:
        for key in keys:
            keyspace.set(key, b"v")
        return []

    monkeypatch.setattr(wiring, "BATCH_RECORDS", 2)
    world, keys = await World().start(), [f"c:{{t}}{number}" for number in range(3)]
    world.requests.clear()
    await world.do("eu", Transaction({}, dict.fromkeys(keys), run, None))
    await world.quiet()
    assert [record.name for record in world.requests[0].records] == keys
    assert await world.values(*keys) == [b"v"] * 6


async def test_records_outlive_all_nodes_that_held_them() -> None:
    world = await World().start()
    await world.do("eu", Set("c:tagged", b"old", tags=("t",)))
    await world.quiet()
    world.cut.add("eu-us")
    eu = world.clusters["eu"]
    await world.do("eu", *(Set(key, b"new") for key in KEYS))
    await eu.nodes["n1"].invalidations.invalidate(RangeKind.TAG, "t", 1_000)
    for old, new in (("n1", "n3"), ("n2", "n4")):
        eu.add(new)
        await eu.settle()
        eu.crash(old)
        eu.gossip()
        await eu.settle()
    assert not any(each.has_gap for each in world.statuses())
    await world.quiet()
    assert await world.values("c:tagged", *KEYS) == [None, *[b"new"] * len(KEYS)] * 2


async def test_after_an_overflow_only_the_differences_are_replaced() -> None:
    world = await World(queue_bytes=2_500).start()
    await world.do(
        "us", Set("c:same", b"old"), Set("c:gone", b"old"), Set("c:0", b"old"), Set("local", b"old")
    )
    await world.load("us", "i:1", b"old")
    await world.quiet()
    world.cut.add("eu-us")
    await world.do("eu", Delete("c:gone"), Delete("i:1"), *(Set(key, b"new") for key in KEYS))
    assert max(each.queued_bytes for each in world.statuses()) <= 2_500
    before = await world.clusters["us"].read("n1", "c:same")
    await world.quiet()
    assert await world.values("c:gone", "i:1", *KEYS) == [None, None, *[b"new"] * len(KEYS)] * 2
    assert (await world.clusters["us"].read("n1", "c:same")).version == before.version
    assert await world.values("local") == [None, b"old"]


async def test_an_emptied_region_warms_itself() -> None:
    world = await World().start()
    await world.do("eu", *(Set(key, b"v") for key in [*KEYS, "i:1", "local"]))
    await world.quiet()
    for name in ("n1", "n2"):
        world.clusters["us"].crash(name)
    await world.add("us")
    await world.quiet()
    assert await world.values(*KEYS) == [b"v"] * 2 * len(KEYS)
    assert await world.values("i:1", "local") == [b"v", b"v", None, None]


@pytest.mark.parametrize("restored", [0, 1_000], ids=["empty", "from a backup"])
async def test_a_region_warms_itself_although_its_first_term_is_never_committed(
    monkeypatch: pytest.MonkeyPatch, restored: int
) -> None:
    world = await World().start()
    await world.do("eu", *(Set(key, b"v") for key in KEYS))
    await world.quiet()
    for name in ("n1", "n2"):
        world.clusters["us"].crash(name)
    agree, lost = DirectTransport.agree, list[int]()

    async def lose_first_acceptance(self: Any, node_id: str, message: Message, **options: Any) -> Status:
        for node in world.clusters["us"].nodes.values():
            node.agreement.recovered = Recovered(restored)
        if message.step is Step.ACCEPT and not lost:
            lost.append(message.proposal.first_version)
            raise PeerUnreachable(node_id, "no response", maybe_executed=True)
        return await agree(self, node_id, message, **options)

    monkeypatch.setattr(DirectTransport, "agree", lose_first_acceptance)
    await world.add("us")
    await world.quiet()
    assert lost == [world.clusters["us"].nodes["n1"].ownership.configuration.history[0]]
    assert await world.values(*KEYS) == [b"v"] * 2 * len(KEYS)


async def test_a_node_that_joins_or_restarts_does_not_warm_its_region() -> None:
    world = await World().start()
    world.requests.clear()
    world.clusters["us"].crash("n1")
    await world.clusters["us"].start("n1", "n3")
    await world.quiet()
    assert not any(each.action is Action.PULL for each in world.requests)


async def test_warming_takes_no_round_trip_per_page() -> None:
    world = await World().start()
    pulls = [each for each in world.requests if each.action is Action.PULL and each.region == "us"]
    assert [each.cursor.part for each in pulls] == [0, 1, 2, 3]


@pytest.mark.parametrize("gone", [(), ("n1",)])
async def test_a_cluster_that_stops_sends_its_last_records(gone: tuple[str, ...]) -> None:
    world = await World().start()
    eu = world.clusters["eu"]
    keys = [key for key in KEYS if eu.nodes["n2"].ownership.is_primary(key)]
    await world.do("eu", *(Set(key, b"old") for key in keys))
    await world.quiet()
    world.cut.add("eu-us")
    await world.do("eu", *(Set(key, b"new") for key in keys))
    eu.gossip(leaving=("n1", "n2"))
    for name in gone:
        eu.crash(name)
    await asyncio.sleep(3)
    await world.quiet()
    assert set(await world.clusters["us"].values("n1", keys)) == {None}
    await eu.until(lambda: all(node.observer.is_empty for node in eu.nodes.values()))


async def test_the_receivers_mode_decides_if_the_modes_differ() -> None:
    world = World()
    await world.add("eu")
    await world.add("us", Namespaces(by_name={"c": INVALIDATE}))
    for key in ("c:1", "i:1"):
        await world.load("us", key, b"us")
        await world.do("eu", Set(key, b"eu"))
    await world.quiet()
    assert await world.values("c:1", "i:1") == [b"eu", b"eu", None, b"us"]
    assert sum(each.mismatched for each in world.statuses()) >= 2


async def test_counters_rate_limits_and_locks_need_a_local_namespace() -> None:
    world = World()
    await world.add("eu")
    for key in ("c:", "i:", "local"):
        lock = Set(f"{key}1", b"", 1_000, exact_ttl=True)
        results = await world.do("eu", lock, Increment(f"{key}2"), RateLimit(f"{key}3", 1, 1_000, 1))
        assert [isinstance(each, InvalidArgument) for each in results] == [key != "local"] * 3


@pytest.mark.parametrize(
    "sent",
    [
        Request(Action.DELIVER, "eu"),
        Request(Action.SHARE, "us"),
        Request(Action.DELIVER, "us", [OutboxRecord(WARMING, "us", 1, 1, ("us",))]),
        Request(Action.DELIVER, "us", [OutboxRecord(REMOVAL, "c:1", 1, 1, ("eu", "us"))]),
        Request(Action.DELIVER, "us", [OutboxRecord(kind, "eu", 1, 1, ("us",)) for kind in (REMOVAL, GAP)]),
    ],
)
async def test_changes_that_no_region_would_send_are_rejected(sent: Request) -> None:
    world = World()
    await world.add("eu")
    regions = regions_of(world.clusters["eu"].nodes["n1"])
    assert regions is not None
    with pytest.raises(InvalidArgument):
        await regions.handle(sent, 1_000)


async def test_a_peer_cannot_invent_regions_without_limit() -> None:
    world = await World().start()
    await world.call(
        "us",
        Request(Action.DELIVER, "eu", [OutboxRecord(REMOVAL, "c:1", 1, 1, ("former", "eu"))]),
        timeout_ms=1_000,
    )
    for records in (
        [OutboxRecord(GAP, name, 1, 1, ("eu",)) for name in "abcdefghi"],
        [OutboxRecord(REMOVAL, "c:1", 1, 1, (name, "eu")) for name in "abcdefghi"],
        [OutboxRecord(REMOVAL, "c:1", 1, 1, ("eu",) * 64)],
    ):
        with pytest.raises(PeerUnreachable, match=r"at most \d regions"):
            await world.call("us", Request(Action.DELIVER, "eu", records), timeout_ms=1_000)


async def test_a_load_does_not_win_with_the_rank_of_a_deleted_write() -> None:
    world = await World().start()
    world.cut.add("eu-us")
    await world.do("eu", Set("c:1", b"written"))
    await asyncio.sleep(0.1)
    await world.do("us", Set("c:1", b"deleted"), Delete("c:1"))
    await world.load("us", "c:1", b"loaded")
    await world.quiet()
    assert b"loaded" not in await world.values("c:1")
