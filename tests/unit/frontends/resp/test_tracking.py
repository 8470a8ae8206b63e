import asyncio
from typing import Any

import pytest

from cacheservice.client import Client
from cacheservice.driver.v1.driver_pb2 import WatchRequest, WatchResponse
from cacheservice.frontends.resp import tracking
from cacheservice.server.tracking import feed as change_feed
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import announce_drain, node_of
from tests.unit.server.reports import usage_of

FLUSH = [b"invalidate", None]


@pytest.fixture(autouse=True)
def patient_feed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_feed, "SILENCE_MS", 60_000)


async def tracked(cluster: RedisCluster, options: str = "") -> RedisClient:
    client = await cluster.connect()
    assert (await client.pipeline("HELLO 3", f"CLIENT TRACKING ON {options}"))[1] == b"OK"
    return client


def invalidation(name: str) -> list[Any]:
    return [b"invalidate", [name.encode()]]


@pytest.mark.slow
async def test_a_read_that_races_with_a_write_on_another_node_is_new_or_invalidated() -> None:
    async with redis_cluster(3) as cluster:
        reader, writer = await tracked(cluster), await cluster.connect("n2")
        for key in "abcdefghijklmnop":
            reader.send(f"GET {key}")
            await writer(f"SET {key} new")
            while isinstance(copy := await reader.receive(), list):
                pass
            while copy != b"new" and await reader.receive() not in (invalidation(key), FLUSH):
                pass
        await cluster.remove("n3")
        while await reader.receive() != FLUSH:
            pass


@pytest.mark.slow
async def test_a_primary_that_drains_is_heard_and_is_not_missed_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def keep_copy(reader: RedisClient, mode: str) -> None:
        """Reads the key until no invalidation follows."""
        while True:
            reader.send(*["CLIENT CACHING YES"] * (mode == "OPTIN"), f"GET {key}", "PING")
            last = None
            while (reply := await reader.receive()) != b"PONG":
                last = reply
            if not isinstance(last, list):
                return

    async with redis_cluster(2, replication_factor=1) as cluster, asyncio.timeout(20):
        staying, leaving = node_of(cluster.servers["n1"]), node_of(cluster.servers["n2"])
        key = next(filter(leaving.ownership.is_primary, map(str, range(100))))
        writer = await cluster.connect()
        await writer(f"SET {key} old")
        # This holds up the handoff.
        monkeypatch.setattr(type(leaving), "is_restoring", property(lambda node: node is leaving))
        await announce_drain(cluster.servers["n2"])
        while not (staying.ownership.configuration.is_moving and len(staying.peers.view.ring.members) == 1):
            await writer("PING")
        readers = {mode: await tracked(cluster, mode) for mode in ("", "BCAST", "OPTIN")}
        for mode, reader in readers.items():
            await keep_copy(reader, mode)
        async with Client(cluster.addresses[:1]) as cache:
            await cache.invalidate_prefix(key)
        for reader in readers.values():
            assert await reader.receive() in (invalidation(key), FLUSH)
        assert leaving.ownership.is_primary(key)
        await cluster.remove("n2")
        await cluster.wait_converged()
        for mode, reader in readers.items():
            await keep_copy(reader, mode)


async def test_a_client_hears_of_its_own_write_before_its_next_reply(cluster: RedisCluster) -> None:
    reader = await tracked(cluster)
    assert await reader.pipeline("SELECT 1", "GET k", "SET k v", "PING") == [
        b"OK",
        None,
        b"OK",
        invalidation("k"),
    ]


@pytest.mark.parametrize(("mode", "answer", "expected"), [("OPTIN", "YES", "a"), ("OPTOUT", "NO", "b")])
async def test_caching_applies_to_the_next_transaction(
    cluster: RedisCluster, redis: RedisClient, mode: str, answer: str, expected: str
) -> None:
    reader = await tracked(cluster, mode)
    await reader.pipeline(f"CLIENT CACHING {answer}", "MULTI", "GET a")
    await redis("SET a early")
    await redis("PING")
    assert await reader.pipeline("EXEC", "GET b") == [[b"early"], None]
    await redis("MSET a 1 b 1")
    assert await reader.receive() == invalidation(expected)
    assert await reader("PING") == b"PONG"


