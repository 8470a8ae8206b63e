"""Files as operators get them, and AOFs compared with the server that has written them."""

from __future__ import annotations

import gzip
import random
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import redis
from hiredis import pack_command

from cacheservice.testing import wait_until
from cacheservice.tools.importers.source import SourceFailed
from tests.e2e.importers.contents import Contents, field_times, in_server, unpacked
from tests.e2e.importers.servers import EXPIRES_MS, RedisProcess
from tests.e2e.importers.test_rdb import NOW_MS, SAMPLES, WALL_MS, opened, read

COMMANDS = """
    SET s v; SET s 5 PXAT T; SET s v KEEPTTL; SET s v NX; SETEX s 9000 7; MSET s 1 s 2; SETNX s v; GETSET s 3;
    APPEND s v; SETRANGE s 4 v; SETBIT s 9 1; SETBIT s 1 0; INCR s; DECRBY s 3; INCRBYFLOAT s 0.5; GETDEL s;
    GETEX s PERSIST; MSETEX 1 s v PXAT T; SET s v IFEQ 5; DELEX s IFEQ v; DELIFEQ s v;
    RPUSH l v v v v; LPUSH l v v; LPUSHX l v; LPOP l; RPOP l 2; LSET l n v; LTRIM l n n; LREM l n v;
    LINSERT l AFTER v v; LINSERT l BEFORE v v; LMOVE l l LEFT RIGHT; RPOPLPUSH l l; LMPOP 1 l LEFT COUNT 2;
    SADD e v v v; SREM e v; SPOP e; SMOVE e e v; SUNIONSTORE e e e; SINTERSTORE e e e; SDIFFSTORE e e e;
    HSET h v v v v; HSETNX h v v; HDEL h v; HINCRBY h v 2; HINCRBYFLOAT h v 0.5; HGETDEL h FIELDS 1 v;
    HPEXPIREAT h T FIELDS 1 v; HPEXPIREAT h T GT FIELDS 2 v v; HPERSIST h FIELDS 1 v;
    HSETEX h PXAT T FIELDS 1 v v; HSETEX h KEEPTTL FIELDS 1 v v; HGETEX h PERSIST FIELDS 1 v;
    ZADD z n v n v n v; ZADD z GT n v n v; ZADD z XX CH n v n v; ZADD z NX n v n v; ZINCRBY z 0.1 v; ZREM z v;
    ZPOPMIN z; ZPOPMAX z 2; ZMPOP 1 z MAX; ZREMRANGEBYRANK z n n; ZREMRANGEBYSCORE z (0 n; GEOADD z 1 2 v;
    DEL k; PEXPIREAT k T; EXPIRE k 9000; PERSIST k; RENAME k k; COPY k k REPLACE; COPY k k DB 1; MOVE k 1
"""
"""Lowercase letters are keys by their type (k: any), values (v) and numbers (n). T is a time."""


@pytest.fixture(params=["redis-server", "valkey-server"])
def logging_server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RedisProcess]:
    options = ("--appendonly", "yes", "--appendfsync", "no", "--aof-timestamp-enabled", "yes")
    made = RedisProcess(tmp_path, request.param, *options)
    yield made
    made.stop()


def write_at_random(client: Any, chosen: random.Random, times: int) -> None:
    def filled(word: str) -> object:
        if word in "slehzk":
            return f"{chosen.choice('slehz') if word == 'k' else word}{chosen.randrange(12)}"
        values = {"v": chosen.randrange(6), "n": chosen.randrange(-3, 4), "T": soon + chosen.randrange(9)}
        return values.get(word, word)

    soon = (client.time()[0] + 9_000) * 1_000
    with client.pipeline(transaction=False) as pipeline:
        for command in chosen.choices(COMMANDS.split(";"), k=times):
            pipeline.execute_command(*map(filled, command.split()))
        pipeline.execute(raise_on_error=False)


def contents(path: Path) -> dict[bytes, Contents | bytes]:
    found, _, _ = read(opened(path))
    return {key: unpacked(each.value) if each.is_collection else each.value for key, each in found.items()}


def aof(*commands: str) -> bytes:
    return b"".join(pack_command(tuple(command.split())) for command in commands)  # type: ignore[arg-type]


