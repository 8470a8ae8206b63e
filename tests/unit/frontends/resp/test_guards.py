"""Credentials, limits, bad input, and stopping."""

import asyncio
import hashlib
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import uvloop

from cacheservice.frontends.resp.batches import FREE_REQUESTS, REQUEST_OVERHEAD
from cacheservice.frontends.resp.clients import LARGE_BYTES, PATIENCE_SECONDS, Client, Clients
from cacheservice.frontends.resp.listener import RedisListener
from cacheservice.resp.protocol import Reply, encode
from cacheservice.rpc.server import ConnectionBudget
from tests.certificates import NAME, Authority, put, settings_of
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import not_joined, redis_connections, redis_listener_of, requests_in_flight
from tests.unit.server.telemetry.fetching import samples_of
from tests.waiting import until

NODES = f'[nodes]\ncertificates = ["{NAME}"]\n'
APPLICATIONS = "".join(
    f'[applications.{name}]\ntokens = ["sha256:{hashlib.sha256(name.encode()).hexdigest()}"]\n'
    f'read = ["{name}:"]\nwrite = ["{name}:"]\n'
    for name in ("shop", "web")
)
NO_AUTH = "NOAUTH Authentication required."


@pytest.fixture(autouse=True)
def _manual_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RedisListener, "_tick", lambda _: asyncio.sleep(0))


def clients_of(cluster: RedisCluster) -> Clients:
    return redis_listener_of(cluster.servers["n1"]).clients


def lose_patience(cluster: RedisCluster) -> None:
    for _ in range(PATIENCE_SECONDS + 1):
        clients_of(cluster).tick()


@pytest.fixture
def tls() -> ssl.SSLContext:
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@pytest.fixture
async def guarded(
    tmp_path: Path, tls: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RedisCluster]:
    monkeypatch.setattr("cacheservice.server.auth.reload.RELOAD_SECONDS", 0.01)
    files, rules = Authority().issue(tmp_path), tmp_path / "access.toml"
    tls.load_verify_locations(files.ca)
    rules.write_text(NODES + APPLICATIONS)
    async with redis_cluster(
        1,
        access_file=rules,
        tls_client_auth="optional",
        max_connections=2,
        redis_scripts=True,
        **settings_of(files),
    ) as cluster:
        yield cluster


async def test_the_events_of_sentinel_need_no_right(guarded: RedisCluster, tls: ssl.SSLContext) -> None:
    redis = await guarded.connect(ssl=tls)
    _, master, refused, subscribed = await redis.pipeline(
        "AUTH shop", "SENTINEL GET-MASTER-ADDR-BY-NAME any", "SUBSCRIBE +news", "SUBSCRIBE +switch-master"
    )
    assert (master[0], refused[:6], subscribed[0]) == (b"127.0.0.1", "NOPERM", b"subscribe")


async def test_scripts_and_listings_have_the_callers_rights(
    guarded: RedisCluster, tls: ssl.SSLContext
) -> None:
    pytest.importorskip("lupa")
    redis = await guarded.connect(ssl=tls)
    _, digest = await redis.pipeline("AUTH shop", ["SCRIPT", "LOAD", "return redis.call('incr', ARGV[1])"])
    call = f"EVALSHA {digest.decode()} 1"
    assert await redis.pipeline(f"{call} shop:a shop:a", "KEYS shop:*") == [1, [b"shop:a"]]
    assert "NOPERM" in await redis(f"{call} shop:{{a}} web:{{a}}")
    refusals = await redis.pipeline(f"{call} web:a web:a", "KEYS *", "FLUSHDB", "FLUSHALL", "SCRIPT FLUSH")
    assert {each.split()[0] for each in refusals} == {"NOPERM"}


@pytest.mark.slow
async def test_the_scripts_of_one_application_do_not_displace_those_of_another(
    guarded: RedisCluster, tls: ssl.SSLContext
) -> None:
    pytest.importorskip("lupa")
    redis = await guarded.connect(ssl=tls)
    _, digest, _ = await redis.pipeline("AUTH shop", ["SCRIPT", "LOAD", "return 1"], "AUTH web")
    for number in range(20):
        assert len(await redis(["SCRIPT", "LOAD", f"return {number}".ljust(250_000)])) == len(digest)
    assert await redis(["SCRIPT", "EXISTS", digest]) == [1]


