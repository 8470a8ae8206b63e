"""What clients for Redis Cluster and Sentinel are told. tests/e2e/resp/test_failover.py has real ones."""

import asyncio
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from redis import Redis, RedisCluster, Sentinel

from cacheservice.frontends.resp.clients import PATIENCE_SECONDS
from cacheservice.frontends.resp.discovery.directory import MAX_NODES, Directory, Endpoint
from cacheservice.membership import Member, Phase, State
from cacheservice.server.config import Settings
from cacheservice.server.ports.listening import front_end_addresses
from tests.unit.frontends.resp.clients import RedisClient, redis_cluster
from tests.unit.server.internals import redis_listener_of

ASK = "SENTINEL GET-MASTER-ADDR-BY-NAME orders"


def member(address: str, **fields: Any) -> Member:
    return Member(address, "10.9.9.9:7700", front_end_address=address, **fields)


def told(members: list[Member], client: str, own: str = "10.0.0.1:6379") -> list[Endpoint]:
    directory = Directory()
    directory.announce(own, is_configured=False)
    directory.follow(front_end_addresses(members))
    ends = {"peername": (client, 40_000), "sockname": ("10.0.0.77", 6379)}
    connection: Any = SimpleNamespace(transport=SimpleNamespace(get_extra_info=ends.get))
    return directory.nodes_for(connection)


def test_all_nodes_tell_a_client_the_same_few_nodes_on_different_hosts() -> None:
    members = [member(f"10.0.0.{host}:{6379 + worker}") for host in range(1, 11) for worker in range(20)]
    nodes = told(members, "10.1.0.1")
    assert len({each.host for each in nodes}) == len(nodes) == MAX_NODES
    assert told(members[::-1], "::ffff:10.1.0.1", own="10.0.0.2:6380") == nodes


def test_different_clients_use_different_nodes() -> None:
    members = [member(f"10.0.0.{host}:6379") for host in (1, 2, 3)]
    masters = Counter(told(members, f"10.1.0.{client}")[0] for client in range(150))
    assert len(masters) == 3
    assert min(masters.values()) > 25


def test_only_nodes_that_serve_and_can_be_reached_are_announced() -> None:
    others = [
        member("10.0.0.2:6379", phase=Phase.JOINING),
        member("10.0.0.3:6379", phase=Phase.LEAVING),
        member("10.0.0.4:6379", state=State.SUSPECT),
        member("127.0.0.1:6379"),
        Member("of an older version", "10.0.0.5:7700"),
    ]
    assert told([*others, member("10.0.0.6:6379")], "10.1.0.1") == [("10.0.0.6", 6379)]
    assert told(others, "10.1.0.1") == [("10.0.0.1", 6379)]
    assert told(others, "10.1.0.1", own="127.0.0.1:6379") == [("10.0.0.77", 6379)]


@pytest.mark.parametrize("address", ["0.0.0.0:6379", "[::]:6379", "cache:0", "a b:6379"])
def test_an_address_that_nobody_can_reach_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match="redis_advertise must be"):
        Settings(redis_advertise=address)


async def test_nodes_behind_one_address_look_like_one() -> None:
    async with redis_cluster(2, redis_advertise="cache.shop:6379") as cluster:
        first, second = await cluster.connect("n1"), await cluster.connect("n2")
        questions = "CLUSTER MYID", "CLUSTER SLOTS", "CLUSTER NODES", ASK, "SENTINEL REPLICAS orders"
        myid, slots, nodes, *rest = answers = await first.pipeline(*questions)
        assert slots == [[0, 16_383, [b"cache.shop", 6379, myid, []]]]
        assert nodes == myid + b" cache.shop:6379@0 myself,master - 0 0 1 connected 0-16383\n"
        assert rest == [[b"cache.shop", b"6379"], []]
        assert await second.pipeline(*questions) == answers


async def test_jedis_is_told_of_no_replicas() -> None:
    async with redis_cluster(2) as cluster:
        redis = await cluster.connect()
        [usual], _, [told] = await redis.pipeline(
            "CLUSTER SLOTS", "CLIENT SETINFO LIB-NAME jedis", "CLUSTER SLOTS"
        )
        assert (len(usual), told) == (4, usual[:3])


