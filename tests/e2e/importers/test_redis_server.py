"""Running servers of Redis and Valkey."""

from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import redis

from cacheservice.clock import SystemClock
from cacheservice.testing import free_port, wait_until
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.redis_server import RedisSource
from cacheservice.tools.importers.source import (
    KeyBatch,
    Position,
    SourceFailed,
    SourceRefused,
    SourceStale,
    SourceValue,
)
from cacheservice.tools.importers.tally import KeyTally
from tests.certificates import Authority
from tests.e2e.importers.contents import collections_among, field_times, unpacked
from tests.e2e.importers.servers import (
    COLLECTIONS,
    EXPIRES_MS,
    LATER,
    NOT_UTF8,
    OTHER_DATABASE,
    OTHERS,
    STRINGS,
    RedisProcess,
    fill,
)


def read(
    url: str, *match: str, page: int = 1_000, start: Position | None = None
) -> tuple[dict[bytes, SourceValue], KeyTally, list[KeyBatch]]:
    source = RedisSource(url, KeyRules(match).selects, SystemClock(), page)
    tally = KeyTally()
    found: dict[bytes, SourceValue] = {}
    batches: list[KeyBatch] = []
    with closing(source):
        for batch in source.batches(start):
            tally.add(batch.tally)
            found |= batch.read(batch.keys)
            batches.append(batch)
        assert not start or source.progress() <= 1
    return found, tally, batches


def test_all_contents_of_a_server_are_read(server: RedisProcess) -> None:
    fill(server.client.client())
    clock = SystemClock()
    wall_ms = clock.wall_ms()  # First, so that a pause between the two cannot lower the upper bound.
    epoch = clock.now_ms() - wall_ms
    found, tally, _ = read(server.url)
    assert collections_among({key: found.pop(key) for key in COLLECTIONS}) == COLLECTIONS
    later = found.pop(LATER)
    assert later.value == b"v"
    assert epoch + EXPIRES_MS - 60_000 < later.expires_ms <= epoch + EXPIRES_MS + 10
    assert found == {key: SourceValue(value, 0) for key, value in {**STRINGS, NOT_UTF8: b"v"}.items()}
    assert OTHERS.items() <= {kind: named.count for kind, named in tally.left_out.items()}.items()
    assert tally.left_out["stream"].example == "stream"


def test_times_to_live_are_exact(server: RedisProcess) -> None:
    server.client.set("k", "v", px=100_000)
    before = SystemClock().now_ms()
    found, _, _ = read(server.url)
    left = server.client.pttl("k")
    after = SystemClock().now_ms()
    # Both clocks count whole milliseconds, and do not tick at the same moment.
    assert before + left - 1 <= found[b"k"].expires_ms <= after + left + 1
    server.client.pexpire("k", 1)
    wait_until(lambda: not server.client.exists("k"), "it has expired")
    assert read(server.url)[0] == {}


def test_reading_resumes_from_a_position_while_the_server_runs(server: RedisProcess) -> None:
    keys = {f"k{number}".encode() for number in range(2_000)}
    server.client.mset(dict.fromkeys(keys, "v"))
    whole, _, batches = read(server.url, page=50)
    assert whole.keys() == keys
    assert len(batches) > 20
    half = len(batches) // 2
    done = {key for batch in batches[:half] for key in batch.keys}
    rest, _, _ = read(server.url, start=batches[half - 1].position)
    assert len(rest) < len(keys)
    assert done | rest.keys() == keys
    # Another process has another order.
    other = {**batches[half - 1].position, "process": "another"}
    assert read(server.url, start=other)[0].keys() == keys


def test_a_restart_of_the_source_loses_no_key(server: RedisProcess) -> None:
    keys = {f"k{number}".encode() for number in range(2_000)}
    server.client.mset(dict.fromkeys(keys, "v"))
    source = RedisSource(server.url, KeyRules().selects, SystemClock(), 50)
    with closing(source):
        batches = source.batches(None)
        found = {key for batch in islice(batches, 20) for key in batch.keys}
        server.client.shutdown(save=True)
        server.restart()
        assert found.union(*(batch.keys for batch in batches)) == keys
        assert source.progress() == pytest.approx(1, abs=0.05)


