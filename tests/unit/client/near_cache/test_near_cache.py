"""The client's near cache, against real nodes."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.client import Client, JsonCodec, NearCache, Outcome, SyncClient
from cacheservice.client.batching.batch import ReadBatch, VersionedReadBatch
from cacheservice.client.batching.callers import MultiKeyCaller
from cacheservice.client.batching.router import Router
from cacheservice.client.near_cache.copies import PROCESS_BYTES, Copies, Copy, Lease
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.node.invalidation.sweeps import Sweeps
from cacheservice.ring import Ring, RingMember
from cacheservice.testing import LocalCluster, wait_until
from tests.unit.client.internals import peek_copy, remembered_changes, router_of, set_clock_ahead
from tests.unit.client.leaving import TIMES, pending, request_of, taken
from tests.unit.client.near_cache.cluster import (
    DEADLINE_SECONDS,
    Cluster,
    Routing,
    copies_of,
    hears,
    only_in_this_thread,
    tracked_store,
    until,
)
from tests.unit.server.internals import allow_watches, evict_entries, gateway_of, stop_watches, watch_count
from tests.unit.server.reports import stats_of

NAMES = ("n1", "n2", "n3")


async def kept(cache: Client, key: str) -> bytes | None:
    """Reads until there is a copy; that one."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while copies_of(cache).get(key) is None:
            await cache.get(key)
    value: bytes | None = copies_of(cache).get(key)
    return value


async def dropped(cache: Client, key: str) -> None:
    await until(lambda: copies_of(cache).find(key) is None)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        yield Cluster(stack)