async def test_a_token_gives_its_rights_until_reset(guarded: RedisCluster, tls: ssl.SSLContext) -> None:
    redis = await guarded.connect(ssl=tls)
    refusals = await redis.pipeline("GET shop:a", "INFO", "HELLO 3", "AUTH wrong", ["AUTH", ""])
    assert [each.split()[0] for each in refusals] == ["NOAUTH"] * 3 + ["WRONGPASS"] * 2
    hello, written = await redis.pipeline("HELLO 3 AUTH default shop", ["SET", "shop:a", bytes(20_000)])
    assert (hello[b"proto"], written) == (3, b"OK")
    refusals = await redis.pipeline("GET web:a", "SET web:a 1", "INCR web:a", "MGET shop:a web:a")
    assert {each.split()[0] for each in refusals} == {"NOPERM"}
    assert b"db0" not in await redis("INFO")
    assert await redis.pipeline("RESET", "GET shop:a") == [b"RESET", NO_AUTH]
    redis.writer.write(b"*1\r\n$20000\r\n")
    assert await redis.until_closed() == ["ERR Protocol error: invalid bulk length: the command is too large"]


async def test_a_forbidden_command_fails_no_other_on_its_key(
    guarded: RedisCluster, tls: ssl.SSLContext, tmp_path: Path
) -> None:
    redis = await guarded.connect(ssl=tls)
    put(tmp_path / "access.toml", (NODES + APPLICATIONS.replace('write = ["web:"]', 'write = [""]')).encode())
    await redis("AUTH web")
    while await redis("SET probe v") != b"OK":  # Until the node has read the file.
        await asyncio.sleep(0.01)
    replies = await redis.pipeline("RPUSH k a", "RPUSH k b", "LPOP k", "RPUSH k c")
    assert replies.pop(2).startswith("NOPERM")
    assert replies == [1, 2, 3]


async def test_only_clients_with_valid_credentials_stay(
    guarded: RedisCluster, tls: ssl.SSLContext, tmp_path: Path
) -> None:
    anonymous, revoked = await guarded.connect(ssl=tls), await guarded.connect(ssl=tls)
    tls.load_cert_chain(tmp_path / "tls.crt", tmp_path / "tls.key")
    certified = await guarded.connect(ssl=tls)
    assert (await anonymous("PING"), await revoked("AUTH web")) == (NO_AUTH, b"OK")
    put(tmp_path / "access.toml", NODES.encode())
    while await revoked("GET web:a") != NO_AUTH:
        await asyncio.sleep(0.01)
    lose_patience(guarded)
    assert await anonymous.until_closed() == await revoked.until_closed() == []
    assert await certified("GET a") is None


async def test_applications_share_the_connections(guarded: RedisCluster, tls: ssl.SSLContext) -> None:
    first, second, third, other = [await guarded.connect(ssl=tls) for _ in range(4)]
    assert await first("AUTH shop") == await second("AUTH shop") == b"OK"
    third.send("AUTH shop", "PING")
    assert await third.until_closed() == ["ERR max number of clients reached"]
    assert await other("AUTH web") == b"OK"
    assert await first.until_closed() == []
    assert (await other("CLIENT LIST")).count(b"\n") == 1


async def test_a_client_beyond_the_limit_is_told_so() -> None:
    async with redis_cluster(max_connections=1) as cluster:
        assert await (await cluster.connect())("PING") == b"PONG"
        assert await (await cluster.connect()).until_closed() == ["ERR max number of clients reached"]


async def test_bad_input_ends_the_connection_after_earlier_replies(redis: RedisClient) -> None:
    redis.writer.write(b"SET a 1\r\n*x\r\nGET a\r\n")
    assert await redis.until_closed() == [b"OK", "ERR Protocol error: invalid multibulk length"]


async def test_http_is_refused(cluster: RedisCluster) -> None:
    for start in (b"POST / HTTP/1.1", b"PUT / HTTP/1.1\r\nHost: localhost"):
        redis = await cluster.connect()
        redis.writer.write(start + b"\r\n\r\nPING\r\n")
        assert b"PONG" not in await redis.until_closed()