@pytest.mark.parametrize("base", ["yes", "no"], ids=["rdb", "commands"])
def test_an_aof_gives_what_its_server_has(
    logging_server: RedisProcess, tmp_path: Path, base: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.tools.importers.aof._CACHED_KEYS", 20)
    client, chosen, folder = logging_server.client, random.Random(7), tmp_path / "appendonlydir"
    client.config_set("aof-use-rdb-preamble", base)
    for turn in range(12):
        if turn % 3 == 1:
            client.bgrewriteaof()
            wait_until(lambda: not client.info("persistence")["aof_rewrite_in_progress"], "it is rewritten")
        if turn in (5, 8):
            client.swapdb(0, 1) if turn == 5 else client.flushdb()
        write_at_random(client, chosen, 400)
        client.restore("restored", 9_000_000, client.dump(client.randomkey()), replace=True)
        expected = in_server(client)
        assert contents(folder) == expected
        for key, value in read(opened(folder))[0].items():
            expires = client.pexpiretime(key)
            assert value.expires_ms == (NOW_MS + expires - WALL_MS if expires > 0 else 0)
            if client.type(key) == b"hash":
                with suppress(redis.ResponseError):  # Only later servers know this.
                    names = client.hkeys(key)
                    times = zip(names, client.hpexpiretime(key, *names), strict=True)
                    assert field_times(value.value) == {name: at for name, at in times if at > 0}
    # One after the other, the files are a single AOF as Redis 6 writes it.
    parts = [*folder.glob("*.base.*"), *folder.glob("*.incr.aof")]
    (tmp_path / "single.aof").write_bytes(b"".join(part.read_bytes() for part in parts))
    assert contents(tmp_path / "single.aof") == contents(tmp_path) == expected
    read(alone := opened(parts[0]))
    assert "name the appendonlydir" in alone.gaps[0]
    parts[-1].unlink()
    with pytest.raises(SourceFailed, match=r"incr\.aof, which the manifest lists, cannot be read"):
        opened(folder)


def test_a_key_that_cannot_be_replayed_is_left_out(tmp_path: Path) -> None:
    path = tmp_path / "file"
    changes = (
        "SET a v",
        "BITOP NOT a b",
        "RENAME a c",
        "PFADD d v",
        "SET d v",
        "SET e v EX 5",
        "XADD f 1 a b",
    )
    path.write_bytes(aof(*changes, f"SET g v PXAT {EXPIRES_MS}", "SET h v PXAT 1"))
    found, tally, _ = read(opened(path))
    assert found.keys() == {b"d", b"g"}
    assert {named.example for named in tally.left_out.values()} == {"c", "e", "f"}


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        (aof("MY.SET a w"), "MY.SET is not understood"),
        (aof("LPUSH a w"), "LPUSH does not fit"),
        (aof("SET a"), "SET does not fit"),
        (b"text\r\n" + aof("SET a w"), "damaged"),
    ],
)
def test_nothing_comes_of_an_aof_that_cannot_be_trusted(tmp_path: Path, rest: bytes, words: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(aof("SET a v") + rest)
    with pytest.raises(SourceFailed, match=words):
        read(opened(path))


def test_an_aof_that_is_cut_off(tmp_path: Path) -> None:
    path, last = tmp_path / "file", aof("MULTI", "SET a w", "EXEC")
    for size in range(1, len(last)):
        path.write_bytes(aof("SET a v") + last[:size])
        found, _, _ = read(source := opened(path))
        assert found[b"a"].value == b"v"
        assert f"its last {size} bytes" in source.gaps[0]


def test_what_redis_cli_prints(tmp_path: Path) -> None:
    server = RedisProcess(tmp_path, "redis-server", "--repl-diskless-sync", "yes")
    try:
        server.client.set("k", "v")
        server.client.config_set("requirepass", "pw")
        command = ["redis-cli", "-p", str(server.port), "-a", "pw", "--rdb", "-"]
        printed = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=True).stdout
    finally:
        server.stop()
    assert printed.startswith(b"Warning")
    path = tmp_path / "file"
    for content in (printed, gzip.compress(printed)):
        path.write_bytes(content)
        assert contents(path) == {b"k": b"v"}
    for content in (gzip.compress(printed)[:-9], printed + printed):
        path.write_bytes(content)
        with pytest.raises(SourceFailed, match="damaged or incomplete"):
            contents(path)


def test_a_file_from_before_checksums(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"REDIS0004\xfe\x00\x00\x03old\x01v\xff")
    assert contents(path) == {b"old": b"v"}


def test_the_file_of_a_shard_says_so(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"REDIS0012\xfe\x00\xf4\x05\x01\x00\x00\x01k\x01v\xff" + bytes(8))
    read(shard := opened(path))
    read(whole := opened(SAMPLES["redis-8.8"]))
    assert "other shards were not read" in shard.gaps[0]
    assert not whole.gaps
