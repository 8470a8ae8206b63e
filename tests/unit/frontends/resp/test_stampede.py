import asyncio

import pytest

from cacheservice.errors import Overloaded
from cacheservice.node.loading.lease_waits import LeaseWaits
from cacheservice.store import is_provisional, load_ms_of
from tests.unit.frontends.resp.clients import RedisCluster, redis_cluster
from tests.unit.server.internals import lease_polls_started, node_of
from tests.unit.server.reports import stats_of, usage_of
from tests.waiting import until


async def until_waiting(cluster: RedisCluster, count: int) -> None:
    while sum([(await stats_of(server)).waiting for server in cluster.servers.values()]) != count:
        await asyncio.sleep(0.001)


@pytest.mark.slow
async def test_one_reader_in_the_cluster_loads_and_any_connection_may_write() -> None:
    async with redis_cluster(
        3, namespaces={"@db1": {"redis_load_wait_seconds": 60, "lease_seconds": 600}}
    ) as cluster:
        writer, *readers = clients = [await cluster.connect(node) for node in [*cluster.servers] * 3]
        for client in clients:
            assert await client("GET :1:name") is None
            await client("SELECT 1")
        for options in ("", "NX EX 600"):
            replies = asyncio.gather(*[reader("GET :1:name") for reader in readers])
            await until_waiting(cluster, len(readers) - 1)
            assert await writer(f"SET :1:name loaded {options}") == b"OK"
            assert [reply for reply in await replies if reply != b"loaded"] == [None]
            copies = [
                node_of(server).shard.store.peek("@db1::1:name", 0) for server in cluster.servers.values()
            ]
            assert [load_ms_of(copy) > 0 for copy in copies if copy] == [True, True]
            await writer("DEL :1:name")
            del readers[replies.result().index(None)]


async def test_a_shared_connection_does_not_wait_for_its_own_set() -> None:
    async with redis_cluster(redis_load_wait_seconds=60, lease_seconds=600) as cluster, asyncio.timeout(50):
        loader, shared = await cluster.connect(), await cluster.connect()
        assert [await loader(f"GET {key}") for key in "aab"] == [None] * 3
        assert await shared.pipeline("GET a", "SET a v") == [None, b"OK"]
        shared.send("GET b")
        await until_waiting(cluster, 1)
        assert [await shared("SET b v"), await shared.receive()] == [None, b"OK"]
        await until_waiting(cluster, 0)


@pytest.mark.parametrize("condition", ["", "NX"])
async def test_the_others_get_the_stale_value(condition: str) -> None:
    async with redis_cluster(redis_load_wait_seconds=60, lease_seconds=600, stale_seconds=600) as cluster:
        loader, other = await cluster.connect(), await cluster.connect()
        await loader.pipeline("GET k", f"SET k old PX 1 {condition}")
        while await loader("GET k"):
            pass
        assert await other.pipeline("GET k", "GET k") == [b"old", b"old"]
        assert await loader(f"SET k new {condition}") == b"OK"
        assert await other("GET k") == b"new"


async def test_a_key_that_nobody_writes_is_awaited_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.frontends.resp.stampede.PAUSE_SECONDS", 600)
    async with redis_cluster(
        redis_load_wait_seconds=0.01, lease_seconds=600, http_listen="127.0.0.1:0"
    ) as cluster:
        assert [await (await cluster.connect())("GET k") for _ in range(4)] == [None] * 4
        assert lease_polls_started(cluster.servers["n1"]) <= 1
        await cluster.clients[0].pipeline("SET k late", "GET k")
        assert not await usage_of(cluster.servers["n1"], "redis loads")


async def test_no_command_extends_an_entry_beyond_its_settle_window() -> None:
    async with redis_cluster(2, settle_seconds=600) as cluster:
        client = await cluster.connect()
        for fill in ("SET {k} v", "SET {k} v KEEPTTL", "SETNX {k} v", "HSET {k} f v", "RPUSH {k} v"):
            await client.pipeline("DEL {k}", fill, "EXPIRE {k} 9000", fill, "PERSIST {k}", "RENAME {k} {k}2")
            assert await client("TTL {k}2") in range(1, 601), fill
            copies = [node_of(server).shard.store.peek("{k}2", 0) for server in cluster.servers.values()]
            assert all(copy and is_provisional(copy) for copy in copies)
        await client("SET lock v NX EX 9000")
        assert await client("TTL lock") in range(601, 9001)