def test_large_values_are_read_one_after_the_other(server: RedisProcess) -> None:
    values = {f"big{number}".encode(): bytes([number]) * 1_500_000 for number in range(4)}
    server.client.mset(values)
    found, _, batches = read(server.url)
    assert {key: value.value for key, value in found.items()} == values
    assert [len(batch.keys) for batch in batches] == [1] * 4


def test_keys_that_change_after_listing_are_read_in_their_new_state(server: RedisProcess) -> None:
    server.client.mset({"removed": "v", "replaced": "v", "changed": "v", "stream": "v"})
    server.client.sadd("string", "a")
    source = RedisSource(server.url, KeyRules().selects, SystemClock(), 1_000)
    with closing(source):
        [batch] = source.batches(None)
        server.client.delete("removed", "replaced", "stream")
        server.client.rpush("replaced", "x")
        server.client.set("changed", "new")
        server.client.set("string", "new")
        server.client.xadd("stream", {"a": 1})
        found = batch.read(batch.keys)
    assert unpacked(found.pop(b"replaced").value) == [b"x"]
    assert found.pop(b"stream").skip_reason == "stream"
    assert found == dict.fromkeys((b"changed", b"string"), SourceValue(b"new", 0))


def test_reading_is_no_use(tmp_path: Path) -> None:
    """So that a full server does not evict other entries than without the import."""
    server = RedisProcess(
        tmp_path, "valkey-server", "--maxmemory-policy", "allkeys-lfu", "--lfu-decay-time", "0"
    )
    try:
        server.client.set("k", "v")
        server.client.hset("hash", "a", "b")
        before = [server.client.object("freq", key) for key in ("k", "hash")]
        for _ in range(50):
            read(server.url)
        assert [server.client.object("freq", key) for key in ("k", "hash")] == before
    finally:
        server.stop()


def test_all_primaries_of_a_cluster_are_read(tmp_path: Path) -> None:
    servers: list[RedisProcess] = []
    try:
        for number, slots in enumerate([(0, 5_000), (5_001, 10_000), (10_001, 16_383)]):
            folder = tmp_path / str(number)
            folder.mkdir()
            bus = str(free_port())
            server = RedisProcess(folder, "redis-server", "--cluster-enabled", "yes", "--cluster-port", bus)
            servers.append(server)
            server.client.execute_command("CLUSTER ADDSLOTSRANGE", *slots)
            servers[0].client.execute_command("CLUSTER MEET", "127.0.0.1", server.port, bus)
        for server in servers:
            wait_until(lambda client=server.client: is_whole(client), "the cluster is whole")  # type: ignore[misc]
        keys = {f"k{number}".encode() for number in range(300)}
        with closing(redis.RedisCluster.from_url(servers[0].url)) as client:
            for key in keys:
                (client.set if key < b"k2" else client.sadd)(key, "v")
        found, tally, batches = read(servers[1].url)
        assert found.keys() == keys
        assert tally.left_out == {}
        first = next(number for number, batch in enumerate(batches, 1) if batch.position["done"])
        rest, _, _ = read(servers[2].url, start=batches[first - 1].position)
        done = {key for batch in batches[:first] for key in batch.keys}
        assert rest.keys() == keys - done
        assert 0 < len(done) < len(keys)
    finally:
        for server in servers:
            server.stop()


def is_whole(client: Any) -> bool:
    state = client.cluster("info")
    return (state["cluster_state"], state["cluster_known_nodes"]) == ("ok", "3")


def test_errors_name_their_reason(server: RedisProcess) -> None:
    with pytest.raises(SourceFailed, match="Connection refused"):
        read("redis://127.0.0.1:1")
    server.client.config_set("requirepass", "secret")
    with pytest.raises(SourceFailed, match="the password is missing or wrong"):
        read(server.url)
    assert read(server.url.replace("//", "//:secret@"))[0] == {}


