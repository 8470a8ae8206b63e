"""The fields that a page of a scan writes in the wire format are those that protobuf would set."""

from random import Random

import pytest

from cacheservice.clock import ManualClock
from cacheservice.driver.v1.driver_pb2 import EntryInfo, ScanResponse
from cacheservice.node.export.entries import EntryPage, Keys
from cacheservice.node.export.index import bound_at
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.server.codecs.scan import add_entries, add_keys, take_keys
from cacheservice.store import Entry, Store, pack

NOW = 10_000


@pytest.mark.parametrize("with_values", [False, True])
@pytest.mark.parametrize("size", [0, 127, 128, 4_000, 20_000])
@pytest.mark.parametrize("key", ["k", "ä" * 1_536], ids=["short", "longest"])
def test_entries_have_their_fields(key: str, size: int, with_values: bool) -> None:
    value = b"v" * size
    entries = {
        "k": (Entry(value, 1, NOW), {}),
        "a": (Entry(value, 2**64 - 1, -500, NOW + 250), {"age_seconds": 10.5, "ttl_seconds": 0.25}),
        "b": (Entry(value, 300, NOW + 1, tags=("t",)), {"tags": ["t"]}),
        "c": (Entry(value, 2, NOW, NOW - 1_000, 2_000), {"expired_seconds": 1, "stale_seconds": 2}),
    }
    shard = Shard("n1", Store(1 << 18), ManualClock(NOW), Namespaces(), Random(1))
    page, response = EntryPage(shard.compression, 10, 1 << 20, with_values=with_values), ScanResponse()
    found = {(key[1:] + end).encode(): pack(entry) for end, (entry, _) in entries.items()}
    page.add(found, bound_at(0), bound_at(1 << 64), NOW)
    while add_entries(response, page):
        pass
    common = {"value_bytes": size, "held_bytes": size, "value": value if with_values else None}
    assert {entry.key: entry for entry in response.entries} == {
        name.decode(): EntryInfo(key=name, version=entry.version, **common, **fields)
        for name, (entry, fields) in zip(found, entries.values(), strict=True)
    }


@pytest.mark.parametrize("count", [0, 1, 256, 700])
def test_keys_and_their_kinds_reach_another_node(count: int) -> None:
    sent, response, taken = Keys(), ScanResponse(), Keys()
    for number in range(count):
        sent.add(f"ä{number}", "value" if number % 3 else "hash")
    while add_keys(response, sent):
        pass
    assert list(response.entries) == [EntryInfo(key=key, collection=sent.kinds.get(key)) for key in sent.keys]
    while take_keys(response, taken):
        pass
    assert (taken.keys, taken.kinds) == (sent.keys, sent.kinds)
