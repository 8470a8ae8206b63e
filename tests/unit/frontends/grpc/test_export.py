"""Exports from real servers in this process."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.driver.v1.driver_pb2 import ExportRequest
from cacheservice.errors import InvalidArgument
from cacheservice.keys import to_text
from cacheservice.node.export.columns import COLUMNS
from cacheservice.peer.v1.peer_pb2 import ExportCursor
from cacheservice.store import Entry, pack
from tests.unit.server.internals import node_of
from tests.unit.server.reports import ring_at
from tests.unit.server.serving import address_of, started, two_settled
from tests.unit.server.telemetry.fetching import samples_of

pytestmark = pytest.mark.usefixtures("transport")


async def rows_of(cache: Client, **options: Any) -> dict[str, dict[str, Any]]:
    return {
        row[0]: dict(zip(COLUMNS, row, strict=True))
        async for batch in cache.export("a:", COLUMNS, **options)
        for row in zip(*map(batch.to_list, COLUMNS), strict=True)
    }


async def test_columns_of_every_kind_of_entry() -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack)
        cache = await stack.enter_async_context(Client(address_of(server), timeout=20))
        binary, large = to_text(b"a:\xff\0"), bytes(range(256)) * 20_000
        await cache.set("a:value", b"\xf5text", ttl=100, tags=["t", "ü"])
        version = (await cache.lookup("a:value")).version
        await cache.set_many({binary: b"", "b:other": b"1"})
        await cache.set("a:large", large)
        await cache.hash("a:hash").set({"f": b"1", "gg": b""})
        await cache.list("a:list").push(b"y", b"x")
        await cache.unsorted_set("a:set").add("m", "n")
        await cache.sorted_set("a:ranks").add({"high": 2.5, "low": -1})
        store = node_of(server).shard.store.parts[""]
        store.set("a:absent", pack(Entry(b"", 1, 0, absent=True)))
        store.set("a:expired", pack(Entry(b"", 1, 0, expires=1)))
        store.set("a:stale", pack(Entry(b"", 1, 0, expires=1, stale_ms=1 << 47)))

        def usage() -> object:
            return store.stats.reads, [
                key for keys in store.ranked_keys() for key in keys if key != "a:expired"
            ]

        before = usage()
        rows = await rows_of(cache)
        assert usage() == before
        contents = ("kind", "value", "members", "elements", "scores")
        assert {key: tuple(row[name] for name in contents) for key, row in rows.items()} == {
            "a:value": ("value", b"\xf5text", [], [], []),
            binary: ("value", b"", [], [], []),
            "a:large": ("value", large, [], [], []),
            "a:hash": ("hash", b"", [b"f", b"gg"], [b"1", b""], []),
            "a:list": ("list", b"", [], [b"y", b"x"], []),
            "a:set": ("set", b"", [b"m", b"n"], [], []),
            "a:ranks": ("sorted_set", b"", [b"low", b"high"], [], [-1, 2.5]),
        }
        row = rows["a:value"]
        assert (row["size"], row["version"], row["tags"]) == (5, version, ["t", "ü"])
        assert row["ttl_ms"] + row["age_ms"] == pytest.approx(100_000, rel=0.2)
        assert set(await rows_of(cache, kinds=["hash", "set"])) == {"a:hash", "a:set"}


async def test_invalid_requests_name_their_field() -> None:
    descending = ExportCursor(export_id=bytes(16), bounds=[b"\1" * 9, bytes(9)]).SerializeToString()
    cases: list[tuple[str, Any]] = [
        ("columns", ["key", "key"]),
        ("columns", ["colour"]),
        ("kinds", ["stream"]),
        ("partition", 1),
        ("partition_count", 5_000),
        ("page_token", b"\xff"),
        ("page_token", descending),
    ]
    async with AsyncExitStack() as stack:
        cache = await stack.enter_async_context(Client(address_of(await started(stack)), timeout=20))
        for field, value in cases:
            with pytest.raises(InvalidArgument, match=field):
                await cache.export_page(ExportRequest(**{field: value}))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"routing": "proxy"}])
async def test_each_node_exports_its_own_entries(options: dict[str, Any]) -> None:
    values = {f"a:{number}": b"%03000d" % number for number in range(1_000)}

    def export(address: str) -> list[tuple[str, bytes]]:
        with SyncClient(address, timeout=20, **options) as cache:
            cache.set_many(values)
            batches = list(cache.export())
        assert all(len(batch.columns["value"].data) <= 1 << 20 for batch in batches)
        return [
            row for each in batches for row in zip(each.to_list("key"), each.to_list("value"), strict=True)
        ]

    async with AsyncExitStack() as stack:
        first, second = await two_settled(stack, http_listen="127.0.0.1:0")
        assert sorted(await asyncio.to_thread(export, address_of(first))) == sorted(values.items())
        ring = await ring_at(first)
        for node_id, server in (("n1", first), ("n2", second)):
            samples = await samples_of(server.http_port)
            assert samples.of("cacheservice_export_passes_total") == 1
            owned = sum(ring.owners(key, 1) == (node_id,) for key in values)
            assert samples.of("cacheservice_export_rows_total") == owned