def test_tls_verifies_the_certificate_of_the_source(tmp_path: Path) -> None:
    tls = Authority().issue(tmp_path)
    port = free_port()
    files = ("--tls-ca-cert-file", tls.ca, "--tls-cert-file", tls.cert, "--tls-key-file", tls.key)
    options = ("--tls-port", port, "--tls-auth-clients", "no", *files)
    server = RedisProcess(tmp_path, "redis-server", *map(str, options))
    try:
        server.client.set("k", "v")
        with pytest.raises(SourceFailed, match="CERTIFICATE_VERIFY_FAILED"):
            read(f"rediss://127.0.0.1:{port}")
        assert read(f"rediss://127.0.0.1:{port}?ssl_ca_certs={tls.ca}")[0].keys() == {b"k"}
    finally:
        server.stop()


def test_a_user_without_the_right_to_read(server: RedisProcess) -> None:
    """Keys that cannot be read are not taken for expired ones."""
    server.client.set("k", "v")
    rights = ["+@all", "-get"]
    server.client.acl_setuser("reader", enabled=True, passwords=["+pw"], keys=["*"], commands=rights)
    with pytest.raises(SourceFailed, match="permissions to run the 'get' command"):
        read(server.url.replace("//", "//reader:pw@"))


def left_out(url: str) -> tuple[set[bytes], dict[bytes, str]]:
    """The keys that come, and why each other one does not, if there is one for each reason."""
    found, tally, _ = read(url)
    reasons = {named.example.encode(): reason for reason, named in tally.left_out.items()}
    reasons |= {key: value.skip_reason for key, value in found.items() if value.skip_reason}
    return found.keys() - reasons.keys(), reasons


def user(server: RedisProcess, *rights: str) -> str:
    """Returns the address for a user with these rights."""
    server.client.execute_command("ACL", "SETUSER", "reader", "reset", "on", ">pw", *rights)
    return server.url.replace("//", "//reader:pw@")


def finished(url: str) -> RedisSource:
    with closing(RedisSource(url, KeyRules().selects, SystemClock(), 1_000)) as source:
        list(source.batches(None))
    return source


def test_the_rights_of_a_managed_service_are_enough(server: RedisProcess) -> None:
    fill(server.client.client())
    expected = read(server.url)[0]
    for rights in ("+@all -@admin -@dangerous", "+@read -dump", "+@read -memory -dbsize"):
        found = read(user(server, "~*", *rights.split()))[0]
        assert found.keys() == expected.keys()
        assert collections_among(found) == COLLECTIONS
        assert (
            field_times(found[b"hash:expiring"].value).keys()
            == field_times(expected[b"hash:expiring"].value).keys()
        )
    source = finished(user(server, "~*", "+@all", "-@dangerous"))
    assert (source.other_databases, source.gaps, source.warnings) == ({OTHER_DATABASE: 1}, [], [])
    assert "other databases may have keys" in finished(user(server, "~*", "+@read")).warnings[0]


def test_a_missing_right_is_named(server: RedisProcess) -> None:
    server.client.set("k", "v")
    server.client.sadd("set", "a")
    for rights, reason in (
        ("~* +@all -scard", "collection, as the server does not allow SCARD"),
        ("~* +@all -dump -smembers", "collection, as the server does not allow SMEMBERS"),
        ("~* +@all -memory -sscan", "collection, as the server does not allow SSCAN"),
        ("~k +@all", "key that the user has no right to read"),
    ):
        assert left_out(user(server, *rights.split())) == ({b"k"}, {b"set": reason})
    with pytest.raises(SourceRefused, match=r"needs the right \+scan"):
        read(user(server, "~*", "+@all", "-scan"))


def test_a_huge_collection_is_not_dumped_without_memory_usage(server: RedisProcess) -> None:
    server.client.rpush("list", *[bytes(200_000)] * 100)
    found = read(user(server, "~*", "+@all", "-memory"))[0]
    assert collections_among(found) == {b"list": [bytes(200_000)] * 100}
    assert "cmdstat_dump" not in server.client.info("commandstats")


def test_a_huge_collection_is_read_at_once_without_transactions(server: RedisProcess) -> None:
    server.client.rpush("list", *[bytes(200_000)] * 50)
    for rights in ("-watch", "-multi", "-exec"):
        found = read(user(server, "~*", "+@all", "-dump", rights))[0]
        assert collections_among(found) == {b"list": [bytes(200_000)] * 50}