async def test_redis_py_sees_each_key_once_and_finds_its_master() -> None:
    def use(ports: list[int]) -> None:
        with RedisCluster("127.0.0.1", ports[1], socket_timeout=60) as client:
            assert [node.port for node in client.get_primaries()] == [ports[1]]
            assert len(client.get_nodes()) == 3
            keys = sorted(b"k%d" % number for number in range(20))
            client.mset_nonatomic(dict.fromkeys(keys, 1))
            assert (client.dbsize(), sorted(client.keys()), sorted(client.scan_iter())) == (20, keys, keys)
            assert client.cluster_keyslot("a{k1}") == client.keyslot("k1")
            assert client.zadd("{z}1", {"a": 1}) == 1
            assert client.zunionstore("{z}2", ["{z}1", "{z}3"]) == 1
            assert client.publish("news", "x") == 0
        sentinel = Sentinel([("127.0.0.1", ports[2])], min_other_sentinels=2, socket_timeout=60)
        assert sentinel.discover_master("jobs") == ("127.0.0.1", ports[2])
        assert {port for _, port in sentinel.discover_slaves("jobs")} == set(ports[:2])
        each: Redis
        for each in sentinel.sentinels:
            each.close()

    async with redis_cluster(3, redis_master_names="cache,jobs") as cluster:
        await asyncio.to_thread(use, [server.redis_port for server in cluster.servers.values()])


@pytest.mark.parametrize(
    ("greeting", "probe"),
    [
        ("CLIENT SETINFO LIB-NAME rueidis", "CLUSTER SLOTS"),
        ("CLIENT SETINFO LIB-NAME valkey", "CLUSTER SLOTS"),
        ("CLIENT TRACKING ON OPTIN", "CLUSTER SLOTS"),
        ("SELECT 1", "CLUSTER SLOTS"),
        ("CLIENT SETINFO LIB-NAME SE.Redis", "CLUSTER NODES"),
        ("CLIENT SETNAME web1(SE.Redis-v2.6.122)", "CLUSTER NODES"),
        ("PING", "CLUSTER SHARDS"),
    ],
)
@pytest.mark.parametrize("allowed", ["explicit", "all"])
async def test_a_probe_needs_the_setting(greeting: str, probe: str, allowed: str) -> None:
    async with redis_cluster(redis_cluster_clients=allowed) as cluster:
        *_, reply = await (await cluster.connect()).pipeline("HELLO 3", greeting, probe)
        assert ("redis_cluster_clients" in reply) if allowed == "explicit" else not isinstance(reply, str)


async def test_the_refusal_of_shards_has_the_words_that_clients_look_for(redis: RedisClient) -> None:
    refusal, nodes = await redis.pipeline("CLUSTER SHARDS", "CLUSTER NODES")
    assert "ERR Unknown subcommand" in refusal[:23]  # Ruby's cluster client then asks for the nodes.
    assert "unknown command 'CLUSTER'" in refusal  # valkey-go then stays in standalone mode.
    assert b"connected 0-16383" in nodes


async def test_glide_may_select_a_database_in_cluster_mode(redis: RedisClient) -> None:
    *_, slots = await redis.pipeline("SELECT 3", "CLIENT SETINFO LIB-NAME GlidePy", "CLUSTER SLOTS")
    assert slots[0][:2] == [0, 16_383]


async def test_without_names_of_masters_a_probe_finds_no_sentinel() -> None:
    async with redis_cluster(redis_master_names="") as cluster:
        assert "redis_master_names" in await (await cluster.connect())("SENTINEL MASTERS")


async def test_lettuce_hears_of_a_failover_without_a_right_or_a_name(tmp_path: Path) -> None:
    channels = (
        "+convert-to-slave +elected-leader +reset-master +role-change +sdown +sentinel +slave +switch-master "
        "-odown -sdown failover-end failover-end-for-timeout fix-slave-config"
    )
    (file := tmp_path / "password").write_text("secret")
    settings: dict[str, Any] = {"redis_sentinel_auth": "none", "redis_master_names": ""}
    async with redis_cluster(2, redis_password_file=file, open_grpc=True, **settings) as cluster:
        lettuce = await cluster.connect("n1")
        replies = await lettuce.pipeline(*(f"SUBSCRIBE {each}" for each in channels.split()))
        assert {reply[0] for reply in replies} == {b"subscribe"}
        await cluster.remove("n2")
        assert (await lettuce.receive())[:2] == [b"message", b"failover-end"]


