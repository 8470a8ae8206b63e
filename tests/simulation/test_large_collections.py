"""Large collections travel as deltas and parts, whatever happens to the nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError
from cacheservice.node.changes import Change, bytes_in
from cacheservice.node.collections.sorted_sets import PackedSortedSet
from cacheservice.node.collections.tree import rows_between
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Set, Touch, TransactionResult, Upload
from cacheservice.node.shard import large
from cacheservice.node.tasks import resolve
from cacheservice.persistence.blocks import PARTS
from cacheservice.server.codecs import collections as codec
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.restarts import crash_all, snapshot_all, start_all, stop_all
from tests.simulation.virtual_time import now, run
from tests.simulation.workload import transaction
from tests.simulation.world import SimNode, World
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.tiny import tiny_sizes

KEY = "{board}"
MEMBERS = 300
DEFAULT = NamespacePolicy()
JOURNALED = NamespacePolicy(journal=JournalMode.WRITE)
STRICT = NamespacePolicy(is_strict=True)


@pytest.fixture
def tiny() -> Iterator[None]:
    with tiny_sizes():
        yield


def simulate(
    story: Callable[[World], Awaitable[None]],
    nodes: int = 2,
    policy: NamespacePolicy = DEFAULT,
    **options: Any,
) -> None:
    async def once() -> None:
        world = World(0, 0, namespaces=Namespaces(policy), **options)
        world.handoff_bytes_per_second = 5_000  # A copy takes seconds.
        try:
            for number in range(nodes):
                world.start(f"n{number + 1}")
            await world.until_whole(30)
            await story(world)
            assert not world.bugs
        finally:
            world.stop()

    run(once())


async def execute(world: World, operation: Any, timeout_ms: int = 10_000, via: str = "") -> Any:
    node = world.nodes[via] if via else next(each for each in world.nodes.values() if each.is_open)
    [result] = await node.serve(operation, timeout_ms)
    return result


async def redis(world: World, *commands: str, via: str = "") -> bytes:
    """Runs the commands as a transaction, and returns the last reply."""
    result = await execute(world, transaction(*commands), via=via)
    assert isinstance(result, TransactionResult), result
    assert not any(reply.startswith(b"-") for reply in result.response), result.response
    return result.response[-1].strip()


async def fill(world: World, members: int = MEMBERS, key: str = KEY) -> None:
    scores = " ".join(f"{number} player-{number}" for number in range(members))
    await redis(world, f"ZADD {key} {scores}", f"ZCARD {key}")  # Alone, a long command would run in slices.


def holders(world: World, key: str = KEY) -> list[SimNode]:
    """Returns the primary, and then the replicas."""
    found = next(iter(world.nodes.values())).node.ownership.holders(key)
    return [world.nodes[name] for name in (found.primary, *found.replicas)]


def assert_equal_copies(world: World, key: str = KEY) -> None:
    copies = [large.stored(each.node.shard, key) for each in holders(world, key)]
    trees = {
        each and (rows_between(each.rows, 0, 1 << 30), rows_between(each.order, 0, 1 << 30))
        for each in copies
    }
    assert len(copies) > 1
    assert len(trees) == 1
    assert None not in trees
    assert not any(each.node.shard.staging.bytes for each in world.nodes.values())


def whole_copies(world: World) -> int:
    return sum(each.node.replicator.copies.completed for each in world.nodes.values())


class Increments:
    """Adds to the scores of all players in turn, a hundred times a second."""

    def __init__(self, world: World) -> None:
        self.count = 0
        self.slowest = 0.0
        self._world = world
        self._is_over = False
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as writes:
            while not self._is_over:
                writes.create_task(self._write(f"player-{self.count * 7 % MEMBERS}"))
                self.count += 1
                await asyncio.sleep(0.01)

    async def _write(self, member: str) -> None:
        began = now()
        operation = transaction(f"ZINCRBY {KEY} 1000 {member}")
        operation.request_id = self._world.rng.randrange(1, 1 << 60)
        assert isinstance(result := await execute(self._world, operation), TransactionResult), result
        self.slowest = max(self.slowest, now() - began)

    async def check(self) -> None:
        """Stops, and checks that each increment is there once."""
        self._is_over = True
        await self._task
        response = (
            await execute(self._world, codec.decode(driver_pb2.SortedSetRangeRequest(key=KEY)))
        ).response
        assert sum(response.scores) == sum(range(MEMBERS)) + 1_000 * self.count


@pytest.mark.slow
@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("policy", [DEFAULT, JOURNALED], ids=["default", "journaled"])
def test_a_collection_under_constant_writes_is_transferred_without_blocking_them(
    policy: NamespacePolicy,
) -> None:
    async def story(world: World) -> None:
        await fill(world)
        increments = Increments(world)
        world.start("n2")
        assert await world.until_whole(60) > 2
        await asyncio.sleep(1)
        await increments.check()
        assert increments.slowest < 0.5
        assert whole_copies(world) == 1
        assert_equal_copies(world)
        if policy is JOURNALED:
            await start_all(world, crash_all(world), pause=1)
            await world.until_whole(60)
            assert whole_copies(world) == 0
            assert_equal_copies(world)
            await increments.check()

    simulate(story, 1, policy)


@pytest.mark.slow
@pytest.mark.usefixtures("tiny")
def test_writes_that_overtake_each_other_or_meet_a_new_term_cause_no_copy() -> None:
    async def story(world: World) -> None:
        world.network.max_delay_ms = 30
        await fill(world)
        increments = Increments(world)
        for _ in range(3):
            await asyncio.sleep(0.5)
            primary, replica = holders(world)
            primary.node.agreement.end_term(primary.node.ownership.term, replica.node_id)
        await world.until_whole(30)
        await increments.check()
        assert whole_copies(world) == 0
        assert_equal_copies(world)

    simulate(story)


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("members", [0, 1], ids=["new", "small"])
def test_a_noeviction_collection_is_not_lost_if_it_becomes_large_at_a_new_term(members: int) -> None:
    async def story(world: World) -> None:
        if members:
            await fill(world, members)
        primary, replica = holders(world)
        world.delays[primary.node_id, replica.node_id] = 60
        scores = " ".join(f"{number} player-{number}" for number in range(MEMBERS))
        writing = asyncio.create_task(
            redis(world, f"ZADD {KEY} {scores}", f"ZCARD {KEY}", via=primary.node_id)
        )
        await asyncio.sleep(0.01)
        del world.delays[primary.node_id, replica.node_id]
        primary.node.agreement.end_term(primary.node.ownership.term, replica.node_id)
        await writing
        world.crash(primary.node_id)
        assert await redis(world, f"ZCARD {KEY}", via=replica.node_id) == b":%d" % MEMBERS

    simulate(story, 3, NamespacePolicy(is_noeviction=True))


@pytest.mark.usefixtures("tiny")
def test_a_replica_that_is_ahead_of_a_new_primary_goes_back_without_a_copy() -> None:
    async def story(world: World) -> None:
        await fill(world)
        first, second, third = holders(world)
        world.delays[first.node_id, second.node_id] = 60
        lost = asyncio.create_task(first.serve(transaction(f"ZADD {KEY} 5 lost"), 300))
        await asyncio.sleep(0.1)
        world.crash(first.node_id)
        ahead = large.stored(third.node.shard, KEY)
        assert ahead is not None
        assert ahead.rows.count == MEMBERS + 1
        await asyncio.wait([lost])
        await asyncio.sleep(3)
        assert await redis(world, f"ZCARD {KEY}") == b":%d" % MEMBERS
        assert whole_copies(world) == 0
        assert_equal_copies(world)

    simulate(story, 3, STRICT)


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("policy", [DEFAULT, JOURNALED], ids=["default", "journaled"])
def test_a_replica_that_has_evicted_it_gets_it_again(policy: NamespacePolicy) -> None:
    async def story(world: World) -> None:
        await fill(world)
        holders(world)[1].node.shard.part(KEY).evict(KEY)
        request = pb.SortedSetIncrementRequest(key=KEY, member="late", delta=1)
        written = await execute(world, codec.decode(request), via=holders(world)[0].node_id)
        assert written.replicas == (2 if policy is JOURNALED else 1)
        await asyncio.sleep(5)
        assert_equal_copies(world)

    simulate(story, 2, policy)


@pytest.mark.slow
@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("policy", [DEFAULT, STRICT], ids=["default", "strict"])
def test_a_replica_without_room_fails_only_strict_writes(policy: NamespacePolicy) -> None:
    async def story(world: World) -> None:
        await fill(world)
        store = holders(world)[1].node.shard.part(KEY)
        store.drop(KEY)
        store.limit = 10_000
        result = await execute(world, transaction(f"ZADD {KEY} 1 late"))
        assert "has no room" in result.message if policy is STRICT else isinstance(result, TransactionResult)
        store.limit = store.max_bytes
        await asyncio.sleep(10)
        await redis(world, f"ZADD {KEY} 1 later")
        await asyncio.sleep(5)
        assert_equal_copies(world)

    simulate(story, 3, policy)


@pytest.mark.usefixtures("tiny")
def test_rename_copy_and_touch_send_no_contents() -> None:
    async def story(world: World) -> None:
        await fill(world, key=f"{KEY}:new")
        await redis(world, f"ZADD {KEY}:new 1 late", f"RENAME {KEY}:new {KEY}")
        await redis(world, f"COPY {KEY} {KEY}:copy")
        await execute(world, Touch(KEY, 60_000))
        assert whole_copies(world) == 0
        assert_equal_copies(world)
        assert_equal_copies(world, f"{KEY}:copy")
        await start_all(world, crash_all(world), pause=1)
        assert await redis(world, f"ZINTERCARD 2 {KEY} {KEY}:copy") == b":%d" % (MEMBERS + 1)

    simulate(story, 2, JOURNALED)


def test_a_write_of_one_member_sends_at_most_4_kib(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    replicate = SimNode.replicate

    def noting(node: SimNode, to: str, changes: Sequence[Change], **options: int) -> Any:
        sizes.append(bytes_in(changes))
        return replicate(node, to, changes, **options)

    async def story(world: World) -> None:
        await fill(world, 3_000)
        monkeypatch.setattr(SimNode, "replicate", noting)
        await redis(world, f"ZINCRBY {KEY} 2000 player-5")
        await redis(world, f"ZINCRBY {KEY} 2000 player-5", f"INCR {KEY}:changes")
        assert len(sizes) == 2
        assert max(sizes) < 400
        assert_equal_copies(world)

    simulate(story)


@pytest.mark.slow
@pytest.mark.usefixtures("tiny")
def test_a_large_collection_is_restored_from_snapshots() -> None:
    async def story(world: World) -> None:
        await fill(world)
        await stop_all(world, pause=0)
        await start_all(world, ["n1", "n2"], pause=1)
        await world.until_whole(60)
        assert await redis(world, f"ZRANK {KEY} player-17") == b":17"
        assert_equal_copies(world)

    simulate(story, has_disks=True)


@pytest.mark.usefixtures("tiny")
def test_the_journal_continues_a_snapshot_whose_entry_has_expired_since() -> None:
    async def story(world: World) -> None:
        await fill(world)
        await redis(world, f"EXPIRE {KEY} 5")
        increments = Increments(world)
        await snapshot_all(world)
        await increments.check()
        await redis(world, f"EXPIRE {KEY} 600")
        names = crash_all(world)
        await asyncio.sleep(10)
        await start_all(world, names, pause=1)
        await increments.check()

    simulate(story, 1, JOURNALED)


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("is_in_snapshot", [False, True])
def test_a_large_collection_with_a_missing_piece_on_disk_is_dropped(is_in_snapshot: bool) -> None:
    async def story(world: World) -> None:
        await fill(world)
        await snapshot_all(world)
        for number in range(3):
            await redis(world, f"ZADD {KEY} 1 late-{number}")
        names = crash_all(world)
        if is_in_snapshot:
            blocks = world.disks.snapshots["n1"].blocks
            blocks.remove([each for each in blocks if each[1] == PARTS][3])
        else:
            del world.disks.journals["n1"][-1].blocks[-2]
        await start_all(world, names, pause=1)
        assert await redis(world, f"EXISTS {KEY}") == b":0"

    simulate(story, 1, JOURNALED)


@pytest.mark.slow
@pytest.mark.usefixtures("tiny")
def test_the_edits_of_a_minority_are_merged() -> None:
    async def story(world: World) -> None:
        await fill(world)
        alone = holders(world)[1]
        world.network.part(
            [alone.address], [each.address for each in world.nodes.values() if each is not alone]
        )
        for _ in range(40):
            await asyncio.sleep(1)
            try:
                result = await execute(world, transaction(f"ZADD {KEY} 1 late"), 500, alone.node_id)
            except CacheServiceError:
                continue
            if isinstance(result, TransactionResult):
                break
        world.network.cut.clear()
        await world.until_whole(60)
        await asyncio.sleep(10)
        assert await redis(world, f"ZCARD {KEY}") == b":%d" % (MEMBERS + 1)
        assert_equal_copies(world)

    simulate(story, 3)


def test_a_write_beyond_the_memory_is_refused_and_evicts_nothing() -> None:
    async def story(world: World) -> None:
        await execute(world, Set("other", b"value"))
        await fill(world, 3_000)
        more = " ".join(f"{number} other-{number}" for number in range(3_000))
        result = await execute(world, transaction(f"ZADD {KEY} {more}", f"ZCARD {KEY}"))
        assert result.response[0].startswith(b"-OOM")
        assert await redis(world, f"ZCARD {KEY}") == b":3000"
        assert not any(each.node.shard.part(KEY).stats.evictions for each in world.nodes.values())

    simulate(story, max_bytes=220_000)


async def as_one_batch(world: World, *operations: Any) -> None:
    results = await resolve(holders(world)[0].node.coordinator.execute(operations, 5_000))
    assert not any(isinstance(result, CacheServiceError) for result in results), results


def count_messages(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Returns a list that gets the receiver of each further message to a replica."""
    receivers: list[str] = []
    replicate = SimNode.replicate

    def noting(node: SimNode, to: str, changes: Sequence[Change], **options: int) -> Any:
        receivers.append(to)
        return replicate(node, to, changes, **options)

    monkeypatch.setattr(SimNode, "replicate", noting)
    return receivers