@pytest.mark.parametrize(
    "renamed",
    [
        dict.fromkeys(("DUMP", "MEMORY", "INFO", "CONFIG", "CLIENT", "CLUSTER", "COMMAND", "KEYS"), ""),
        {"DUMP": "", "SRANDMEMBER": "DUMP"},
    ],
)
def test_a_server_that_lacks_commands_or_responds_otherwise(tmp_path: Path, renamed: dict[str, str]) -> None:
    """As managed services do, and other servers with the protocol of Redis."""
    options = [word for names in renamed.items() for word in ("--rename-command", *names)]
    server = RedisProcess(tmp_path, "redis-server", *options)
    try:
        server.client.sadd("set", b"\x02\x05")
        assert collections_among(read(server.url)[0]) == {b"set": {b"\x02\x05"}}
    finally:
        server.stop()


@pytest.mark.parametrize("is_cluster", [False, True])
def test_a_server_without_the_commands_that_elasticache_restricts(tmp_path: Path, is_cluster: bool) -> None:
    restricted = (
        "BGREWRITEAOF BGSAVE CONFIG DEBUG MIGRATE PSYNC REPLICAOF SAVE SHUTDOWN SLAVEOF SYNC MODULE ACL"
    )
    options = [word for name in restricted.split() for word in ("--rename-command", name, "")]
    if is_cluster:
        options += ["--cluster-enabled", "yes", "--cluster-port", str(free_port())]
    server = RedisProcess(tmp_path, "valkey-server", *options)
    try:
        if is_cluster:
            server.client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16_383)
            wait_until(lambda: server.client.cluster("info")["cluster_state"] == "ok", "the cluster is up")
        server.client.set("text", "v")
        server.client.sadd("set", "a")
        found = read(server.url)[0]
        assert found.keys() == {b"text", b"set"}
        assert collections_among(found) == {b"set": {b"a"}}
        source = finished(server.url)
        assert (source.gaps, source.warnings) == ([], [])
    finally:
        server.stop()


def test_a_server_without_auth_does_not_get_the_password_quoted(tmp_path: Path) -> None:
    server = RedisProcess(tmp_path, "redis-server", "--rename-command", "AUTH", "")
    try:
        with pytest.raises(SourceFailed, match=r"unknown command 'AUTH'$"):
            read(server.url.replace("//", "//:hunter2@"))
    finally:
        server.stop()


def test_a_restart_is_noticed_without_info(tmp_path: Path) -> None:
    server = RedisProcess(tmp_path, "redis-server", "--rename-command", "INFO", "")
    try:
        test_a_restart_of_the_source_loses_no_key(server)
    finally:
        server.stop()


def test_a_replica_without_its_primary(server: RedisProcess) -> None:
    server.client.set("k", "old")
    server.client.replicaof("127.0.0.1", 1)
    for url in (server.url, user(server, "~*", "+@read", "+role")):
        with pytest.raises(SourceStale, match="cut off from its primary"):
            read(url)
    assert "may be cut off" in finished(user(server, "~*", "+@read")).gaps[0]


def test_shards_that_cannot_be_read(tmp_path: Path) -> None:
    server = RedisProcess(
        tmp_path, "redis-server", "--cluster-enabled", "yes", "--cluster-port", str(free_port())
    )
    try:
        server.client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 383)
        assert "16,000 of the cluster's" in finished(user(server, "~*", "+@all", "-@dangerous")).gaps[0]
        with pytest.raises(SourceFailed, match=r"other shards.*\+cluster\|slots"):
            read(user(server, "~*", "+@read"))
    finally:
        server.stop()


def test_another_database_is_counted(server: RedisProcess) -> None:
    fill(server.client.client())
    source = RedisSource(f"{server.url}/{OTHER_DATABASE}", KeyRules().selects, SystemClock(), 1_000)
    with closing(source):
        [batch] = source.batches(None)
        assert batch.keys == [b"other"]
        assert source.other_databases.keys() == {0}