async def test_a_node_that_has_not_joined_is_loading(cluster: RedisCluster, redis: RedisClient) -> None:
    with not_joined(cluster.servers["n1"]):
        assert (await redis("GET a")).startswith("LOADING")
        assert b"loading:1" in await redis("INFO")


@pytest.mark.parametrize("ending", ["reads", "stalls", "node stops"])
async def test_a_slow_reader_holds_bounded_memory(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.server.app._FINISH_SECONDS", 60)
    async with redis_cluster(max_buffer_memory="2MiB") as cluster:
        budget, value = clients_of(cluster).budget, bytes(100_000)
        slow, other = await cluster.connect(), await cluster.connect()
        await other(["SET", "a", value])
        slow.send(*["GET a"] * 200)
        await until(lambda: budget.unsent > budget.per_connection)
        assert await other("GET a") == value
        assert budget.used <= budget.limit
        if ending == "stalls":
            while len(clients_of(cluster).by_id) == 2:
                lose_patience(cluster)
                await other("PING")
        elif ending == "reads":
            for _ in range(200):
                assert await slow.receive() == value
        else:
            replies, _ = await asyncio.gather(slow.until_closed(), cluster.remove("n1"))
            assert len(replies) == 200
        await until(lambda: budget.used == 0)


@pytest.mark.slow
@pytest.mark.parametrize(("commands", "reads"), [(2_000, True), (8_000, True), (8_000, False)])
async def test_a_client_that_sends_before_it_reads_is_dropped_only_if_it_overflows_and_never_reads(
    commands: int, reads: bool
) -> None:
    async with redis_cluster(max_buffer_memory="16MiB") as cluster:
        clients, key, value = clients_of(cluster), "k" * 3_000, bytes(20_000)
        client = await cluster.connect()
        client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        await client(["SET", key, value])
        [connection] = redis_connections(cluster.servers["n1"])
        client.send(*[["GET", key]] * commands)
        await until(lambda: not (connection.budget.has_room(0) or connection.is_busy))
        await until(lambda: not connection.transport.is_reading())
        assert clients.budget.used - clients.budget.unsent < 1 << 20

        def is_read() -> bool:
            connection.idle_seconds = 0
            clients.tick()
            if commands == 2_000:
                return not client.writer.transport.get_write_buffer_size()
            return clients.budget.used > 15 << 20

        await until(is_read)
        assert not clients.budget.is_overdrawn_by(0)
        if reads:
            for _ in range(commands):
                assert await client.receive() == value
        else:
            await until(lambda: lose_patience(cluster) or not clients.by_id)
        await until(lambda: clients.budget.used == 0)


@pytest.mark.parametrize("ending", ["reads", "leaves"])
async def test_the_pipelines_of_all_clients_are_parsed_only_as_far_as_there_is_memory(ending: str) -> None:
    async def most_requests() -> None:
        while True:
            sizes.append(sum(map(requests_in_flight, connections)))
            await asyncio.sleep(0)

    async with redis_cluster(max_buffer_memory="1MiB") as cluster:
        budget, clients = clients_of(cluster).budget, [await cluster.connect() for _ in range(10)]
        await asyncio.gather(*(each("SET a 1") for each in clients))
        connections: list[Any] = list(clients_of(cluster).by_id.values())
        sizes: list[int] = []
        watching = asyncio.create_task(most_requests())
        for client in clients:
            client.send(*["GET a"] * 200)
        if ending == "reads":
            for client in clients:
                assert [await client.receive() for _ in range(200)] == [b"1"] * 200
        else:
            while not budget.call_bytes:
                await asyncio.sleep(0)
            for each in connections:
                each.abort()
        await until(lambda: budget.call_bytes == budget.used == 0)
        watching.cancel()
        assert 0 < max(sizes) <= len(clients) * FREE_REQUESTS + budget.max_call_bytes // 2 // REQUEST_OVERHEAD


async def test_large_commands_take_turns_when_memory_is_scarce() -> None:
    async with redis_cluster(max_buffer_memory="8MiB") as cluster:
        writers = [await cluster.connect() for _ in range(6)]
        assert (
            await asyncio.gather(*(each(["SET", "a", bytes(2_000_000)]) for each in writers)) == [b"OK"] * 6
        )
        assert clients_of(cluster).budget.used == 0


async def test_while_the_node_overdraws_the_budget_a_long_upload_waits_and_no_client_is_dropped() -> None:
    async with redis_cluster(max_buffer_memory="8MiB") as cluster:
        redis, clients = await cluster.connect(), clients_of(cluster)
        forwarded = 2 * clients.budget.limit
        clients.budget.used += forwarded
        assert await redis(["SET", "a", bytes(300_000)]) == b"OK"
        redis.send(["SET", "a", bytes(3_000_000)])
        await until(lambda: clients.budget.used > forwarded + clients.budget.limit // 8)
        [uploading] = clients.by_id.values()
        assert not clients.may_upload(uploading, True)
        clients.budget.free(forwarded)
        clients.tick()
        assert await redis.receive() == b"OK"


@pytest.mark.parametrize("is_transaction", [False, True])
async def test_commands_that_await_their_replica_are_bounded_after_their_clients_have_gone(
    is_transaction: bool,
) -> None:
    async with redis_cluster(2, max_buffer_memory="1MiB") as cluster:
        clients, redis = clients_of(cluster), await cluster.connect()
        writers = [await cluster.connect() for _ in range(60)]
        await asyncio.gather(*(each("PING") for each in writers))
        # The loop does not run meanwhile, so that no write can be replicated.
        for number, connection in enumerate(redis_connections(cluster.servers["n1"])[1:]):
            write: list[Reply] = [b"SET", b"%d" % number, bytes(50_000)]
            commands = [[b"MULTI"], write, [b"EXEC"]] if is_transaction else [write]
            for command in commands:
                connection.data_received(encode(command, 2))
            connection.abort()
        await until(lambda: clients.budget.used == 0)
        written = await redis(["EXISTS", *map(str, range(60))])
        assert 0 < written <= clients.budget.limit // 50_000 + 1
        assert await redis(["SET", "a", bytes(50_000)]) == b"OK"


async def test_beside_many_commands_in_execution_uploads_wait_and_then_only_small_commands_begin(
    guarded: RedisCluster, tls: ssl.SSLContext
) -> None:
    shop, web = [await guarded.connect(ssl=tls) for _ in range(2)]
    await asyncio.gather(shop("AUTH shop"), web("AUTH web"))
    clients = clients_of(guarded)
    uploading, executing = (
        next(iter(clients.by_id.values())),
        Client(ConnectionBudget(clients.budget, is_bounded=True)),
    )
    executing.account = "shop"
    large, limit = bytes(10_000), clients.budget.limit
    clients.budget.used += limit
    clients.set_executing(executing, limit + 1)

    assert await shop.pipeline(*[f"SET shop:{n} {'x' * 1_000}" for n in range(20)]) == [b"OK"] * 20
    assert "in flight" in await shop(["SET", "shop:a", large])
    assert "in flight" in (await shop.pipeline("MULTI", ["SET", "shop:a", large], "EXEC"))[2]
    assert await shop("GET shop:a") is None
    assert await web(["SET", "web:a", bytes(500_000)]) == b"OK"

    clients.set_executing(executing, limit // 2 + 1)
    assert await shop(["SET", "shop:a", large]) == b"OK"
    shop.send(["SET", "shop:a", bytes(1_000_000)])
    await until(lambda: uploading.budget.held > LARGE_BYTES)
    assert not clients.may_upload(uploading, True)
    clients.set_executing(executing, 0)
    assert await shop.receive() == b"OK"


async def test_incomplete_commands_cannot_overdraw_the_budget() -> None:
    async with redis_cluster(max_buffer_memory="1MiB", http_listen="127.0.0.1:0") as cluster:
        for _ in range(30):
            (await cluster.connect()).writer.write(b"*1\r\n$60000\r\n" + bytes(50_000))
        port = cluster.servers["n1"].http_port
        while (await samples_of(port)).of("cacheservice_redis_dropped_total", reason="memory") != 10:
            await asyncio.sleep(0.01)
        assert clients_of(cluster).budget.used <= 1 << 20
        assert await (await cluster.connect())("PING") == b"PONG"


async def test_subscribers_and_broadcasts_have_the_callers_rights(
    guarded: RedisCluster, tls: ssl.SSLContext, tmp_path: Path
) -> None:
    shop, web = await guarded.connect(ssl=tls), await guarded.connect(ssl=tls)
    await shop.pipeline("HELLO 3 AUTH default shop", "CLIENT TRACKING ON BCAST", "PSUBSCRIBE shop:*")
    _, number, _ = await web.pipeline("AUTH web", "CLIENT ID", "SET web:secret v")
    for command in ("SUBSCRIBE web:a", "PSUBSCRIBE sho*", "PUBLISH web:a v", "PUBSUB CHANNELS"):
        assert (await shop(command)).startswith("NOPERM")
    assert "does not exist" in await shop(f"CLIENT TRACKING ON BCAST REDIRECT {number}")
    await shop("CLIENT TRACKING OFF")
    (tmp_path / "next.toml").write_text(NODES + APPLICATIONS.replace('read = ["shop:"]', "read = []"))
    (tmp_path / "next.toml").replace(tmp_path / "access.toml")
    while await shop("GET shop:a") is None:
        pass
    shop.send("PUBLISH shop:a v")
    assert await shop.until_closed() == [1]  # The reply, but not the message.


async def test_reads_fail_together_when_the_budget_is_overdrawn(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    await redis(["SET", "a", bytes(5_000)])
    budget = clients_of(cluster).budget
    budget.used += budget.limit + budget.limit // 3 - 4_500
    replies = await redis.pipeline(*["GET a"] * 10, "SET b 1")
    assert replies == ["ERR this node has too many calls or large messages in flight"] * 10 + [b"OK"]
    assert b"keyspace_hits:11\r" in await redis("INFO stats")


def test_a_client_that_connects_during_the_stop_is_closed() -> None:
    async def stop() -> None:
        async with redis_cluster() as cluster:
            server = cluster.servers["n1"]
            with socket.create_connection(("127.0.0.1", server.redis_port)):
                await redis_listener_of(server).stop(60)
                assert not clients_of(cluster).by_id

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(stop())


async def test_the_right_to_write_reveals_no_members(
    guarded: RedisCluster, tls: ssl.SSLContext, tmp_path: Path
) -> None:
    redis = await guarded.connect(ssl=tls)
    put(tmp_path / "access.toml", (NODES + APPLICATIONS.replace('write = ["web:"]', 'write = [""]')).encode())
    await redis("AUTH web")
    while await redis("RPUSH {k} x") != 1:
        await asyncio.sleep(0.01)
    replies = await redis.pipeline(
        *("SADD {k} x", "SREM {k} x", "SMOVE web:{k} {k} x", "LREM {k} 0 x", "LINSERT {k} BEFORE x y"),
        *("ZADD {k} GT CH 1 x", "ZREM {k} x", "ZREMRANGEBYLEX {k} - [m"),
        *("HSETNX {k} x 1", "HDEL {k} x", "HPERSIST {k} FIELDS 1 x", "HSETEX {k} FXX FIELDS 1 x 1"),
        *("DUMP {k}", "COPY {k} web:a", "RENAME {k} web:a", "SUNIONSTORE web:{k} {k}", "SET {k} 1 GET"),
    )
    assert {str(reply).split()[0] for reply in replies} == {"NOPERM"}


async def test_a_rate_limit_leaves_no_old_value_of_a_refused_write(
    tmp_path: Path, tls: ssl.SSLContext
) -> None:
    files, rules = Authority().issue(tmp_path), tmp_path / "access.toml"
    tls.load_verify_locations(files.ca)
    limited = APPLICATIONS.replace('write = ["web:"]', 'write = ["web:"]\nrequests_per_second = 500')
    rules.write_text(NODES + limited)
    async with redis_cluster(
        1,
        access_file=rules,
        tls_client_auth="optional",
        max_value_bytes=2_048,
        max_message_bytes=1 << 20,
        **settings_of(files),
    ) as cluster:
        redis = await cluster.connect(ssl=tls)
        assert await redis.pipeline("AUTH web", "SET web:799 old") == [b"OK", b"OK"]
        pairs = [each for number in range(800) for each in (f"web:{number}", "new")]
        assert "max_message_bytes" in await redis(["MSET", "web:big", "x" * (2 << 20), *pairs])
        assert not len(cluster.node("n1").shard.store)