async def test_only_lettuce_hears_of_a_failover_among_all_topics() -> None:
    # A node that stops without a drain counts as lost, which disconnects the subscribers of patterns.
    async with redis_cluster(2, drain_seconds=30) as cluster:
        lettuce, other, publisher = [await cluster.connect("n1") for _ in range(3)]
        await lettuce.pipeline("CLIENT SETINFO LIB-NAME Lettuce(spring-data-redis_v4)", "PSUBSCRIBE *")
        await other("PSUBSCRIBE *")
        await cluster.remove("n2")
        await publisher("PUBLISH news x")
        assert (await lettuce.receive())[:3] == [b"pmessage", b"*", b"failover-end"]
        assert await lettuce.receive() == await other.receive() == [b"pmessage", b"*", b"news", b"x"]


async def test_cluster_commands_can_be_refused_to_all() -> None:
    async with redis_cluster(redis_cluster_clients="none") as cluster:
        assert "redis_cluster_clients" in await (await cluster.connect())("CLUSTER SLOTS")


async def test_stackexchange_does_not_take_a_node_for_a_sentinel(redis: RedisClient) -> None:
    await redis("CLIENT SETINFO LIB-NAME SE.Redis")
    assert "unknown command" in await redis("SENTINEL MASTERS")


async def test_subscribers_hear_of_a_node_that_drains_and_of_nothing_that_is_published() -> None:
    async with redis_cluster(2) as cluster:
        subscriber, forger = await cluster.connect("n1"), await cluster.connect("n1")
        own, other = (cluster.servers[name].redis_port for name in ("n1", "n2"))
        await subscriber.pipeline(ASK, "SUBSCRIBE +switch-master")
        assert await forger(["PUBLISH", "+switch-master", "orders a 1 evil 2"]) == 0
        await cluster.remove("n2")
        switch = f"orders 127.0.0.1 {other} 127.0.0.1 {own}".encode()
        assert await subscriber.receive() == [b"message", b"+switch-master", switch]


@pytest.mark.parametrize("auth", ["required", "none"])
async def test_without_the_password_a_client_learns_at_most_the_addresses(auth: str, tmp_path: Path) -> None:
    (file := tmp_path / "password").write_text("secret")
    async with redis_cluster(redis_password_file=file, open_grpc=True, redis_sentinel_auth=auth) as cluster:
        redis, server = await cluster.connect(), cluster.servers["n1"]
        hello, master = await redis.pipeline("HELLO 3", ASK)
        if auth == "required":
            assert "redis_sentinel_auth" in hello
            assert "redis_sentinel_auth" in master
            return
        assert master == [b"127.0.0.1", b"%d" % server.redis_port]
        assert await redis("SUBSCRIBE +switch-master") == [b"subscribe", b"+switch-master", 1]
        for _ in range(PATIENCE_SECONDS + 1):
            redis_listener_of(server).clients.tick()
        refused = (
            "GET a",
            "INFO",
            "CLIENT LIST",
            "CLUSTER SLOTS",
            "SUBSCRIBE news",
            "PSUBSCRIBE n*",
            "PUBLISH a b",
        )
        assert {reply.split()[0] for reply in await redis.pipeline(*refused)} == {"NOAUTH"}


async def test_the_keys_of_a_command_are_listed(redis: RedisClient) -> None:
    assert await redis("COMMAND GETKEYS ZUNIONSTORE c 2 a b WEIGHTS 1 2") == [b"c", b"a", b"b"]
    assert await redis("COMMAND GETKEYS BLMPOP 0 2 a b LEFT") == [b"a", b"b"]
    assert await redis("COMMAND GETKEYS PING a") == "ERR The command has no key arguments"
