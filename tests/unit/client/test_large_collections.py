"""Collections that exceed a page, a message or what one operation may do, through stubs and the client."""

from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice import Client
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CollectionTooLarge, InvalidArgument
from cacheservice.limits import MAX_BATCH, MAX_WHOLE_READ
from cacheservice.v1 import collections_pb2 as pb
from tests.grpcio import error_of
from tests.stubs import collection_stub
from tests.unit.server.serving import address_of, channel_to, started

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ignore_stalls")]

SMALL_MESSAGES: dict[str, Any] = {"max_value_bytes": 40_000, "max_message_bytes": 128 * 1024}
LONG_NAMES = [f"{number:01000}" for number in range(300)]


async def connected(stack: AsyncExitStack, **settings: Any) -> tuple[Client, Any]:
    """Returns a client of a new node, and a stub with gRPC's default limit of 4 MiB."""
    node = await started(stack, max_memory="256MiB", **settings)
    cache = await stack.enter_async_context(Client(address_of(node), timeout=60))
    return cache, collection_stub(await channel_to(stack, node))


async def not_called(_: str) -> None:
    raise AssertionError("the collection exists")


async def test_pages_fit_a_default_stub(stack: AsyncExitStack) -> None:
    cache, stub = await connected(stack)
    values = [bytes(1_500_000), bytes(3_500_000), b"small"]
    await cache.list("list").push(*values)
    await cache.hash("hash").set(dict(zip("abc", values, strict=True)))
    names = [f"{number:03072}" for number in range(1_500)]
    await cache.unsorted_set("set").add(*names)
    await cache.sorted_set("board").add(dict.fromkeys(names, 1))

    for first, name in enumerate("abc"):
        page = await stub.ListRange(driver_pb2.ListRangeRequest(key="list", first=first))
        assert (page.elements == [values[first]], page.has_more) == (True, first < 2)
        page = await stub.HashGet(driver_pb2.HashGetRequest(key="hash", after=" ab"[first].strip(), limit=3))
        assert ([field.name for field in page.fields], page.next) == ([name], name.strip("c"))
    for call in (
        stub.SetMembers(driver_pb2.SetMembersRequest(key="set")),
        stub.SetCombine(pb.SetCombineRequest(keys=["set"], combination=pb.SET_COMBINATION_ANY)),
        stub.SortedSetRange(driver_pb2.SortedSetRangeRequest(key="board")),
        stub.SortedSetRange(driver_pb2.SortedSetRangeRequest(key="board", after="")),
    ):
        page = await call
        assert (page.members == names[:680], page.has_more) == (True, True)
    assert len(await cache.sorted_set("board").range(count=1_400)) == 1_400
    assert await cache.list("list").range(count=3) == values


async def test_more_than_a_message_is_read_in_pages_or_refused(stack: AsyncExitStack) -> None:
    cache, _ = await connected(stack, **SMALL_MESSAGES)
    fields, jobs = cache.hash("hash"), cache.list("list")
    group, board = cache.unsorted_set("set"), cache.sorted_set("board")
    for start in range(0, len(LONG_NAMES), 30):
        names = LONG_NAMES[start : start + 30]
        await fields.set(dict.fromkeys(names, b""))
        await jobs.push(*map(str.encode, names))
        await group.add(*names)
        await board.add(dict.fromkeys(names, 1))

    assert [name async for name, _ in fields] == LONG_NAMES
    assert [element.decode() async for element in jobs] == LONG_NAMES
    assert [member async for member in group] == LONG_NAMES
    assert [member async for member, _ in board] == LONG_NAMES
    assert await group.members() == await group.get_or_load(not_called) == set(LONG_NAMES)
    assert await board.get_or_load(not_called, count=1, highest_first=True) == [(LONG_NAMES[-1], 1)]
    for whole in (fields, jobs, board):
        with pytest.raises(CollectionTooLarge, match="iterate"):
            await whole.get_or_load(not_called)
    for read in (fields.all(), jobs.range(), jobs.range(count=200), board.range(), board.range_by_score()):
        with pytest.raises(CollectionTooLarge, match="iterate"):
            await read
    popped = await jobs.pop(MAX_BATCH)
    assert 0 < len(popped.elements) == len(LONG_NAMES) - popped.size


async def test_a_whole_read_of_too_many_elements_is_refused_and_not_cut(stack: AsyncExitStack) -> None:
    cache, stub = await connected(stack)
    for _ in range(MAX_WHOLE_READ // MAX_BATCH + 1):
        await stub.ListPush(pb.ListPushRequest(key="list", elements=[b""] * MAX_BATCH))
    with pytest.raises(CollectionTooLarge, match="110,000 elements"):
        await cache.list("list").range()
    assert await cache.list("list").range(-2) == [b"", b""]


async def test_sets_that_the_node_refuses_to_combine_are_combined_by_the_client(
    stack: AsyncExitStack,
) -> None:
    cache, stub = await connected(stack, **SMALL_MESSAGES)
    first, second = cache.unsorted_set("{s}1", int), cache.unsorted_set("{s}2", int)
    for start in range(0, 12_000, 2_000):
        await first.add(*range(start, start + 2_000))
        await second.add(*range(start + 10_000, start + 12_000))
    for how in (pb.SET_COMBINATION_ANY, pb.SET_COMBINATION_ALL):
        call = stub.SetCombine(pb.SetCombineRequest(keys=[first.key, second.key], combination=how))
        assert isinstance(await error_of(call), CollectionTooLarge)
    assert await first.union(second.key) == set(range(22_000))
    assert await first.intersection(second.key) == set(range(10_000, 12_000))
    await cache.unsorted_set("{s}3", int).add(1, 11_000)
    small = pb.SetCombineRequest(keys=["{s}1", "{s}2", "{s}3"], combination=pb.SET_COMBINATION_ALL)
    assert (await stub.SetCombine(small)).members == ["11000"]


async def test_a_long_range_is_removed_in_slices(stack: AsyncExitStack) -> None:
    cache, _ = await connected(stack)
    board = cache.sorted_set("board", int)
    for start in range(0, 33_000, 1_000):
        await board.add({number: number for number in range(start, start + 1_000)})
    with pytest.raises(CollectionTooLarge):
        await board.remove_scores(1, 11_000, idempotency_key="once")
    done = await board.remove_scores(1, 11_000)
    assert (done.done, done.removed, done.size) == (True, 11_000, 22_000)
    assert (await board.remove_ranks(1, 10_500, highest_first=True)).removed == 10_500
    assert [member for member, _ in await board.range(count=2)] == [0, 11_001]
    assert [member for member, _ in await board.range(count=2, highest_first=True)] == [32_999, 22_498]


async def test_a_load_is_one_write(stack: AsyncExitStack) -> None:
    cache, _ = await connected(stack)
    jobs, elements = cache.list("list"), [b"an element"] * MAX_BATCH

    async def load(_: str) -> list[bytes]:
        return elements

    assert await jobs.get_or_load(load) == await jobs.get_or_load(not_called) == elements
    elements.append(b"one more")
    with pytest.raises(InvalidArgument, match="at most 10000 elements"):
        await cache.list("longer").push(*elements)
    assert await cache.list("longer").get_or_load(load) == elements
    assert await cache.list("longer").size() == 0