@pytest.fixture(params=["direct", "proxy"])
def routing(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.mark.slow
async def test_a_repeated_read_is_served_from_the_near_cache(cluster: Cluster, routing: Routing) -> None:
    await cluster.start(*NAMES)
    other = await cluster.client()
    values = {f"near:{number}": str(number).encode() for number in range(100)} | {"near:empty": b""}
    await other.set_many({**values, "far": b"v"})
    cache = await cluster.near(routing)
    await holding(cache, *values)
    before = await cluster.asked(cache)
    assert [await cache.get(key) for key in values] == list(values.values())
    assert await cache.get_many(values) == values
    assert await cluster.asked(cache) == before
    assert await cache.get_many([*values, "far", "near:missing"]) == {**values, "far": b"v"}
    assert await cluster.asked(cache) == before + 2
    assert (await cache.lookup("near:1")).value == b"1"
    assert await cluster.asked(cache) == before + 3
    assert await cache.get("far") == b"v"
    assert copies_of(cache).get("far") is None
    assert await cache.get("near:missing too", b"default") == b"default"
    assert await cluster.asked(cache) == before + 5


CHANGES: dict[str, Callable[[Client], Awaitable[object]]] = {
    "set": lambda other: other.set("near:1", b"9"),
    "set if present": lambda other: other.set("near:1", b"9", if_present=True),
    "delete": lambda other: other.delete("near:1"),
    "touch": lambda other: other.touch("near:1", 60),
    "incr": lambda other: other.incr("near:1"),
    "set many": lambda other: other.set_many({"near:1": b"9", "other": b""}),
    "delete many": lambda other: other.delete_many(["near:1", "other"]),
    "invalidate tag": lambda other: other.invalidate_tag("t"),
    "invalidate prefix": lambda other: other.invalidate_prefix("near:"),
}


async def test_a_copy_is_dropped_when_another_client_changes_its_key(
    cluster: Cluster, routing: Routing
) -> None:
    await cluster.start("n1", "n2")
    other = await cluster.client()
    for name, change in CHANGES.items():
        await other.set("near:1", b"1", tags=["t"])
        cache = await cluster.near(routing)
        assert await kept(cache, "near:1") == b"1"
        await change(other)
        await dropped(cache, "near:1")
        assert await cache.get("near:1") == await other.get("near:1"), name
        await cache.close()


@pytest.mark.parametrize("change", CHANGES)
async def test_a_client_reads_its_own_writes(cluster: Cluster, change: str) -> None:
    await cluster.start("n1")
    other = await cluster.client()
    await other.set("near:1", b"1", tags=["t"])
    cache = await cluster.near()
    assert await kept(cache, "near:1") == b"1"
    await CHANGES[change](cache)
    assert copies_of(cache).get("near:1") is None
    assert await cache.get("near:1") == await other.get("near:1")


@pytest.mark.parametrize("change", ["set", "delete", "invalidate tag", "invalidate prefix"])
async def test_a_response_that_a_change_overtook_is_not_kept(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """The node answers, another client changes the entry, and only then the answer is taken."""
    await cluster.start("n1")
    other = await cluster.client()
    await other.set("near:1", b"1", tags=["t"])
    cache = await cluster.near("proxy")
    answered, let_go = asyncio.Event(), asyncio.Event()

    class HeldUp:
        """The exchange, whose answers to reads of many are taken late."""

        def __init__(self, exchange: Router) -> None:
            self._exchange = exchange

        def __getattr__(self, name: str) -> Any:
            return getattr(self._exchange, name)

        async def read_many(self, *arguments: Any, **options: Any) -> Any:
            found = await self._exchange.read_many(*arguments, **options)
            answered.set()
            await let_go.wait()
            return found

    monkeypatch.setattr(cache, "_opened", HeldUp(router_of(cache)))
    reading = asyncio.create_task(cache.get("near:1"))
    await answered.wait()
    before = tracked_store(cache).begin()[:2]  # The ticket without its time.
    await CHANGES[change](other)
    await until(lambda: tracked_store(cache).begin()[:2] != before)
    let_go.set()
    assert await reading == b"1"
    assert copies_of(cache).get("near:1") is None
    assert await cache.get("near:1") == await other.get("near:1")


async def test_an_absence_is_kept_but_no_stale_value(cluster: Cluster, routing: Routing) -> None:
    await cluster.start("n1")
    other = await cluster.client()
    cache = await cluster.near(routing)
    await other.set("near:1", b"1", ttl=0.001, stale=60)
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (await other.lookup("near:1")).outcome is not Outcome.STALE:
            await asyncio.sleep(0.01)
    absent = pb.SetRequest(key="near:2", absent=True, ttl_seconds=60)
    await other.nodes.at(cluster.address("n1")).driver.Set(absent)
    await holding(cache, "near:2")
    for _ in range(2):
        assert await cache.get("near:1") == b"1"
        assert await cache.get("near:2") is None
        assert await cache.get_many(["near:1", "near:2"]) == {"near:1": b"1"}
    assert await other.get("near:2", b"default") == b"default"
    assert await other.get_many(["near:1", "near:2"]) == {"near:1": b"1"}
    assert (await other.lookup("near:2")).found is False
    assert len(copies_of(cache)) == 1
    assert copies_of(cache).get("near:1") is None


async def test_a_copy_goes_when_its_entry_expires(cluster: Cluster) -> None:
    await cluster.start("n1")
    cache = await cluster.near()
    await cache.set("near:1", b"1", ttl=600)
    assert await kept(cache, "near:1") == b"1"
    copies = copies_of(cache)
    set_clock_ahead(copies, 300)
    assert copies.get("near:1") == b"1"
    set_clock_ahead(copies, 600)
    assert copies.get("near:1") is None


@pytest.mark.slow
async def test_copies_are_read_from_the_primary(cluster: Cluster) -> None:
    await cluster.start(*NAMES)
    ring = Ring([RingMember(name, name) for name in NAMES])
    other = await cluster.client()
    cache = await cluster.near(zone="n1", read_preference="nearest")
    key = next(
        f"near:{i}"
        for i in range(1_000)
        if ring.owners(f"near:{i}", 2)[0] != "n1" in ring.owners(f"near:{i}", 2)
    )
    await other.set(key, b"v")
    assert await kept(cache, key) == b"v"


@pytest.mark.slow
async def test_everything_is_dropped_when_a_stream_ends_and_kept_again_when_all_are_heard(
    cluster: Cluster,
) -> None:
    await cluster.start("n1", "n2")
    cache = await cluster.near("proxy")
    keys = [f"near:{number}" for number in range(20)]
    await cache.set_many(dict.fromkeys(keys, b"v"))
    for key in keys:
        await kept(cache, key)
    stop_watches(cluster.servers["n2"])
    await until(lambda: not len(copies_of(cache)))
    assert await cache.get_many(keys) == dict.fromkeys(keys, b"v")
    await until(lambda: not tracked_store(cache).live_until)
    allow_watches(cluster.servers["n2"])
    await hears(cache)
    assert await kept(cache, keys[0]) == b"v"


@pytest.mark.slow
async def test_a_node_that_joins_or_leaves_is_heard_before_copies_are_kept_again(cluster: Cluster) -> None:
    await cluster.start("n1", "n2")
    cache, other = await cluster.near("proxy"), await cluster.client()
    keys = [f"near:{number}" for number in range(50)]
    number = 0

    async def changes_are_heard() -> None:
        nonlocal number
        for key in keys:
            number += 1
            await other.set(key, str(number).encode())
        for key in keys:
            value = await kept(cache, key)
            assert value == await other.get(key)
            number += 1
            await other.set(key, str(number).encode())
            await dropped(cache, key)

    await changes_are_heard()
    await kept(cache, keys[0])
    epoch = tracked_store(cache).ring_epoch
    await cluster.start("n3")
    await until(lambda: tracked_store(cache).ring_epoch != epoch)
    await hears(cache)
    assert copies_of(cache).get(keys[0]) is None
    await changes_are_heard()
    await kept(cache, keys[0])
    epoch = tracked_store(cache).ring_epoch
    await cluster.servers.pop("n2").stop()
    await until(lambda: tracked_store(cache).ring_epoch != epoch)
    await hears(cache)
    assert copies_of(cache).get(keys[0]) is None
    await changes_are_heard()


async def holding(cache: Client, *keys: str) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while None in map(copies_of(cache).get, keys):
            await cache.get_many(keys)


async def test_a_client_hears_only_of_its_copies(cluster: Cluster, routing: Routing) -> None:
    await cluster.start("n1", "n2")
    other = await cluster.client()
    for change in ["set", "invalidate tag", "invalidate prefix"]:
        await other.set("near:1", b"1", tags=["t"])
        await other.set("stays", b"2", tags=["u"])
        cache = await cluster.client(routing=routing, near_cache=NearCache())
        await holding(cache, "near:1", "stays")
        await other.set("{near:1}unread", b"3", tags=["t"])
        await CHANGES[change](other)
        await dropped(cache, "near:1")
        assert copies_of(cache).get("stays") == b"2"
        assert routing == "direct" or "{near:1}unread" not in remembered_changes(tracked_store(cache)), change
        await cache.close()


async def test_an_invalidation_by_a_client_keeps_its_unrelated_copies(cluster: Cluster) -> None:
    await cluster.start("n1")
    cache = await cluster.near()
    await cache.set("near:1", b"1", tags=["t"])
    await cache.set("near:2", b"2")
    await holding(cache, "near:1", "near:2")
    await cache.invalidate_tag("t")
    before = await cluster.asked(cache)
    assert await cache.get("near:2") == b"2"
    assert await cluster.asked(cache) == before
    assert len(copies_of(cache)) == 1


@pytest.mark.parametrize("how", ["eviction", "large invalidation"])
async def test_a_copy_goes_with_its_entry_on_any_node(
    cluster: Cluster, routing: Routing, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    """An invalidation would not find an evicted entry."""
    monkeypatch.setattr("cacheservice.node.shard.events.MAX_SWEPT", 0)
    async with LocalCluster(2, replication_factor=1) as nodes, Client(nodes.addresses, timeout=60) as other:
        cluster.servers = nodes.servers
        values = {f"near:{number}": b"v" for number in range(20)}
        await other.set_many(values)
        cache = await cluster.near(routing)
        await holding(cache, *values)
        for server in nodes.servers.values() if how == "eviction" else ():
            evict_entries(server, "near:")
        await other.invalidate_prefix("near:")
        await until(lambda: not len(copies_of(cache)))


@pytest.mark.parametrize("by", ["tag", "prefix"])
async def test_neither_copies_nor_scans_wait_for_a_long_sweep(
    cluster: Cluster, routing: Routing, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    monkeypatch.setattr(Sweeps, "remove", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr("cacheservice.node.invalidation.coordination.SWEEP_WAIT_DIVISOR", 10**9)
    await cluster.start("n1")
    cache, other = await cluster.near(routing), await cluster.client()
    await other.set("near:1", b"1", tags=["t"])
    await other.set("near:2", b"2")
    await holding(cache, "near:1", "near:2")
    await (other.invalidate_tag("t") if by == "tag" else other.invalidate_prefix("near:1"))
    left = int(routing == "direct")
    await until(lambda: len(copies_of(cache)) == left)
    assert [each.key async for each in other.scan()] == ["near:2"]
    assert await cache.get("near:1") is None


@pytest.mark.parametrize(
    ("routing", "resource"),
    [
        ("direct", "holders of keys"),
        ("direct", "near caches"),
        ("proxy", "readers of keys"),
        ("proxy", "tracking clients"),
    ],
)
async def test_a_node_without_room_has_copies_dropped(
    cluster: Cluster, routing: Routing, resource: str
) -> None:
    await cluster.start("n1")
    cache, other = await cluster.near(routing), await cluster.client()
    await other.set_many({"near:1": b"1", "near:2": b"2"})
    await holding(cache, "near:1", "near:2")
    budget = gateway_of(cluster.servers["n1"]).budgets.by_resource[resource]
    budget.limit = 0
    await other.delete("near:2")
    await cache.get("near:3")
    await cache.get("near:3")
    await dropped(cache, "near:1")
    await cache.close()
    await until(lambda: not budget.total)


async def test_a_refused_client_asks_again(
    cluster: Cluster, routing: Routing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.client.near_cache.holder.RETRY_SECONDS", 0.01)
    monkeypatch.setattr("cacheservice.client.near_cache.tracked.watch.RETRY_SECONDS", 0.01)
    await cluster.start("n1")
    resource = "near caches" if routing == "direct" else "tracking clients"
    budget = gateway_of(cluster.servers["n1"]).budgets.by_resource[resource]
    limit, budget.limit = budget.limit, 0
    cache, other = await cluster.client(routing=routing, near_cache=NearCache()), await cluster.client()
    for value in (b"1", b"2"):
        await other.set("k", value)
        assert await cache.get("k") == value
    await other.set("k", b"3")
    budget.limit = limit
    await hears(cache)
    assert await kept(cache, "k") == b"3"


@pytest.mark.usefixtures("transport")
async def test_clients_share_one_watch(cluster: Cluster) -> None:
    await cluster.start("n1")
    caches = [await cluster.near("proxy") for _ in range(3)]
    assert watch_count(cluster.servers["n1"]) == 1
    for cache in caches:
        await cache.close()
    await until(lambda: not watch_count(cluster.servers["n1"]))


async def test_without_watch_nothing_is_served(cluster: Cluster) -> None:
    await cluster.start("n1")
    stop_watches(cluster.servers["n1"])
    cache = await cluster.client(routing="proxy", near_cache=NearCache())
    await cache.set("a", b"v")
    for _ in range(3):
        assert await cache.get("a") == b"v"
    assert copies_of(cache).get("a") is None


@pytest.fixture
async def threads(cluster: Cluster, routing: Routing) -> AsyncIterator[SyncClient]:
    """A SyncClient with copies of the keys a and b, whose background thread pauses."""
    await cluster.start("n1")
    await (await cluster.client()).set_many({"a": b"1", "b": b"2"})
    cache: SyncClient = SyncClient(cluster.address("n1"), routing=routing, timeout=20, near_cache=NearCache())
    is_held, may_go_on = threading.Event(), threading.Event()

    async def hold(client: Client) -> None:
        for key in "ab":
            await kept(client, key)
        is_held.set()
        assert may_go_on.wait(DEADLINE_SECONDS)

    holding = asyncio.create_task(cache.acall(hold))
    await until(is_held.is_set)
    yield cache
    may_go_on.set()
    await asyncio.to_thread(cache.close)
    await holding


@pytest.mark.usefixtures("transport")
async def test_a_namespace_turns_the_near_cache_on_and_other_calls_stay_in_their_thread() -> None:
    def use(cache: SyncClient) -> None:
        cache.set_many({"exact:1": b"1", "plain:1": b"1"})
        wait_until(lambda: cache.get("exact:1") and cache.near_cache_stats.hits, "a copy serves a read")
        for value in (b"2", b"3"):
            with only_in_this_thread(cache):
                cache.set("exact:1", value)
                assert (cache.get("exact:1"), cache.get("plain:1")) == (value, b"1")
                assert cache.get_or_load("plain:1", bytes) == b"1"
                assert cache.delete("exact:2") is False
            wait_until(lambda: cache.get("exact:1") and peek_copy(cache, "exact:1"), "there is a copy")

    async with LocalCluster(namespaces={"exact": {"near_cache": True}}) as nodes:
        cache = SyncClient(nodes.addresses, timeout=20)
        try:
            await asyncio.to_thread(use, cache)
        finally:
            await asyncio.to_thread(cache.close)


def test_the_clients_of_a_process_share_the_default_size() -> None:
    first, second, own = Copies(None), Copies(None), Copies(PROCESS_BYTES)
    for copies in (first, own, second):
        for key in "abc":
            copy = Copy(key, Lease(), 0)
            copy.set_value(bytes(PROCESS_BYTES // 5))
            copies.add(copy)
    assert [len(each) for each in (first, second, own)] == [3, 1, 3]


async def test_a_hit_stays_in_the_calling_thread(threads: SyncClient) -> None:
    def load(_: object) -> Any:
        raise AssertionError

    assert threads.get("a") == threads.get_or_load("a", load) == b"1"
    assert threads.with_codec(JsonCodec()).get("a") == 1
    assert threads.cached("{_}", codec=JsonCodec())(load)("b") == 2
    assert threads.get_many(["a", "b"]) == {"a": b"1", "b": b"2"}
    assert threads.get_or_load_many(["a", "b"], load) == {"a": b"1", "b": b"2"}


async def test_a_hit_does_not_overtake_a_write_that_was_given_up(threads: SyncClient) -> None:
    write = asyncio.create_task(threads.acall(lambda client: client.set("a", b"3")))
    await asyncio.sleep(0)
    assert peek_copy(threads, "a") == b"1"
    write.cancel()
    await asyncio.wait([write])
    assert peek_copy(threads, "a") is None


async def test_a_process_that_was_forked_without_hooks_serves_no_copy(
    threads: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", os.getppid)
        assert peek_copy(threads, "a") is None


async def test_threads_see_their_own_writes_and_loaders_ask_a_node(cluster: Cluster) -> None:
    await cluster.start("n1")
    cache: SyncClient = SyncClient(cluster.address("n1"), timeout=20, near_cache=NearCache())

    def write_and_read(key: str) -> None:
        for value in (b"1", b"2", b"3"):
            cache.set(key, value)
            assert cache.get(key) == value
            wait_until(lambda: cache.get(key) and peek_copy(cache, key), "there is a copy")

    def load(_: str) -> bytes:
        assert (cache.get("a"), cache.get_many(["a"])) == (b"3", {"a": b"3"})
        return b"v"

    try:
        await asyncio.gather(*(asyncio.to_thread(write_and_read, key) for key in "abc"))
        other = await cluster.client()
        before = await cluster.asked(other)
        await asyncio.to_thread(cache.get_or_load, "d", load)
        assert await cluster.asked(other) == before + 3
    finally:
        await asyncio.to_thread(cache.close)


async def test_reads_of_one_kind_leave_together() -> None:
    loop = asyncio.get_running_loop()
    waiting = pending()
    for number, kind in enumerate([ReadBatch, ReadBatch, VersionedReadBatch, VersionedReadBatch]):
        waiting.add(kind([str(number)], MultiKeyCaller(loop.create_future(), 1), TIMES))
    left = taken(waiting, multi_key_in_flight=100)
    assert [(type(batch), batch.keys) for batch in left] == [
        (ReadBatch, ["0", "1"]),
        (VersionedReadBatch, ["2", "3"]),
    ]
    request = request_of(left[1])
    assert (list(request.get.keys), request.get.values_only) == (["2", "3"], False)


@pytest.mark.slow
async def test_strict_keys_are_never_kept(routing: Routing) -> None:
    async def hits() -> int:
        return sum([(await stats_of(server)).hits for server in nodes.servers.values()])

    async with (
        LocalCluster(3, namespaces={"lock": {"consistency": "strict"}}) as nodes,
        Client(nodes.addresses, timeout=60, routing=routing, near_cache=NearCache()) as cache,
    ):
        await cache.set_many({"lock:a": b"1", "other": b"2"})
        await cache.hash("lock:h").set({"field": b"3"})
        assert await kept(cache, "other") == b"2"
        assert await cache.get("lock:a") == b"1"
        assert await cache.hash("lock:h").get("field") == b"3"
        before = await hits()
        await cache.get("lock:a")
        await cache.hash("lock:h").get("field")
        assert await hits() >= before + 2


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["lru", "lfu", "s3fifo", "adaptive"])
async def test_a_key_that_is_read_only_from_its_copy_is_not_evicted(
    policy: str, routing: Routing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.client.near_cache.stream.REPORT_SECONDS", 0.001)
    async with (
        LocalCluster(max_memory=4 << 20, policy=policy) as nodes,
        Client(
            nodes.addresses, routing=routing, timeout=20, near_cache=NearCache(prefixes=("near:",))
        ) as cache,
    ):
        await cache.set_many({"near:used": b"v", "near:unused": b"v"})
        await hears(cache)
        await holding(cache, "near:used", "near:unused")
        for batch in range(200):
            await cache.set_many({f"{batch}-{number}": bytes(10_000) for number in range(10)})
            assert await cache.get("near:used") == b"v"
        if policy == "lru":  # The others prefer any entry that was read to those that never were.
            assert await cache.get("near:unused") is None
