"""Sorted sets, hashes, lists and sets, as both clients have them, on a cluster of two nodes."""

import asyncio
import inspect
import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from contextvars import Context
from decimal import Decimal
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.client.batching.operations import MAX_ON_STREAM
from cacheservice.driver.v1.driver_pb2 import SetMembersResponse
from cacheservice.errors import (
    CounterOverflow,
    DeadlineExceeded,
    InvalidArgument,
    LoadFailed,
    NotACounter,
    NotReady,
    RecursiveLoad,
    UndecodableValue,
    WrongKind,
)
from cacheservice.node.operations import CollectionRead
from cacheservice.store import store
from tests.steady_time import SteadyTime
from tests.unit.contracts.clients import Clients
from tests.unit.node.collections.tiny import tiny_sizes
from tests.unit.server.serving import address_of, started, two_settled

CALLERS = 20


@pytest.fixture(autouse=True)
def _no_stalls(ignore_stalls: None, steady_time: SteadyTime) -> None:
    """If the process stalls, no timeout ends, and no node asks others before it answers."""


in_both_forms = pytest.mark.parametrize("clients", ["Client", "SyncClient", "large"], indirect=True)
"""Adds a run with every collection in the large form. Only nodes know the form, so one client suffices."""


@pytest.fixture(params=["Client", "SyncClient"])
async def clients(request: pytest.FixtureRequest) -> AsyncIterator[Clients]:
    async with AsyncExitStack() as stack:
        if request.param == "large":
            stack.enter_context(tiny_sizes())
            stack.enter_context(patch("cacheservice.node.collections.forms.MAX_PACKED_BYTES", 1))
        first = address_of((await two_settled(stack))[0])
        yield Clients("Client" if request.param == "large" else request.param, stack, first)


@pytest.fixture
async def make(clients: Clients) -> Callable[..., Any]:
    return await clients.open()


@in_both_forms
async def test_a_sorted_set_orders_members_by_score(make: Callable[..., Any]) -> None:
    board = make("sorted_set", "board")
    done = await board.add({"ada": 3, "bob": 1, "eve": 2})
    assert (done.done, done.added, done.size, done.replicas) == (True, 3, 3, 2)
    assert (await board.add({"ada": 1, "bob": 9, "joe": 5}, only_if="greater")).changed == 1
    assert (await board.add({"ada": 7, "new": 1}, only_if="absent")).added == 1
    assert await board.range() == [("new", 1), ("eve", 2), ("ada", 3), ("joe", 5), ("bob", 9)]
    assert await board.range(1, 2, highest_first=True) == [("joe", 5), ("ada", 3)]
    assert await board.range_by_score(2, 5, offset=1, count=1) == [("ada", 3)]
    assert await board.range_by_score(math.nextafter(5, math.inf), highest_first=True) == [("bob", 9)]
    assert (await board.count(), await board.count(2, 5), await board.count(5, 2)) == (5, 3, 0)
    assert await board.scores("ada", "nobody", "bob") == {"ada": 3, "bob": 9}
    assert (await board.rank("eve"), await board.rank("eve", highest_first=True)) == (1, 3)
    assert await board.rank("nobody") is None
    assert (await board.incr("eve", 2.5)).value == 4.5
    assert (await board.incr("zoe", keep_highest=4)).size == 4
    assert await board.size() == 4
    assert (await board.remove("ada", "nobody")).removed == 1
    assert (await board.remove_scores(high=4.5)).removed == 1
    assert (await board.remove_ranks(0, 1, highest_first=True)).removed == 1
    last = await board.remove("joe")
    assert (last.done, last.version, last.size) == (True, 0, 0)
    assert await board.range() == []


@in_both_forms
async def test_a_feed_with_its_posts(make: Callable[..., Any], caplog: pytest.LogCaptureFixture) -> None:
    feed = make("sorted_set", "feed:1", int)
    await feed.add({number: float(number) for number in range(30)}, keep_highest=25)
    await make("set", "post:29", {"text": "newest"})
    found = await feed.entries("post:", count=2)
    assert found == [(29, {"text": "newest"}), (28, None)]
    assert len(await feed.entries("post:")) == 20
    assert await make("sorted_set", "feed:2").entries("post:") == []
    assert not [record for record in caplog.records if record.name.startswith("cacheservice.client")]


