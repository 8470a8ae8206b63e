import pytest

from cacheservice import Client, TopicMessage
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import limit_topic_memory


@pytest.mark.slow
async def test_channels_and_patterns_span_all_nodes_and_both_protocols() -> None:
    async with redis_cluster(3) as cluster, Client(cluster.addresses, timeout=60) as grpc:
        channel, pattern, writer = [await cluster.connect(node) for node in cluster.servers]
        assert await channel("SUBSCRIBE news:0") == [b"subscribe", b"news:0", 1]
        assert await pattern("PSUBSCRIBE news:?") == [b"psubscribe", b"news:?", 1]
        assert await writer("PUBLISH news:10 unmatched") == 0
        for last in b"123456789\xff":
            name = b"news:%c" % last
            assert await writer(["PUBLISH", name, ""]) == 1
            assert await pattern.receive() == [b"pmessage", b"news:?", name, b""]
        assert await grpc.publish("news:0", b"hello") == 2
        assert await channel.receive() == [b"message", b"news:0", b"hello"]
        assert await pattern.receive() == [b"pmessage", b"news:?", b"news:0", b"hello"]
        assert await writer.pipeline("PUBSUB CHANNELS n*", "PUBSUB NUMSUB news:0 x", "PUBSUB NUMPAT") == [
            [b"news:0"],
            [b"news:0", 1, b"x", 0],
            1,
        ]
        async with grpc.subscribe("back") as messages:
            assert await writer.pipeline("MULTI", "SET k v", "PUBLISH back hi", "EXEC") == [
                b"OK",
                b"QUEUED",
                b"QUEUED",
                [b"OK", 1],
            ]
            assert await anext(aiter(messages)) == TopicMessage(b"hi")


async def test_a_resp2_subscriber_may_only_manage_its_subscriptions(redis: RedisClient) -> None:
    assert await redis.pipeline("UNSUBSCRIBE", "SUBSCRIBE a", "SUBSCRIBE a", "PING") == [
        [b"unsubscribe", None, 0],
        [b"subscribe", b"a", 1],
        [b"subscribe", b"a", 1],
        [b"pong", b""],
    ]
    assert (await redis("GET k")).startswith("ERR Can't execute 'get'")
    assert await redis.pipeline("UNSUBSCRIBE", "GET k") == [[b"unsubscribe", b"a", 0], None]
    await redis("HELLO 3")
    assert await redis.pipeline("PSUBSCRIBE *", "GET k", "RESET", "PUBSUB NUMPAT") == [
        [b"psubscribe", b"*", 1],
        None,
        b"RESET",
        0,
    ]


@pytest.mark.slow
async def test_the_messages_of_one_connection_keep_their_order_across_channels(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cacheservice.node.pubsub.topics.FLUSH_MS", 60_000)
    async with redis_cluster(3, default_timeout_seconds=60) as cluster:
        named, pattern, writer = [await cluster.connect(node) for node in cluster.servers]
        rooms = [f"room:{number}" for number in range(8)]
        await named.pipeline(*[f"SUBSCRIBE {room}" for room in rooms])
        await pattern("PSUBSCRIBE room:*")
        messages = [b"%d" % number for number in range(120)]
        commands: list[list[str | bytes]] = [
            ["PUBLISH", rooms[at * 2 // 3 % 8], each] for at, each in enumerate(messages)
        ]
        assert await writer.pipeline(*commands) == [2] * len(messages)
        for reader in (named, pattern):
            assert [(await reader.receive())[-1] for _ in messages] == messages


async def test_the_sharded_commands_have_their_own_replies(cluster: RedisCluster, redis: RedisClient) -> None:
    assert await redis.pipeline("SUBSCRIBE a", "SSUBSCRIBE b", "PSUBSCRIBE c*") == [
        [b"subscribe", b"a", 1],
        [b"ssubscribe", b"b", 1],
        [b"psubscribe", b"c*", 2],
    ]
    other = await cluster.connect()
    replies = await other.pipeline("SPUBLISH b hi", "PUBSUB SHARDCHANNELS b*", "PUBSUB SHARDNUMSUB b")
    assert replies == [1, [b"b"], [b"b", 1]]
    assert await redis.receive() == [b"smessage", b"b", b"hi"]
    assert await redis.pipeline("SUNSUBSCRIBE", "SUNSUBSCRIBE", "PING") == [
        [b"sunsubscribe", b"b", 0],
        [b"sunsubscribe", None, 0],
        [b"pong", b""],
    ]


async def test_a_gap_closes_the_connection(cluster: RedisCluster, redis: RedisClient) -> None:
    await redis("SUBSCRIBE a")
    limit_topic_memory(cluster.servers["n1"], 0)
    await (await cluster.connect())("PUBLISH a dropped")
    assert await redis.until_closed() == []


@pytest.mark.slow
async def test_subscriptions_outlast_a_node_that_joins_and_stops(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    channels = [f"room:{number}" for number in range(10)]
    by_name, publisher = await cluster.connect(), await cluster.connect()
    await redis("PSUBSCRIBE room:*")
    for channel in channels:
        await by_name(f"SUBSCRIBE {channel}")
    for change in (cluster.add, cluster.remove):
        await change("n2")
        for channel in channels:
            assert await publisher(f"PUBLISH {channel} hello") == 2
            assert await redis.receive() == [b"pmessage", b"room:*", channel.encode(), b"hello"]
            assert await by_name.receive() == [b"message", channel.encode(), b"hello"]


@pytest.mark.slow
async def test_a_message_may_be_as_large_as_a_value() -> None:
    value = bytes(4 << 20)  # More than half of what such small nodes have for waiting messages.
    async with (
        redis_cluster(2, max_memory="16MiB", max_value_bytes=len(value)) as cluster,
        Client(cluster.addresses, timeout=60) as grpc,
        grpc.subscribe("results") as messages,
    ):
        writer, *readers = [await cluster.connect(node) for node in ("n1", "n1", "n2")]
        for reader in readers:
            await reader("SUBSCRIBE results")
        await writer(["PUBLISH", "results", value])
        for reader in readers:
            assert await reader.receive() == [b"message", b"results", value]
        assert isinstance(await anext(messages), TopicMessage)
        assert "max_value_bytes" in await writer(["PUBLISH", "results", value + b"x"])