@pytest.mark.usefixtures("tiny")
def test_a_rename_in_one_batch_with_a_write_reaches_the_replica() -> None:
    async def story(world: World) -> None:
        await fill(world, key=f"{KEY}:new")
        await as_one_batch(
            world, transaction(f"ZADD {KEY}:new 1 late"), transaction(f"RENAME {KEY}:new {KEY}")
        )
        assert_equal_copies(world)

    simulate(story)


@pytest.mark.usefixtures("tiny")
def test_an_upload_that_meets_writes_and_a_snapshot_is_in_the_files() -> None:
    def step(number: int, *, is_last: bool = False) -> Set:
        piece = made(PackedSortedSet().add({b"%d-%d" % (number, each): 1.0 for each in range(50)})[0])
        write = Set(KEY, b"" if is_last else piece, collection=True)
        write.upload = Upload(b"x" * 16, number, is_last, 0)
        return write

    async def story(world: World) -> None:
        await fill(world)
        await as_one_batch(world, transaction(f"ZADD {KEY} 1 late"), step(0))
        await snapshot_all(world)
        await as_one_batch(world, step(1))
        await as_one_batch(world, step(2, is_last=True), transaction(f"ZADD {KEY} 1 later"))
        assert [kind for kind, _ in world.disks.journals["n1"][-1].blocks].count(PARTS) == 1
        await start_all(world, crash_all(world), pause=1)
        assert await redis(world, f"ZCARD {KEY}") == b":101"

    simulate(story, 1, JOURNALED)


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("policy", [JOURNALED, STRICT], ids=["copied", "refused"])
def test_a_transaction_waits_quietly_for_the_copy_of_one_key(
    policy: NamespacePolicy, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(world: World) -> None:
        await fill(world)
        await fill(world, 30, f"{KEY}:other")
        primary, replica, *_ = holders(world)
        store = replica.node.shard.part(KEY)
        store.drop(KEY)
        store.limit = 20_000 if policy is STRICT else store.limit
        messages = count_messages(monkeypatch)
        both = transaction(f"ZADD {KEY} 1 late", f"ZADD {KEY}:other 1 late")
        result = await execute(world, both, via=primary.node_id)
        assert "has no room" in result.message if policy is STRICT else isinstance(result, TransactionResult)
        assert len(messages) < 15

    simulate(story, 3, policy)


@pytest.mark.slow
def test_a_drain_evicts_no_journaled_entries_for_it() -> None:
    async def story(world: World) -> None:
        await fill(world, 3_000)
        leaving = holders(world)[0]
        [third] = [each for each in world.nodes.values() if each not in holders(world)]
        for number in range(400):
            if leaving not in holders(world, f"key{number}"):
                await execute(world, Set(f"key{number}", bytes(1_000)))
        store = third.node.shard.part(KEY)
        store.limit = store.max_bytes = store.bytes + 100_000
        draining = asyncio.create_task(world.drain(leaving))
        await asyncio.sleep(4)
        draining.cancel()
        assert store.stats.evictions == 0

    simulate(story, 3, JOURNALED)