async def test_a_miss_without_a_permit_waits_for_one_or_is_refused() -> None:
    async with redis_cluster(
        redis_load_wait_seconds=60, lease_seconds=600, max_concurrent_loads=1
    ) as cluster:
        loader, waiter, shared = [await cluster.connect() for _ in range(3)]
        assert await loader.pipeline("GET a", "GET b") == [None, None]  # One load.
        waiter.send("GET c")
        await until_waiting(cluster, 1)
        for reply in await shared.pipeline("GET d", "GET e"):
            assert "(max_concurrent_loads) (ORIGIN_BUSY)" in str(reply)
        assert [await loader("SET a v"), await waiter.receive()] == [b"OK", None]


async def test_an_overloaded_node_answers_nil_only_without_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object) -> None:
        raise Overloaded("too many requests")

    namespaces = {"limited": {"max_concurrent_loads": 9}}
    async with redis_cluster(redis_load_wait_seconds=60, lease_seconds=600, namespaces=namespaces) as cluster:
        loader, other = await cluster.connect(), await cluster.connect()
        await loader.pipeline("GET a", "GET limited:a")
        monkeypatch.setattr(LeaseWaits, "wait_for_loads", refuse)
        assert await other("GET a") is None
        assert "too many requests" in str(await other("GET limited:a"))


async def test_under_a_limit_a_pooled_connection_passes_as_the_loader_only_once() -> None:
    async with redis_cluster(
        redis_load_wait_seconds=60, lease_seconds=600, max_concurrent_loads=9
    ) as cluster:
        pooled, other = await cluster.connect(), await cluster.connect()
        assert [await pooled("GET a"), await pooled("GET a")] == [None, None]
        reader = asyncio.create_task(pooled("GET a"))
        await until(lambda: reader.done() or lease_polls_started(cluster.servers["n1"]))
        assert [await other("SET a v"), await reader] == [b"OK", b"v"]


@pytest.mark.parametrize("node", ["n1", "n2"])
async def test_under_a_limit_each_caller_of_a_shared_connection_needs_a_permit(node: str) -> None:
    async with redis_cluster(
        2, redis_load_wait_seconds=60, lease_seconds=600, max_concurrent_loads=8
    ) as cluster:
        shared, other = await cluster.connect(node), await cluster.connect(node)
        replies = await shared.pipeline(*["GET a"] * 20)
        assert [reply and "ORIGIN_BUSY" in str(reply) for reply in replies] == [None] * 5 + [True] * 15
        other.send("GET a")
        await until(lambda: lease_polls_started(cluster.servers[node]))
        assert "ORIGIN_BUSY" in str(await other("PING"))  # The reply to the interrupted GET.


@pytest.mark.parametrize("since", [["GET b"], ["GET b", "GET c"]])
async def test_under_a_limit_a_connection_that_has_missed_again_is_not_the_loader(since: list[str]) -> None:
    async with redis_cluster(
        redis_load_wait_seconds=60, lease_seconds=600, max_concurrent_loads=9
    ) as cluster:
        shared, other = await cluster.connect(), await cluster.connect()
        assert not any([await shared("GET a"), *await shared.pipeline(*since)])
        reader = asyncio.create_task(shared("GET a"))
        await until(lambda: reader.done() or lease_polls_started(cluster.servers["n1"]))
        assert [await other("SET a v"), await reader] == [b"OK", b"v"]


async def test_the_first_loader_may_look_again_after_others_have_loaded_beside_it() -> None:
    async with redis_cluster(
        redis_load_wait_seconds=60, lease_seconds=600, max_concurrent_loads=4
    ) as cluster:
        loader, shared = await cluster.connect(), await cluster.connect()
        assert not any([await loader("GET a"), *await shared.pipeline("GET a", "GET a")])
        assert await asyncio.wait_for(loader("GET a"), 50) is None