@in_both_forms
async def test_a_hash_stores_and_returns_fields(make: Callable[..., Any]) -> None:
    session = make("hash", "session")
    assert (await session.set({"user": 17, "theme": ["dark"]}, ttl=60)).added == 2
    assert (await session.set({"user": 18, "visits": 1}, if_absent=True)).added == 1
    assert (await session.get("user"), await session.get("nothing")) == (17, None)
    assert await session.get_many(["theme", "nothing"]) == {"theme": ["dark"]}
    assert await session.get_many([]) == {}
    assert (await session.incr("visits", 2)).value == 3
    assert (await session.incr("new", initial=10)).value == 11
    assert await session.all() == {"new": 11, "theme": ["dark"], "user": 17, "visits": 3}
    with pytest.raises(NotACounter):
        await session.incr("theme")
    assert (await session.remove("theme", "nothing")).removed == 1
    assert await session.size() == 3
    await session.set({"user": None}, field_ttl=0.001)
    while await session.size() == 3:
        await asyncio.sleep(0.001)
    assert await session.get("user") is None


@pytest.mark.slow
@in_both_forms
async def test_a_list_pushes_trims_and_pops_in_order(make: Callable[..., Any]) -> None:
    recent = make("list", "recent")
    await recent.push("a", {"b": 1})
    assert (await recent.push("1", "2", at_front=True, keep_newest=3)).size == 3
    assert await recent.range() == ["2", "1", "a"]
    assert (await recent.range(1, 1), await recent.range(-1)) == (["1"], ["a"])
    popped = await recent.pop(2)
    assert (popped.elements, popped.size, bool(popped)) == (["a", "1"], 1, True)
    assert (await recent.pop(at_front=True)).elements == ["2"]
    assert not await recent.pop()
    assert await recent.size() == 0
    large = "x" * (MAX_ON_STREAM // 2)
    await recent.push(large)
    await recent.push(2 * large)
    assert await recent.range() == [large, 2 * large]


@in_both_forms
async def test_a_set_holds_each_member_once(make: Callable[..., Any]) -> None:
    liked, read = make("unsorted_set", "{u1}:liked", int), make("unsorted_set", "{u1}:read", int)
    assert (await liked.add(1, 2, 3, 2)).added == 3
    await read.add(3, 4)
    assert (await liked.contains(2), await liked.contains(4)) == (True, False)
    assert await liked.contains_many([2, 4]) == {2}
    assert await liked.contains_many([]) == set()
    assert await liked.members() == {1, 2, 3}
    some = await liked.random(2)
    assert len(set(some)) == 2
    assert set(some) < {1, 2, 3}
    assert await liked.union(read_key := "{u1}:read") == {1, 2, 3, 4}
    assert await liked.intersection(read_key) == {3}
    with pytest.raises(InvalidArgument, match="hash tag"):
        await liked.union("{u2}:read")
    assert (await liked.remove(1, 9)).removed == 1
    assert await liked.size() == 2


@pytest.mark.slow
async def test_a_set_may_have_more_members_than_an_answer(clients: Clients) -> None:
    make = await clients.open()
    some, others = make("unsorted_set", "{s}:some", int), make("unsorted_set", "{s}:others", int)
    for start in (0, 8_000):
        await some.add(*range(start, start + 8_000))
    await others.add(*range(15_000, 17_000))
    assert await some.members() == set(range(16_000))
    assert await some.union("{s}:others") == set(range(17_000))
    assert await some.intersection("{s}:others") == set(range(15_000, 16_000))


@pytest.mark.slow
@in_both_forms
async def test_writes_have_conditions_and_times(make: Callable[..., Any]) -> None:
    group = make("unsorted_set", "group")
    first = await group.add("a", if_version=0, ttl=60, tags=["t"])
    assert first.replicas == 2
    refused = await group.add("b", if_version=0)
    assert (bool(refused), refused.version, refused.size) == (False, first.version, 1)
    assert (await group.add("b", if_version=first.version, ttl=600)).size == 2
    assert (await group.add("b", ttl=600, renew=True)).done
    assert (await make("invalidate_tag", "t")).removed == 1
    assert await group.size() == 0
    for _ in range(2):
        assert (await make("list", "jobs").push("a", idempotency_key=b"job-7")).size == 1


@pytest.mark.slow
@in_both_forms
async def test_collections_are_invalidated_by_prefix(make: Callable[..., Any]) -> None:
    for prefix in ("gone:", "kept:"):
        await make("sorted_set", f"{prefix}sorted_set").add({"a": 1})
        await make("hash", f"{prefix}hash").set({"a": 1})
        await make("list", f"{prefix}list").push("a")
        await make("unsorted_set", f"{prefix}unsorted_set").add("a")
    assert (await make("invalidate_prefix", "gone:")).removed == 4
    for kind in ("sorted_set", "hash", "list", "unsorted_set"):
        assert (await make(kind, f"gone:{kind}").size(), await make(kind, f"kept:{kind}").size()) == (0, 1)
    again = await make("list", "gone:list").push("b")
    assert (again.size, again.replicas) == (1, 2)


@in_both_forms
async def test_iteration_reads_page_by_page(
    make: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("hash", "list", "set", "sorted_set"):
        monkeypatch.setattr(f"cacheservice.client.collections.{module}.PAGE_SIZE", 3)
    monkeypatch.setattr("cacheservice.client.sync.generated.PAGE_SIZE", 3)
    names = list("abcdefghi")
    pairs = [(name, -number) for number, name in enumerate(names)]
    session, board = make("hash", "session"), make("sorted_set", "board")
    jobs, group = make("list", "jobs"), make("unsorted_set", "group")
    for each in (session, board, jobs, group):
        assert [element async for element in each] == []
    for write in (session.set(dict(pairs)), board.add(dict(pairs)), jobs.push(*names), group.add(*names)):
        await write
    for each, expected in ((session, pairs), (board, pairs), (jobs, names), (group, names)):
        assert [element async for element in each] == expected

    seen: list[str] = []
    async for member, _ in board:
        seen.append(member)
        await board.incr(member, 100)
        await board.remove("a")
    assert seen == names


def test_a_test_of_membership_does_not_iterate() -> None:
    with SyncClient("127.0.0.1:1") as cache, pytest.raises(TypeError):
        assert "name" in cache.hash("session")  # type: ignore[operator]


async def test_members_have_a_type(make: Callable[..., Any]) -> None:
    number = UUID(int=7)
    await make("unsorted_set", "uuids", member=UUID).add(number)
    assert await make("unsorted_set", "uuids", member=UUID).members() == {number}
    assert await make("unsorted_set", "uuids").members() == {str(number)}
    with pytest.raises(UndecodableValue, match="is not int"):
        await make("unsorted_set", "uuids", int).members()
    for wrong in ("7", True, number):
        with pytest.raises(TypeError, match="a member must be int"):
            await make("sorted_set", "board", int).add({wrong: 1})
    with pytest.raises(TypeError, match="member=int"):
        await make("unsorted_set", "group").add(7)


async def test_mistakes_are_told(make: Callable[..., Any]) -> None:
    with pytest.raises(TypeError, match="tll"):
        await make("list", "l").push("a", tll=60)
    with pytest.raises(ValueError, match="only_if"):
        await make("sorted_set", "s").add({"a": 1}, only_if="new")
    for call in (make("list", "l").pop(0), make("sorted_set", "s").range(count=0)):
        with pytest.raises(InvalidArgument, match="count must be 1 to 10000, got 0"):
            await call
    await make("set", "plain", 1)
    with pytest.raises(WrongKind):
        await make("list", "plain").push("a")
    with pytest.raises(WrongKind):
        await make("list", "plain").get_or_load(lambda _: ["a"])
    await make("list", "l").push("a")
    with pytest.raises(WrongKind):
        await make("get", "l")


@pytest.mark.slow
@pytest.mark.parametrize("routing", ["direct", "proxy"])
@in_both_forms
async def test_concurrent_writes_are_made_once_each(clients: Clients, routing: str) -> None:
    make = await clients.open(routing=routing)
    board, recent = make("sorted_set", "board"), make("list", "recent")
    await asyncio.gather(*(board.incr("ada") for _ in range(3 * CALLERS)))
    await asyncio.gather(*(recent.push(number) for number in range(3 * CALLERS)))
    assert await board.scores("ada") == {"ada": 3 * CALLERS}
    assert sorted(await recent.range()) == list(range(3 * CALLERS))


@in_both_forms
async def test_one_caller_loads_a_collection_for_all(clients: Clients) -> None:
    """In one process and in others."""
    processes = [await clients.open(), await clients.open()]
    loaded: list[str] = []

    def load(key: str) -> dict[str, float]:
        loaded.append(key)
        return {"a": 2, "b": 1, "c": 3, "é": 2, "z": 2}

    def newest(make: Callable[..., Any], **options: Any) -> Any:
        feed = make("sorted_set", "feed")
        return feed.get_or_load(clients.loader(load), 1, 3, highest_first=True, ttl=60, **options)

    expected = [("é", 2), ("z", 2), ("a", 2)]
    calls = [newest(make) for make in processes for _ in range(CALLERS // 2)]
    assert await asyncio.gather(*calls) == [expected] * CALLERS
    assert await newest(processes[1]) == expected
    assert loaded == ["feed"]


@in_both_forms
async def test_a_hash_whose_fields_have_all_expired_is_loaded(
    make: Callable[..., Any], clients: Clients
) -> None:
    fields = make("hash", "h")
    await fields.set({"a": 1}, field_ttl=0.001)
    while await fields.size():
        pass
    assert await fields.get_or_load(clients.loader(lambda _: {"b": 2})) == {"b": 2}
    assert await fields.get("b") == 2


@in_both_forms
async def test_each_kind_can_be_loaded(make: Callable[..., Any], clients: Clients) -> None:
    """What is loaded is what others read afterwards."""
    for _ in range(2):
        fields = await make("hash", "h").get_or_load(clients.loader(lambda _: {"b": [1], "a": 2}))
        assert fields == {"b": [1], "a": 2}
        elements = await make("list", "l").get_or_load(clients.loader(lambda _: ["a", "b", "c"]), -2, 1)
        assert elements == ["b"]
        members = await make("unsorted_set", "s", int).get_or_load(clients.loader(lambda _: {1, 2}))
        assert members == {1, 2}


async def test_an_empty_loaded_collection_is_cached(make: Callable[..., Any], clients: Clients) -> None:
    loads = 0

    def load(_: str) -> None:
        nonlocal loads
        loads += 1

    for _ in range(3):
        assert await make("sorted_set", "feed").get_or_load(clients.loader(load), ttl=60) == []
    assert loads == 1
    await make("sorted_set", "feed").add({"a": 1})
    assert await make("sorted_set", "feed").get_or_load(clients.loader(load)) == [("a", 1)]


async def test_a_post_for_a_feed_that_was_empty_is_not_lost(
    make: Callable[..., Any], clients: Clients
) -> None:
    posts: dict[str, float] = {}
    feed, load = make("sorted_set", "feed"), clients.loader(lambda _: posts)
    assert await feed.get_or_load(load, ttl=600) == []
    posts["new"] = 1
    assert not await feed.add(posts, if_present=True)
    assert await feed.get_or_load(load, ttl=600) == [("new", 1)]


@pytest.mark.parametrize("old", [set(), {"old"}])
async def test_all_get_an_answer_if_a_write_voids_the_load(stack: AsyncExitStack, old: set[str]) -> None:
    address = address_of(await started(stack, node_id="n1"))
    caches = [await stack.enter_async_context(Client(address, timeout=20)) for _ in range(2)]
    groups = [cache.unsorted_set("group") for cache in caches]
    waiting: list[asyncio.Task[set[str]]] = []

    async def load_new(_: str) -> set[str]:
        return {*old, "new"}

    async def load_old(_: str) -> set[str]:
        # In a context of their own, or they would count as part of this loader.
        waiting.extend(
            asyncio.create_task(one.get_or_load(load_new), context=Context()) for one in groups * 3
        )
        await groups[1].size()
        assert not await groups[1].add("new", if_present=True)
        return old

    assert await groups[0].get_or_load(load_old, ttl=600) == old
    assert await asyncio.gather(*waiting) == [{*old, "new"}] * 6
    assert await groups[0].members() == {*old, "new"}


@pytest.mark.slow
async def test_a_loader_that_fails_leaves_the_key_to_others(
    make: Callable[..., Any], clients: Clients
) -> None:
    def fail(_: str) -> None:
        raise LookupError("no database")

    recent = make("list", "recent")
    with pytest.raises((LookupError, LoadFailed)):
        await recent.get_or_load(clients.loader(fail))
    assert await recent.get_or_load(clients.loader(lambda _: ["a"])) == ["a"]


async def test_a_loader_in_a_thread_may_close_the_client(stack: AsyncExitStack) -> None:
    """As a fork does. The load goes on with new connections."""
    address = address_of(await started(stack, node_id="n1"))
    cache = SyncClient(address, timeout=20)

    def load(_: str) -> list[bytes]:
        cache.close()
        return [b"a"]

    def use() -> list[bytes]:
        with cache:
            assert cache.list("l").get_or_load(load) == [b"a"]
            return cache.list("l").range()

    assert await asyncio.to_thread(use) == [b"a"]


async def test_loaders_that_wait_for_each_other_end(stack: AsyncExitStack) -> None:
    """One of a value, one of a collection."""
    address = address_of(await started(stack, node_id="n1"))
    cache = await stack.enter_async_context(Client(address, timeout=20))
    feed, begun = cache.sorted_set("feed"), (asyncio.Event(), asyncio.Event())

    async def load_value(_: str) -> bytes:
        begun[0].set()
        await begun[1].wait()
        return str(await feed.get_or_load(load_feed)).encode()

    async def load_feed(_: str) -> dict[str, float]:
        begun[1].set()
        await begun[0].wait()
        return {str(await cache.get_or_load("value", load_value)): 1}

    calls = cache.get_or_load("value", load_value), feed.get_or_load(load_feed)
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, errors)) == [RecursiveLoad, RecursiveLoad]


async def test_contents_that_cannot_be_stored_are_returned(stack: AsyncExitStack) -> None:
    cache = await stack.enter_async_context(Client(address_of(await started(stack)), timeout=20))
    feed = cache.sorted_set("feed")
    assert await feed.get_or_load(lambda _: asyncio.sleep(0, {"a": math.nan})) == [("a", math.nan)]
    scores: Any = {"a": 1, "b": None}
    assert await feed.get_or_load(lambda _: asyncio.sleep(0, scores)) == [("b", scores["b"]), ("a", 1)]
    assert await feed.range() == []


@pytest.mark.slow
async def test_without_a_cache_the_loader_is_asked(clients: Clients) -> None:
    make = await clients.open("127.0.0.1:1", timeout=0.5)
    for _ in range(5):
        found = await make("sorted_set", "feed").get_or_load(
            clients.loader(lambda _: {"a": 1, "b": 2}), count=1, highest_first=True
        )
        assert found == [("b", 2)]


async def test_waits_have_a_limit(clients: Clients) -> None:
    one, other = await clients.open(), await clients.open()
    begun, may_end = asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    async def hold(_: str) -> list[str]:
        begun.set()
        await may_end.wait()
        return ["a"]

    def hold_thread(key: str) -> list[str]:
        return asyncio.run_coroutine_threadsafe(hold(key), loop).result()

    is_async = inspect.iscoroutinefunction(clients.loader(str))
    loading = asyncio.ensure_future(one("list", "l").get_or_load(hold if is_async else hold_thread))
    await begun.wait()
    with pytest.raises(DeadlineExceeded):
        await other("list", "l").get_or_load(clients.loader(lambda _: ["b"]), wait=0.01)
    may_end.set()
    assert await loading == ["a"]


@pytest.mark.parametrize("name", ["sorted_set", "hash", "list", "unsorted_set"])
def test_both_clients_create_collections_from_the_same_parameters(name: str) -> None:
    asynchronous, blocking = (inspect.signature(getattr(kind, name)) for kind in (Client, SyncClient))
    assert asynchronous.parameters == blocking.parameters


@pytest.mark.slow
async def test_a_range_without_a_count_is_complete(make: Callable[..., Any], clients: Clients) -> None:
    numbers, jobs, board = list(range(10_500)), make("list", "jobs"), make("sorted_set", "board", int)
    for part in (numbers[:6_000], numbers[6_000:]):
        await jobs.push(*part)
        await board.add({number: number for number in part})
    pairs = [(number, number) for number in numbers]
    assert await jobs.range(-10_400) == numbers[100:]
    assert await jobs.get_or_load(clients.loader(lambda _: [])) == numbers
    assert await board.range(1) == pairs[1:]
    assert await board.range_by_score(2, offset=1, highest_first=True) == pairs[-2:1:-1]
    assert await board.get_or_load(clients.loader(lambda _: {})) == pairs


@in_both_forms
async def test_scores_are_exact(make: Callable[..., Any]) -> None:
    board, large = make("sorted_set", "board"), 2**53
    await board.add({"price": Decimal("19.99"), "large": large, "next": large + 2, "huge": 1e308})
    assert await board.count(Decimal("19.99"), Decimal("19.99")) == 1
    assert await board.range_by_score(large + 1, large + 3) == [("next", large + 2)]
    assert (await board.remove_scores(large + 1, large + 1)).removed == 0
    for member, delta in (("large", 1), ("huge", 1e308)):
        with pytest.raises(CounterOverflow, match="cannot hold the sum"):
            await board.incr(member, delta)
    assert await board.scores("large", "huge") == {"large": large, "huge": 1e308}


@in_both_forms
async def test_writing_nothing_is_no_error(make: Callable[..., Any]) -> None:
    board, session = make("sorted_set", "board"), make("hash", "session")
    jobs, group = make("list", "jobs"), make("unsorted_set", "group")
    for size in (0, 1):
        writes = [board.add({}), board.remove(), session.set({}), session.remove()]
        for write in (*writes, jobs.push(), group.add(), group.remove()):
            result = await write
            assert (result.done, result.size) == (True, size)
        for write in (board.add({"a": 1}), session.set({"a": 1}), jobs.push(1), group.add("a")):
            await write
    assert await board.scores() == {}
    assert (await make("set_many", {}), await make("delete_many", [])) == (None, 0)


@pytest.mark.slow
@in_both_forms
async def test_undecodable_elements_are_reported(make: Callable[..., Any], clients: Clients) -> None:
    raw = await clients.open(codec=None)
    await raw("list", "jobs").push(b"1", b"{", b"3", b"4")
    await raw("hash", "session").set({"user": b"1", "role": b"{"})
    jobs = make("list", "jobs")
    for read in (jobs.range, make("hash", "session").all):
        with pytest.raises(UndecodableValue):
            await read()
    with pytest.raises(UndecodableValue) as caught:
        await jobs.pop(3, at_front=True)
    assert caught.value.undecodable == (b"{",)
    assert await raw("list", "jobs").range() == [b"1", b"3", b"4"]


@pytest.mark.skipif(store.__file__.endswith(".so"), reason="a compiled function cannot be patched")
@pytest.mark.parametrize("served", [0, 1], ids=["first page", "second page"])
async def test_a_set_that_exists_but_cannot_be_read_is_loaded(clients: Clients, served: int) -> None:
    group = (await clients.open(timeout=0.2))("unsorted_set", "group")
    pages = [SetMembersResponse(members=["cached"], size=2, has_more=True)] * served
    await (await clients.open())("unsorted_set", "group").add("cached", "too")

    def read(*_: object) -> CollectionRead:
        if not pages:
            raise NotReady("the node is stopping")
        return CollectionRead(pages.pop(), 10)

    with patch("cacheservice.node.shard.collections.read", read):
        assert await group.get_or_load(clients.loader(lambda _: {"loaded"})) == {"loaded"}
