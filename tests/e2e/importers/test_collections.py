"""Hashes, lists, sets and sorted sets of real servers, by DUMP and from their files, into a real node."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import closing
from math import inf
from pathlib import Path
from typing import Any

import pytest
import redis

from cacheservice import SyncClient
from cacheservice.client import Client
from cacheservice.clock import SystemClock
from cacheservice.keys import escape
from cacheservice.testing import NodeProcess
from cacheservice.tools.importers import redis_server
from cacheservice.tools.importers.importer import Importer
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.packing import NAME_SIZE
from cacheservice.tools.importers.redis_files import FileSource
from cacheservice.tools.importers.redis_server import RedisSource
from cacheservice.tools.importers.source import Source
from cacheservice.tools.importers.tally import KeyCount, KeyTally
from cacheservice.tools.importers.writer import EntryWriter
from tests.e2e.importers.contents import collections_among, field_times, in_cluster, in_server, packed_in
from tests.e2e.importers.servers import RedisProcess

NUMBERS = [
    sign * 2**bits + by for bits in (0, 4, 7, 12, 15, 23, 31, 62) for sign in (1, -1) for by in (-1, 0)
]
"""On both sides of the bounds of each encoding of integers."""
SIZES = (0, 1, 63, 64, 125, 126, 253, 254, 4_095, 4_096, 16_383, 16_384)
"""The same for strings, and for the sizes that listpacks and ziplists note beside them."""
SCORES = (-inf, inf, 0, 0.1, -7, 1e300, 5e-324, 2**53 + 2, 1 / 3)
_LIMITS = ("hash-max-ziplist-entries", "hash-max-ziplist-value", "zset-max-ziplist-entries")
"""Later servers still know these names."""

pytestmark = pytest.mark.usefixtures("patient_connections")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    made = NodeProcess(tmp_path_factory.mktemp("collections"), "n1")
    made.wait_ready()
    yield made
    assert made.stop() == 0


class Importing:
    """Imports from a server, or from the file that it writes."""

    def __init__(self, node: NodeProcess, server: RedisProcess, file: Path | None) -> None:
        self.node, self.server, self.file = node, server, file

    def source(self) -> Source:
        if self.file is None:
            return RedisSource(self.server.url, KeyRules().selects, SystemClock(), 1_000)
        self.server.client.save()
        return FileSource(self.file, KeyRules().selects, SystemClock(), 1_000)

    def __call__(self, *, overwrite: bool = False) -> KeyTally:
        async def run() -> KeyTally:
            async with Client(self.node.address, timeout=10) as client:
                writer = EntryWriter(client, SystemClock(), overwrite=overwrite)
                importer = Importer(self.source(), writer, KeyRules())
                await importer.run()
                return importer.tally

        return asyncio.run(run())


@pytest.fixture(params=["running", "file"])
def imported(
    request: pytest.FixtureRequest, node: NodeProcess, server: RedisProcess, tmp_path: Path
) -> Importing:
    return Importing(node, server, tmp_path / "dump.rdb" if request.param == "file" else None)


def write_each_kind(client: Any, prefix: str) -> None:
    chosen = random.Random(7)
    values = [*NUMBERS, *(chosen.randbytes(size) for size in SIZES), b"ab" * 500, "007", "-0"]
    names = [*NUMBERS, "ключ", "\0a", "x" * 60]
    client.hset(f"{prefix}:hash", mapping={f"f{number}": value for number, value in enumerate(values)})
    client.hset(f"{prefix}:names", mapping=dict.fromkeys([*names, "x" * 3_072], ""))
    client.rpush(f"{prefix}:list", *values, *values)
    client.sadd(f"{prefix}:set", *names)
    for bits in (15, 31, 63):
        client.sadd(f"{prefix}:set{bits}", -(2**bits), 0, 2**bits - 1)
    client.zadd(f"{prefix}:zset", {name: SCORES[at % len(SCORES)] for at, name in enumerate(names)})


def test_each_encoding_is_imported_unchanged(
    imported: Importing, cache: SyncClient, server: RedisProcess
) -> None:
    client = server.client
    for prefix, limit, depth in (("compact", 100_000, 0), ("plain", 0, 1)):
        for name in (*_LIMITS, "set-max-intset-entries", *client.config_get("set-max-listpack-entries")):
            client.config_set(name, limit)
        client.config_set("list-compress-depth", depth)
        write_each_kind(client, prefix)
    encodings = {key: client.object("encoding", key) for key in client.scan_iter()}
    assert {encodings[b"compact:" + kind] for kind in (b"hash", b"zset")} <= {b"listpack", b"ziplist"}
    assert {b"intset", b"hashtable", b"skiplist", b"quicklist"} <= set(encodings.values())
    client.rpush("more than a call", *range(12_000))
    client.expire("plain:zset", 1_000)
    assert imported() == KeyTally(imported=len(encodings) + 1)
    assert in_cluster(cache) == in_server(client)
    ttls = {entry.key: entry.ttl for entry in cache.scan() if entry.ttl}
    assert ttls == {"plain:zset": pytest.approx(client.ttl("plain:zset"), abs=60)}
    assert cache.sorted_set("plain:zset").incr("new", 2).size == client.zcard("plain:zset") + 1


def test_fields_keep_their_times(imported: Importing, cache: SyncClient, server: RedisProcess) -> None:
    now = SystemClock().wall_ms()
    times = {b"f0": now + 10**7, b"f1": now + 10**6, b"f2": now + 10**11}
    for key, count in {"small": 5, "big": 600}.items():
        server.client.hset(key, mapping={f"f{number}": number for number in range(count)})
        try:
            for name, time in times.items():
                server.client.hpexpireat(key, time, name)
        except redis.ResponseError:
            pytest.skip("fields expire from Redis 7.4 and Valkey 9 on")
    assert imported() == KeyTally(imported=2)
    assert in_cluster(cache) == in_server(server.client)
    assert [field_times(entry.value) for entry in packed_in(cache).values()] == [times] * 2


def test_an_existing_collection_is_kept_or_replaced_as_a_whole(
    imported: Importing, cache: SyncClient, server: RedisProcess
) -> None:
    cache.hash("hash").set({"own": b"v"})
    cache.set("value", b"own")
    cache.list("list").push(b"own")
    own = in_cluster(cache)
    server.client.hset("hash", "a", "b")
    server.client.sadd("value", "a")
    server.client.set("list", "v")
    assert imported() == KeyTally(kept=3)
    assert in_cluster(cache) == own
    assert imported(overwrite=True) == KeyTally(imported=3)
    assert in_cluster(cache) == in_server(server.client)


def test_binary_and_empty_names_are_escaped(
    imported: Importing, cache: SyncClient, server: RedisProcess
) -> None:
    server.client.sadd(b"\xac\xed", b"\xff", "", "\0")
    server.client.zadd("", {b"\xff": 1, "": 2})
    server.client.hset("hash", b"\xff", b"\xff")
    assert imported() == KeyTally(imported=3)
    assert in_cluster(cache) == {
        escape(b"\xac\xed"): {escape(b"\xff"), escape(b""), escape(b"\0")},
        escape(b""): {escape(b"\xff"): 1, escape(b""): 2},
        b"hash": {escape(b"\xff"): b"\xff"},
    }


def test_a_collection_that_does_not_fit_is_left_out_as_a_whole(
    imported: Importing, cache: SyncClient, server: RedisProcess
) -> None:
    client = server.client
    client.sadd("binary", "a", b"\xff" * 769)
    client.zadd("long member", {"a": 1, "x" * 3_073: 2})
    client.hset("long", mapping={"a": 1, "x" * 3_073: 2})
    client.hset("huge", mapping={**dict.fromkeys(map(str, range(100)), b"v"), "z": bytes(9_000_000)})
    client.sadd("fits", "a")
    tally = imported()
    assert tally.left_out.pop(NAME_SIZE).count == 3
    [(reason, named)] = tally.left_out.items()
    assert ("max_value_bytes" in reason, named, tally.imported) == (True, KeyCount(1, "huge"), 1)
    assert in_cluster(cache) == {b"fits": {b"a"}}
    # No lease is left for which services would have to wait.
    for key in ("binary", "huge"):
        assert cache.get_or_load(key, lambda _: b"v", ttl=60, wait=0) == b"v"


def test_large_collections_come_in_pieces(
    imported: Importing, cache: SyncClient, server: RedisProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.tools.importers.redis_server.MAX_DUMPED_BYTES", 50_000)
    monkeypatch.setattr("cacheservice.tools.importers.packing.MAX_HELD_BYTES", 50_000)
    client, names = server.client, [f"member:{number:020}" for number in range(2_500)]
    client.sadd("set", *names)
    client.zadd("zset", {name: at % 97 / 3 for at, name in enumerate(names)})
    client.hset("hash", mapping=dict(zip(names, reversed(names), strict=True)))
    client.rpush("list", *names, bytes(100_000), *names)
    client.expire("zset", 1_000)
    assert imported() == KeyTally(imported=4)
    assert in_cluster(cache) == in_server(client)
    assert {entry.key for entry in cache.scan() if 900 < (entry.ttl or 0) < 1_010} == {"zset"}
    assert "cmdstat_dump" not in client.info("commandstats")


def test_a_collection_that_changes_between_pages_is_not_torn(
    server: RedisProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_server, "MAX_DUMPED_BYTES", 1_000)
    server.client.rpush("queue", *range(3_000))
    pages = redis_server._pages

    def rotating(*arguments: Any) -> Iterator[list[bytes]]:
        for page in pages(*arguments):
            yield page
            server.client.rpoplpush("queue", "queue")

    monkeypatch.setattr(redis_server, "_pages", rotating)
    source = RedisSource(server.url, KeyRules().selects, SystemClock(), 1_000)
    with closing(source):
        [batch] = source.batches(None)
        assert collections_among(batch.read(batch.keys)) == in_server(server.client)


def test_strings_cost_no_further_commands(server: RedisProcess) -> None:
    server.client.mset({"a": "v", "b": "v"})
    with closing(RedisSource(server.url, KeyRules().selects, SystemClock(), 1_000)) as source:
        [batch] = source.batches(None)
        assert len(batch.read(batch.keys)) == 2
    calls = server.client.info("commandstats")
    assert [calls[f"cmdstat_{name}"]["calls"] for name in ("strlen", "get", "pttl")] == [2, 2, 2]
    assert not {"cmdstat_type", "cmdstat_dump"} & calls.keys()
