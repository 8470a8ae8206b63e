"""Lone operations of one turn share commits and messages, and each keeps its own outcome."""

import asyncio
from collections.abc import Sequence

import pytest

from cacheservice.errors import CacheServiceError, NotACounter
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import (
    Delete,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    Operation,
    Result,
    Set,
    SetResult,
    Touch,
    TouchResult,
)
from cacheservice.node.requests.batcher import MAX_BYTES, MAX_CALLS, MAX_VALUE_BYTES
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.node.tasks import resolve
from cacheservice.server.requests.admission import Admission
from cacheservice.telemetry.latency import CALL_WAITS, OWNERS, REPLICAS, CallWaits
from tests.unit.node.nodes import TIMEOUT_MS, Cluster, key_owned_by, keys_owned_by

KEYS = keys_owned_by("n1", "n2")[:5]
either_node = pytest.mark.parametrize("via", ["n1", "n3"])


def begin(
    cluster: Cluster, via: str, operation: Operation, timeout_ms: int = TIMEOUT_MS
) -> asyncio.Task[list[Result]]:
    return asyncio.create_task(resolve(cluster.nodes[via].coordinator.execute([operation], timeout_ms)))


def make_busy(cluster: Cluster, via: str) -> None:
    """Begins another call, which goes to n4."""
    cluster.requests.clear()
    begin(cluster, via, Get(key_owned_by("n4")))


async def together(cluster: Cluster, via: str, operations: Sequence[Operation]) -> list[Result]:
    make_busy(cluster, via)
    return [result for [result] in await asyncio.gather(*[begin(cluster, via, each) for each in operations])]


def sent(cluster: Cluster, name: str) -> list[int]:
    return [len(each.items) for each in cluster.requests if each.name == name and each.target != "n4"]


def counted(key: str, request_id: int) -> Increment:
    write = Increment(key)
    write.request_id = request_id
    return write


@either_node
async def test_calls_share_one_commit_and_one_message(cluster: Cluster, via: str) -> None:
    written = await together(cluster, via, [Set(key, key.encode()) for key in KEYS])
    assert written == [SetResult(True, cluster.nodes["n2"].shard.version(key), 2) for key in KEYS]
    assert (sent(cluster, "replicate"), sent(cluster, "forward")) == ([5], [5] * (via != "n1"))
    for key, read in zip(KEYS, await together(cluster, via, [Get(key) for key in KEYS]), strict=True):
        assert isinstance(read, GetResult)
        assert (read.value, read.served_by, read.hops) == (key.encode(), "n1", via != "n1")
    assert sent(cluster, "forward") == [5] * (via != "n1")


async def test_a_lone_caller_is_not_held(cluster: Cluster) -> None:
    await together(cluster, "n1", [Delete(key) for key in KEYS])
    await cluster.write("n1", KEYS[0], b"the first after a burst")
    pending = begin(cluster, "n1", Set(KEYS[1], b""))
    assert cluster.nodes["n1"].shard.holds(KEYS[1])
    await pending


