"""A mirror of a real server in a real node, while the server is written to, cut off and restarted."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import redis

from cacheservice import SyncClient
from cacheservice.client import Client
from cacheservice.testing import NodeProcess, free_port
from cacheservice.testing.processes import DEADLINE_SECONDS
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.mirror import Mirror
from cacheservice.tools.importers.redis_connection import redis_client
from cacheservice.tools.importers.redis_stream import KeyChanges, RedisCommands, ReplicationStream
from cacheservice.tools.importers.source import SourceFailed, SourceRefused
from tests.e2e.importers.contents import assert_same_ttls, field_times, in_cluster, in_server, packed_in
from tests.e2e.importers.servers import RedisProcess
from tests.waiting import until

MAX_VALUE_BYTES = 100_000

pytestmark = pytest.mark.usefixtures("patient_connections")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    made = NodeProcess(tmp_path_factory.mktemp("mirror"), "n1", "--max-value-bytes", str(MAX_VALUE_BYTES))
    made.wait_ready()
    yield made
    assert made.stop() == 0


class Followed:
    """A mirror that runs, and what it has said."""

    def __init__(self, url: str, client: Client, match: tuple[str, ...] = ()) -> None:
        self.said: list[str] = []
        self.mirror = Mirror(url, client, KeyRules(match), notify=self.said.append)
        self.running = asyncio.create_task(self.mirror.run())

    async def catch_up(self) -> None:
        """Returns when the cluster has everything that the server has had before this call."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        while (lag := self.mirror.lag_seconds) is None or loop.time() - lag < now:
            assert loop.time() - now < DEADLINE_SECONDS, self.said
            assert not self.running.done(), self.running.result()
            await asyncio.sleep(0.01)

    async def say(self, text: str) -> None:
        """Returns when it has said this."""
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not any(text in each for each in self.said):
                await asyncio.sleep(0.01)


@asynccontextmanager
async def following(node: NodeProcess, server: RedisProcess, *match: str) -> AsyncIterator[Followed]:
    async with Client(node.address, timeout=10) as client:
        followed = Followed(server.url, client, match)
        yield followed
        followed.mirror.stop()
        await followed.running
        assert followed.mirror.is_complete


def assert_same(cache: SyncClient, server: RedisProcess) -> None:
    assert in_cluster(cache) == in_server(server.client)
    assert_same_ttls(cache, server.client)


class Writer:
    """Changes a server at random, in all ways in which a value can come, change and go."""

    def __init__(self, client: Any, seed: int) -> None:
        self._client = client
        self._random = random.Random(seed)

    def write(self, times: int) -> None:
        for _ in range(times):
            self._write_once()

    def _write_once(self) -> None:
        client, chosen = self._client, self._random
        key, other, third = (f"k{chosen.randrange(300)}" for _ in range(3))
        value = chosen.randbytes(chosen.randrange(100))
        ttl = chosen.randrange(600_000, 10**8)
        script = "redis.call('set', KEYS[1], ARGV[1]) redis.call('del', KEYS[2])"
        writes: list[Callable[[], Any]] = [
            *[lambda: client.set(key, value)] * 4,
            *[lambda: client.set(key, value, px=ttl)] * 4,
            *[lambda: client.delete(key)] * 3,
            lambda: client.set(key, value, px=1),
            lambda: client.mset({key: value, other: b"m"}),
            lambda: client.append(key, b"+"),
            lambda: client.setrange(key, 3, b"r"),
            lambda: client.setbit(key, 9, 1),
            lambda: client.incr(key),
            lambda: client.getdel(key),
            lambda: client.getex(key, px=ttl),
            lambda: client.pexpire(key, ttl),
            lambda: client.persist(key),
            lambda: client.expire(key, -1),
            lambda: client.rename(key, other),
            lambda: client.copy(key, other, replace=True),
            lambda: client.copy(key, other, destination_db=3, replace=True),
            lambda: client.bitop("or", key, other, third),
            lambda: client.eval(script, 2, key, other, value),
            lambda: client.pipeline().set(key, value).unlink(other).execute(),
            lambda: client.pfadd(key, value),
            # Other types take the place of strings, and the other way round.
            lambda: client.hset(key, "f", "v"),
            lambda: client.rpush(key, 3, 1, 2),
            lambda: client.sort(key, store=other),
            lambda: client.sadd(key, "a"),
            lambda: client.sunionstore(other, key, third),
            lambda: client.zadd(key, {"a": 1}),
            lambda: client.zunionstore(other, [key, third]),
            lambda: client.hset(key, other, value),
            lambda: client.hincrby(key, "n"),
            lambda: client.hdel(key, "f"),
            lambda: client.lpop(key),
            lambda: client.lmove(key, other),
            lambda: client.lmpop(2, key, other, direction="LEFT"),
            lambda: client.ltrim(key, 1, -1),
            lambda: client.spop(key),
            lambda: client.smove(key, other, "a"),
            lambda: client.zincrby(key, 0.1, other),
            lambda: client.zpopmin(key),
            lambda: client.geoadd(key, (13.4, 52.5, other)),
            lambda: client.xadd(key, {"f": "v"}),
            lambda: client.restore(other, ttl, client.dump(key) or b"", replace=True),
        ]
        with suppress(redis.ResponseError):  # Most often, the value has another type.
            chosen.choice(writes)()