async def test_a_broadcast_can_be_redirected_to_a_resp2_subscriber(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    listener = await cluster.connect()
    number, _ = await listener.pipeline("CLIENT ID", "SUBSCRIBE __redis__:invalidate")
    await redis.pipeline(
        "SELECT 2", f"CLIENT TRACKING ON BCAST PREFIX a: REDIRECT {number}", "MSET b:1 v a:1 v"
    )
    assert await listener.receive() == [b"message", b"__redis__:invalidate", [b"a:1"]]
    await redis("FLUSHALL")
    while await listener.receive() != [b"message", b"__redis__:invalidate", None]:
        pass


async def test_a_broadcast_reports_expiry(cluster: RedisCluster, redis: RedisClient) -> None:
    await redis("SET a v EX 3600")
    listener = await tracked(cluster, "BCAST")
    for server in cluster.servers.values():
        node = node_of(server)
        while node.shard.store.maintain(node.now_ms() + 3_700_000) or len(node.shard.store):
            pass
    assert await listener.receive() == invalidation("a")


async def test_an_invalidation_reports_only_the_keys_that_it_removes(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    await redis.pipeline("SET a v", "SELECT 1", "SET b v")
    reader = await tracked(cluster)
    await reader.pipeline("GET a", "SELECT 1", "GET b")
    await redis("FLUSHDB")
    assert await reader.receive() == invalidation("b")
    assert await reader("PING") == b"PONG"


@pytest.mark.parametrize("expire", ["PEXPIRE h 50", "HPEXPIRE h 50 FIELDS 1 f"])
async def test_expiry_invalidates(cluster: RedisCluster, redis: RedisClient, expire: str) -> None:
    reader = await tracked(cluster)
    await redis.pipeline("HSET h f v g v", expire)
    assert await reader("HGET h f") is None or await reader.receive() == invalidation("h")


async def test_keys_that_cannot_be_tracked_are_invalidated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "MAX_TRACKED_BYTES", 2 * tracking.TRACKED_BYTES)
    async with redis_cluster(http_listen="127.0.0.1:0") as cluster:
        reader = await tracked(cluster)
        assert await reader.pipeline("GET a", "GET b") == [None, None]
        assert await reader.receive() == invalidation("a")
        assert await usage_of(cluster.servers["n1"], "tracked keys") > 0
        assert await reader("RESET") == b"RESET"
        assert await usage_of(cluster.servers["n1"], "tracked keys") == 0


@pytest.mark.parametrize(
    "doubt",
    [
        {"node": "n2", "gap": {}},
        {"node": "n2", "ring_epoch": 2},
        {"node": "n2", "term": 1},
        {"unconfirmed_ms": 60_000},
        {"moment_ms": 60_000},
    ],
    ids=["gap", "another ring", "a later term", "cut off", "silent"],
)
async def test_the_feed_flushes_when_a_doubt_begins_and_ends(doubt: dict[str, Any]) -> None:
    flushes: list[bool] = []
    feed = change_feed.ClusterFeed(
        "n1",
        WatchRequest(),
        print,
        lambda: flushes.append(feed.covers("k")),
        lambda: None,
    )
    later = [
        {"node": node, "moment_ms": 60_000, "strict_namespaces": {"lock": True}} for node in ("n1", "n2")
    ]
    turns: list[list[dict[str, Any]]] = [[{}, {"node": "n2"}], [{}], [doubt], later]
    for turn in turns:
        for fields in turn:
            await feed.receive(WatchResponse(**{"node": "n1", "ring_epoch": 1, "heartbeat": {}, **fields}))
        await asyncio.sleep(0)
    assert flushes == [True, False, True]
    assert not feed.covers("lock:1")
