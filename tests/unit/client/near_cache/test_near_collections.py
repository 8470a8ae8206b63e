"""Sorted sets, hashes, lists and sets in the near cache, against real nodes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from math import inf
from typing import Any

import pytest

from cacheservice.client import Client, NearCache, SyncClient
from cacheservice.client.near_cache.tracked.reads import TrackedReads
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import WrongKind
from cacheservice.limits import MAX_MEMBER_BYTES
from tests.stubs import collection_stub
from tests.unit.client.internals import cached_requests, set_clock_ahead
from tests.unit.client.near_cache.cluster import DEADLINE_SECONDS, Cluster, Routing, copies_of, until
from tests.unit.server.internals import node_of
from tests.unit.server.reports import ring_at
from tests.unit.server.serving import channel_to

KEY = "near:1"
Read = Callable[[], Awaitable[Any]]
pytestmark = pytest.mark.usefixtures("ignore_stalls")
both_routings = pytest.mark.parametrize("routing", ["direct", "proxy"])


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        nodes = Cluster(stack)
        await nodes.start("n1", "n2")
        yield nodes


async def kept(cluster: Cluster, read: Read) -> Any:
    """Reads until no node is asked; returns that result."""
    other = await cluster.client()
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            before = await cluster.asked(other)
            result = await read()
            if await cluster.asked(other) == before:
                return result


@both_routings
@pytest.mark.parametrize("owner", ["n1", "n2"])
async def test_a_repeated_read_is_served_from_the_near_cache(
    cluster: Cluster, routing: Routing, owner: str
) -> None:
    cache = await cluster.near(routing)
    ring = await ring_at(cluster.servers[owner])
    keys = (key for key in map("near:{}".format, range(1_000)) if ring.owns(owner, (key,)))
    board, fields = cache.sorted_set(next(keys)), cache.hash(next(keys))
    recent, group = cache.list(next(keys)), cache.unsorted_set(next(keys))
    await board.add({"a": 1, "b": 2})
    await fields.set({"a": b"1"})
    await recent.push(b"a", b"b")
    await group.add("a")

    async def read() -> None:
        assert (await board.range(count=1), await board.range(1)) == ([("a", 1)], [("b", 2)])
        assert (await board.rank("b"), await board.size()) == (1, 2)
        assert (await fields.all(), await fields.get("b")) == ({"a": b"1"}, None)
        assert await recent.range() == [b"a", b"b"]
        assert (await group.members(), await group.contains("b")) == ({"a"}, False)

    await kept(cluster, read)


CHANGES: dict[str, Callable[[Client], Awaitable[object]]] = {
    "remove": lambda cache: cache.unsorted_set(KEY).remove("a"),
    "add if present": lambda cache: cache.unsorted_set(KEY).add("c", if_present=True),
    "delete": lambda cache: cache.delete(KEY),
    "invalidate tag": lambda cache: cache.invalidate_tag("t"),
    "invalidate prefix": lambda cache: cache.invalidate_prefix("near:"),
}


def evict(cluster: Cluster) -> None:
    for server in cluster.servers.values():
        assert node_of(server).shard.store.drop(KEY)


@pytest.mark.slow
@both_routings
@pytest.mark.parametrize("is_evicted", [False, True])
async def test_a_copy_is_dropped_when_another_client_changes_its_collection(
    cluster: Cluster, routing: Routing, is_evicted: bool
) -> None:
    cache, other = await cluster.near(routing), await cluster.client()
    group = cache.unsorted_set(KEY)
    for change in CHANGES.values():
        await group.add("a", "b", tags=["t"])
        await kept(cluster, group.members)
        await kept(cluster, group.size)
        if is_evicted:
            evict(cluster)
        await change(other)
        await until(lambda: not len(copies_of(cache)))
        members = await other.unsorted_set(KEY).members()
        assert (await group.members(), await group.size()) == (members, len(members))


@pytest.mark.slow
async def test_a_client_reads_its_own_writes_and_loads_without_events(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def load(_: str) -> list[bytes]:
        return [b"x", b"y", b"z"]

    cache = await cluster.near("proxy")
    monkeypatch.setattr("cacheservice.server.tracking.tracker.Tracker._queue", lambda *_: None)
    recent = cache.list(KEY)
    for size in (1, 2):
        await recent.push(b"a")
        assert await kept(cluster, recent.size) == size
    evict(cluster)
    assert await recent.get_or_load(load) == [b"x", b"y", b"z"]
    assert await recent.size() == 3
    assert await kept(cluster, partial(recent.get_or_load, load)) == [b"x", b"y", b"z"]


async def test_a_response_outlives_neither_the_hash_nor_a_field(cluster: Cluster) -> None:
    for ttl, field_ttl in [(600, None), (None, 600), (600, 6_000), (6_000, 600)]:
        cache = await cluster.near()
        fields, copies = cache.hash(KEY), copies_of(cache)
        await cache.delete(KEY)
        await fields.set({"a": b"1"}, ttl=ttl, field_ttl=field_ttl)
        await kept(cluster, fields.size)
        [request] = cached_requests(copies, KEY)
        set_clock_ahead(copies, 300)
        assert copies.get_response(KEY, request) is not None
        set_clock_ahead(copies, 600)
        assert copies.get_response(KEY, request) is None


async def test_uncacheable_reads_always_reach_a_node(cluster: Cluster) -> None:
    cache = await cluster.near()
    group, far = cache.unsorted_set("near:{1}"), cache.unsorted_set("far:{1}")
    await group.add("a")
    await far.add("b")
    await kept(cluster, group.members)
    reads: list[Read] = [group.random, partial(group.union, far.key), far.members]
    for read in reads * 2:
        before = await cluster.asked(cache)
        await read()
        assert await cluster.asked(cache) > before


async def test_reads_of_another_kind_do_not_see_the_copy(cluster: Cluster) -> None:
    cache = await cluster.near()
    await cache.unsorted_set(KEY).add("a")
    await kept(cluster, cache.unsorted_set(KEY).members)
    reads: list[Read] = [partial(cache.get, KEY), partial(cache.get_many, [KEY]), cache.hash(KEY).all]
    for read in reads:
        with pytest.raises(WrongKind):
            await read()


@pytest.mark.slow
async def test_a_feed_and_its_posts_are_kept_apart(cluster: Cluster) -> None:
    cache = await cluster.near()
    feed = cache.sorted_set(KEY, int)
    await feed.add({7: 1})
    assert await feed.entries("near:post:") == [(7, None)]
    for text in (b"first", b"edited"):
        await cache.set("near:post:7", text)
        assert await kept(cluster, partial(feed.entries, "near:post:")) == [(7, text)]
    assert await cache.sorted_set("near:none").entries("near:post:") == []
    threads = SyncClient(cluster.address("n1"), timeout=10, near_cache=NearCache())
    try:
        read = partial(asyncio.to_thread, threads.sorted_set(KEY, int).entries, "near:post:")
        assert await kept(cluster, read) == [(7, b"edited")]
    finally:
        await asyncio.to_thread(threads.close)


async def test_a_feed_that_a_read_finds_evicted_is_loaded_again(cluster: Cluster) -> None:
    """As `read` in clients/examples/social_feed.py does it."""

    async def load(_: str) -> dict[str, float]:
        return {"a": 1}

    feed = (await cluster.near()).sorted_set(KEY)
    await kept(cluster, partial(feed.get_or_load, load))
    evict(cluster)
    assert await feed.entries("post:") == []
    await feed.get_or_load(load)
    assert await feed.entries("post:") == [("a", None)]


@pytest.mark.parametrize("key", [KEY, "far:1"])
async def test_a_member_that_is_too_long_for_a_key_has_no_value(cluster: Cluster, key: str) -> None:
    feed, member = (await cluster.near()).sorted_set(key), "a" * MAX_MEMBER_BYTES
    await feed.add({member: 1})
    assert await feed.entries("post:") == [(member, None)]


async def test_the_primary_allows_a_copy_through_any_node_but_only_if_asked(
    cluster: Cluster, stack: AsyncExitStack
) -> None:
    await (await cluster.client()).list(KEY).push(b"a")
    for server in cluster.servers.values():
        stub = collection_stub(await channel_to(stack, server))
        for for_copy in (False, True):
            response = await stub.ListRange(pb.ListRangeRequest(key=KEY, for_copy=for_copy))
            assert response.elements == [b"a"]
            assert response.HasField("copy_terms") == for_copy


@pytest.mark.parametrize(
    ("terms", "calls"), [(pb.CopyTerms(ring_epoch=1), 1), (pb.CopyTerms(ring_epoch=2), 3), (None, 3)]
)
async def test_a_copy_needs_terms_of_the_same_ring_and_cannot_be_changed(
    terms: pb.CopyTerms | None, calls: int
) -> None:
    near = TrackedReads(NearCache(), nearest=False)
    near.store.live_until, near.store.ring_epoch = inf, 1
    sent = []

    async def send(key: str, _: object) -> pb.ListRangeResponse:
        sent.append(key)
        return pb.ListRangeResponse(elements=[b"a"], size=1, version=1, copy_terms=terms)

    for _attempt in range(3):
        response = await near.read_collection(KEY, pb.ListRangeRequest(key=KEY, unlimited=True), send)
        assert response.elements.pop() == b"a"
    assert len(sent) == calls