async def test_a_batch_for_one_primary_needs_no_task(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n3"].coordinator
    writes = coordinator.execute([Set(key, b"v") for key in KEYS], TIMEOUT_MS)
    reads = coordinator.get_many(KEYS, TIMEOUT_MS, values_only=True)
    assert not coordinator.tasks
    await resolve(writes)
    assert (await resolve(reads)).values == [b"v"] * 5


@either_node
async def test_operations_on_a_key_keep_their_order_and_their_errors(cluster: Cluster, via: str) -> None:
    key, other = KEYS[:2]
    operations: list[Operation] = [Set(key, b"a"), Get(key), counted(key, 1), counted(other, 2), Delete(key)]
    operations += [Set(key, b"b"), Touch(key), Set(key, b"c")]
    _, read, refused, count, _, _, touch, _ = await together(cluster, via, operations)
    assert isinstance(read, GetResult)
    assert isinstance(touch, TouchResult)
    assert (read.value, type(refused), type(count)) == (b"a", NotACounter, IncrementResult)
    assert touch.touched
    assert await cluster.values(via, [key]) == [b"c"]


async def test_reads_of_columns_see_a_held_write(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    make_busy(cluster, "n1")
    begin(cluster, "n1", Set(KEYS[0], b"a"))
    assert coordinator.get_value(KEYS[0], TIMEOUT_MS, False, 0) == b"a"
    last = begin(cluster, "n1", Set(KEYS[0], b"b"))
    assert (await resolve(coordinator.get_many(KEYS[:1], TIMEOUT_MS))).values == [b"b"]
    await last


@pytest.mark.parametrize("slow", [("n1", "n2"), ("n2", "n3")], ids=["replica", "primary"])
async def test_a_silent_node_holds_up_only_its_own_keys(cluster: Cluster, slow: tuple[str, str]) -> None:
    cluster.mute.add("n2")
    make_busy(cluster, "n1")
    held, *others = [
        begin(cluster, "n1", Set(key_owned_by(*owners), b"")) for owners in (slow, ("n1", "n3"), ("n3", "n1"))
    ]
    async with asyncio.timeout(0.001):
        await asyncio.gather(*others)
    assert not held.done()
    await held


@either_node
async def test_deadlines_and_applications_are_not_mixed(cluster: Cluster, via: str) -> None:
    cluster.response_ms = 50
    make_busy(cluster, via)
    calls = [begin(cluster, via, Set(KEYS[0], b""), 10), begin(cluster, via, Set(KEYS[1], b""))]
    CALLER.set("another")
    calls.append(begin(cluster, via, Set(KEYS[2], b"")))
    results = await asyncio.gather(*calls)
    assert [isinstance(each, CacheServiceError) for [each] in results] == [True, False, False]
    assert set(sent(cluster, "replicate")) == {1}


@pytest.mark.parametrize(("via", "reason"), [("n1", REPLICAS), ("n3", OWNERS)])
async def test_a_call_waits_on_when_another_is_cancelled(cluster: Cluster, via: str, reason: int) -> None:
    cluster.response_ms = 10
    make_busy(cluster, via)
    first = cluster.nodes[via].coordinator.execute([Set(KEYS[0], b"")], TIMEOUT_MS)
    CALL_WAITS.set(waits := CallWaits(asyncio.get_running_loop().time))
    second = begin(cluster, via, Set(KEYS[1], b""))
    await asyncio.sleep(0.001)
    assert isinstance(first, Deferred)
    first.future.cancel()
    assert waits.is_waiting(reason)
    assert isinstance((await second)[0], SetResult)
    assert not waits.is_waiting(reason)


@either_node
@pytest.mark.parametrize("cancelled_after", [0, 0.001, 10])
async def test_a_call_gives_back_its_place_in_flight(
    cluster: Cluster, via: str, cancelled_after: float
) -> None:
    cluster.mute.add("n1")
    make_busy(cluster, via)
    call, admission = cluster.nodes[via].coordinator.execute([Set(KEYS[0], b"")], TIMEOUT_MS), Admission(1)
    assert isinstance(call, Deferred)
    admission.hold_until(call)
    assert admission.count == 1
    if cancelled_after:
        await asyncio.sleep(cancelled_after)
    call.future.cancel()
    await cluster.until(lambda: admission.count == 0)


@pytest.mark.parametrize("is_batch", [False, True])
async def test_writes_whose_response_is_lost_count_once(cluster: Cluster, is_batch: bool) -> None:
    cluster.mute.add("n1")
    writes = [counted(key, row + 1) for row, key in enumerate(KEYS)]
    results = await (cluster.execute("n3", *writes) if is_batch else together(cluster, "n3", writes))
    assert sent(cluster, "forward")[0] == 5
    assert [each.value for each in results if isinstance(each, IncrementResult)] == [1] * 5
    assert all(each.first_sent_at is not None for each in writes)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("size", "limit"), [(0, MAX_CALLS), (MAX_BYTES // 8, 8), (MAX_VALUE_BYTES, 1)])
async def test_a_group_is_bounded(size: int, limit: int) -> None:
    cluster = await Cluster(max_bytes=1 << 22).start()
    await together(cluster, "n1", [Set(KEYS[0], bytes(size)) for _ in range(limit + 1)])
    assert sent(cluster, "replicate") == [limit, 1]