async def test_every_change_comes(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    writer = Writer(server.client, 7)
    writer.write(500)
    server.client.mset({f"filler{number}": "v" for number in range(2_000)})
    async with following(node, server) as followed:
        await until(lambda: followed.mirror.is_connected)  # It gives up if its first attempt is cut off.
        # The first of them come during the import.
        for _ in range(3):
            await asyncio.to_thread(writer.write, 1_000)
            await asyncio.to_thread(server.client.execute_command, "CLIENT KILL TYPE replica")
        await followed.catch_up()
        await followed.say("resumed without a gap")
        assert_same(cache, server)
        # It comes back with what it had when it was stopped.
        await asyncio.to_thread(writer.write, 300)
        await asyncio.to_thread(server.client.shutdown, save=True)
        await asyncio.to_thread(server.restart)
        await asyncio.to_thread(writer.write, 300)
        await followed.catch_up()
        assert_same(cache, server)
        # It comes back without its last changes: the cluster must not keep them.
        server.client.save()
        await asyncio.to_thread(writer.write, 300)
        await followed.catch_up()
        await asyncio.to_thread(server.restart)
        await asyncio.to_thread(writer.write, 30)
        await followed.catch_up()
        assert_same(cache, server)
        assert any("starting a full import" in said for said in followed.said)


async def test_redis_wins(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    cache.set_many({"both": b"own", "changed": b"own", "deleted": b"own", "only here": b"own"})
    server.client.mset({"both": "redis", "deleted": "redis"})
    async with following(node, server) as followed:
        await followed.catch_up()
        assert cache.get("both") == b"redis"
        # What a service writes stays until Redis has a change of that key.
        cache.set_many({"both": b"own", "deleted": b"own"})
        server.client.set("changed", "redis")
        server.client.delete("deleted")
        await followed.catch_up()
    expected = {"both": b"own", "changed": b"redis", "only here": b"own"}
    assert {entry.key: entry.value for entry in cache.scan(values=True)} == expected


async def test_what_was_removed_while_nobody_listened(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    """The next mirror tells its predecessor's entries from those of services."""
    server.client.mset({"removed": "v", "stays": "v", "taken over": "v"})
    async with following(node, server) as followed:
        await followed.catch_up()
    cache.set("own", b"v")
    cache.set("taken over", b"v")
    server.client.delete("removed", "taken over")
    async with following(node, server) as followed:
        await followed.catch_up()
        assert followed.said == ["1 entries imported, 1 old ones removed"]
    assert {entry.key for entry in cache.scan()} == {"stays", "own", "taken over"}


async def test_an_emptied_server(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    server.client.mset({f"k{number}": "v" for number in range(100)})
    cache.set("own", b"v")
    async with following(node, server) as followed:
        await followed.catch_up()
        redis.Redis(port=server.port, db=3).flushdb()
        await followed.catch_up()
        assert len(list(cache.scan())) == 101
        server.client.flushall()
        server.client.set("after", "v")
        await followed.catch_up()
        assert {entry.key for entry in cache.scan()} == {"own", "after"}
        server.client.execute_command("SWAPDB", 0, 1)
        server.client.set("swapped", "v")
        await followed.catch_up()
        await followed.say("starting a full import")
        await followed.catch_up()
    assert {entry.key for entry in cache.scan()} == {"own", "swapped"}


async def test_another_database_is_emptied(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    server.client.set("k", "v")
    other = redis.Redis(port=server.port, db=3)
    async with following(node, server) as followed:
        await followed.catch_up()
        other.set("k", "v")
    # The stream goes on in the other database, without saying so again.
    async with following(node, server) as followed:
        await followed.catch_up()
        other.flushdb()
        await followed.catch_up()
        assert cache.get("k") == b"v"


async def test_what_has_changed_shortly_before_the_end(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    async with following(node, server) as followed:
        await followed.catch_up()
        for _ in range(20):  # More than the mirror reads at a time.
            server.client.set("before", bytes(MAX_VALUE_BYTES))
        server.client.set("k", "v")
    assert cache.get("k") == b"v"


async def test_a_value_that_the_cluster_does_not_take_replaces_the_old_one(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    server.client.mset({"large": "v", "stream": "v"})
    server.client.sadd("set", "a")
    server.client.rpush("list", "a")
    async with following(node, server, "large", "stream", "set", "list") as followed:
        await followed.catch_up()
        server.client.set("not selected", "v")
        server.client.set("large", bytes(MAX_VALUE_BYTES + 1))
        server.client.xadd("other", {"a": "b"})
        server.client.rename("other", "stream")
        server.client.sadd("set", "x" * 3_073)
        server.client.rpush("list", bytes(20_000_000))
        await followed.catch_up()
        assert list(cache.scan()) == []
        reasons = {reason.split()[0] for reason in followed.mirror.tally.left_out}
        assert reasons == {"value", "stream", "member", "element"}


async def test_each_change_of_a_collection_comes(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    changes = (
        ("HSET hash a 1 b 2", "RPUSH list a b c", "SADD set a b", "ZADD zset 1 a 2 b", "GEOADD geo 1 2 a"),
        ("HDEL hash a", "LMOVE list other LEFT LEFT", "SMOVE set more a", "ZINCRBY zset 5 a", "ZREM geo a"),
        ("HINCRBY hash b 1", "LSET list 0 x", "SPOP set", "ZPOPMAX zset", "EXPIRE other 1000"),
    )
    async with following(node, server) as followed:
        for commands in changes:
            await followed.catch_up()
            for command in commands:
                server.client.execute_command(*command.split())
            await followed.catch_up()
            assert_same(cache, server)
        with suppress(redis.ResponseError):  # Only later servers know this.
            server.client.hexpire("hash", 1_000, "b")
            await followed.catch_up()
            assert field_times(packed_in(cache)[b"hash"].value) == {
                b"b": server.client.hpexpiretime("hash", "b")[0]
            }
        server.client.flushall()
        await followed.catch_up()
        assert in_cluster(cache) == {}


async def test_a_change_whose_keys_the_server_does_not_report(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    """It also refuses that while it is busy with a script."""
    server.client.zadd("zset", {"a": 1})
    async with following(node, server) as followed:
        await followed.catch_up()
        try:
            server.client.execute_command("ACL", "SETUSER", "default", "-command|getkeys")
        except redis.ResponseError:
            pytest.skip("a subcommand can be forbidden from Redis 7 on")
        server.client.zunionstore("union", ["zset"])
        await followed.catch_up()
        assert_same(cache, server)


async def test_large_collections_let_other_changes_pass(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    large = [f"large{number}" for number in range(4)]
    async with following(node, server) as followed:
        await followed.catch_up()
        together = server.client.pipeline()
        for key in large:
            together.rpush(key, *range(3_000))
        together.sadd("small", "a").execute()
    assert_same(cache, server)
    versions = {entry.key: entry.version for entry in cache.scan()}
    assert versions["small"] < max(versions[key] for key in large)


async def test_a_node_that_pauses_delays_changes(
    node: NodeProcess, cache: SyncClient, server: RedisProcess
) -> None:
    async with following(node, server) as followed:
        await followed.catch_up()
        node.pause()
        server.client.set("k", "v")
        await asyncio.sleep(1)
        assert (followed.mirror.lag_seconds or 0) > 0.9
        node.resume()
        await followed.catch_up()
        assert cache.get("k") == b"v"


async def test_all_nodes_are_restarted(server: RedisProcess, tmp_path: Path) -> None:
    flags, listen = ("--data-dir", str(tmp_path / "data")), f"127.0.0.1:{free_port()}"
    node = NodeProcess(tmp_path, "n1", *flags, listen=listen)
    try:
        server.client.mset({"changed": "old", "deleted": "v"})
        async with following(node, server) as followed:
            await followed.catch_up()
            await asyncio.to_thread(node.snapshot)
            server.client.mset({"changed": "new", "added": "v"})
            server.client.delete("deleted")
            await followed.catch_up()
            node.kill()
            node = NodeProcess(tmp_path, "n1", *flags, listen=listen)
            await followed.say("restarted: starting a full import")
            await followed.catch_up()
            with SyncClient(listen, timeout=10) as cache:
                assert_same(cache, server)
    finally:
        node.kill()


@pytest.mark.usefixtures("cache")
async def test_a_server_that_is_cut_off_from_its_primary(node: NodeProcess, server: RedisProcess) -> None:
    async with Client(node.address, timeout=10) as client:
        followed = Followed(server.url, client)
        await followed.catch_up()
        server.client.replicaof("127.0.0.1", 1)
        await followed.say("cut off from its primary")
        assert followed.mirror.state == "stale"
        server.client.replicaof("no", "one")
        await until(lambda: followed.mirror.state == "following")
        server.client.replicaof("127.0.0.1", 1)
        followed.mirror.stop()
        await followed.running
        assert not followed.mirror.is_complete
        assert "cut off" in str(followed.mirror.problem)


@pytest.mark.usefixtures("cache")
async def test_a_changed_password_ends_it(
    node: NodeProcess, server: RedisProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Client(node.address, timeout=10) as client:
        followed = Followed(server.url, client)
        await followed.catch_up()
        server.client.config_set("requirepass", "new")
        server.client.client_kill_filter(_type="replica")
        await followed.say("the password is missing or wrong")
        assert followed.mirror.state == "refused"
        monkeypatch.setattr("cacheservice.tools.importers.mirror.GIVE_UP_SECONDS", 0)
        with pytest.raises(SourceRefused, match="password"):
            await followed.running


@pytest.mark.usefixtures("cache")
async def test_a_revoked_right(node: NodeProcess, server: RedisProcess) -> None:
    async with Client(node.address, timeout=10) as client:
        followed = Followed(server.url, client)
        await followed.catch_up()
        server.client.execute_command("ACL", "SETUSER", "default", "-get")
        server.client.set("k", "v")
        await followed.say("needs the right +get")
        assert followed.mirror.state == "refused"
        followed.mirror.stop()
        await followed.running
        assert not followed.mirror.is_complete


async def test_renamed_commands_and_moves_are_followed(
    node: NodeProcess, cache: SyncClient, tmp_path: Path
) -> None:
    renamed = ("--rename-command", "FLUSHALL", "wipe", "--rename-command", "APPEND", "extend")
    server = RedisProcess(tmp_path, "redis-server", *renamed)
    try:
        server.client.set("wiped", "v")
        async with following(node, server) as followed:
            await followed.catch_up()
            for command in (
                "wipe",
                "extend k v",
                "MSET gone v back v",
                "MOVE gone 3",
                "MOVE back 3",
                "XADD s * a b",
            ):
                server.client.execute_command(*command.split())
                await followed.catch_up()
            with redis.Redis(port=server.port, db=3) as other:
                other.move("back", 0)
            await followed.catch_up()
        assert in_cluster(cache) == {b"k": b"v", b"back": b"v"}
        assert not any("starting a full import" in said for said in followed.said)
        assert followed.mirror.other_databases == {3: 1}
        assert followed.mirror.tally.left_out.keys() == {"stream"}
    finally:
        server.stop()


def test_a_command_without_known_keys_is_not_understood(server: RedisProcess) -> None:
    client = redis_client(server.url, None)
    commands = RedisCommands(client, 0)
    for command, name in {
        b"ft.dropindex i DD": "FT.DROPINDEX",
        b"debug reload": "DEBUG",
        b"publish a b": "",
    }.items():
        commands.note(command.split(), changes := KeyChanges())
        assert changes.unknown_command == name
    client.close()


def test_the_address_may_lack_the_usual_parts() -> None:
    assert ReplicationStream("redis://").address == "localhost:6379/0"


async def test_servers_that_cannot_be_followed(node: NodeProcess, tmp_path: Path) -> None:
    async def error_of(url: str) -> str:
        async with Client(node.address, timeout=10) as client:
            with pytest.raises(SourceFailed) as caught:
                await Mirror(url, client, KeyRules()).run()
        return str(caught.value)

    assert "Connection refused" in await error_of("redis://127.0.0.1:1")
    server = RedisProcess(
        tmp_path, "redis-server", "--cluster-enabled", "yes", "--cluster-port", str(free_port())
    )
    try:
        assert "only imported" in await error_of(server.url)
    finally:
        server.stop()
    server = RedisProcess(tmp_path, "redis-server")
    try:
        rights = {"keys": ["*"], "passwords": ["+pw"], "enabled": True}
        server.client.acl_setuser("reader", commands=["+@all", "-psync"], **rights)
        url = server.url.replace("//", "//reader:pw@")
        assert "does not allow PSYNC" in await error_of(url)
        server.client.acl_setuser("reader", commands=["+@all", "-@dangerous"], **rights)
        assert "a mirror needs the rights +psync" in await error_of(url)
        server.client.set("k", "v")
        server.client.acl_setuser("reader", commands=["+@all", "-get"], **rights)
        assert "permissions to run the 'get' command" in await error_of(url)
    finally:
        server.stop()
