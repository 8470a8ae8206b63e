"""What servers, sources and clusters have, in one form that can be compared."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from cacheservice import SyncClient
from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.collections.checks import check
from cacheservice.node.collections.encoding import HASH, LIST, SET
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import PackedSortedSet
from cacheservice.tools.importers.source import SourceValue
from cacheservice.v1 import cache_pb2 as pb

Contents = bytes | list[bytes] | set[bytes] | dict[bytes, bytes] | dict[bytes, float]
TRANSIT_SECONDS = 10
"""A time to live is relative, so it shifts while its request is in transit: at most the client's timeout."""


def unpacked(value: bytes) -> Contents:
    check(value)
    if value[0] == HASH:
        return {name: held for name, (held, _) in PackedHash(value, now=0).items()}
    if value[0] == LIST:
        return PackedList(value).elements()
    if value[0] == SET:
        return set(PackedSet(value).page())
    return dict(zip(*PackedSortedSet(value).by_rank(), strict=True))


def joined(pieces: Iterable[bytes]) -> Contents:
    first, *others = map(unpacked, pieces)
    whole: Any = first
    for piece in others:
        whole.extend(piece) if isinstance(whole, list) else whole.update(piece)
    return first


def field_times(value: bytes) -> dict[bytes, int]:
    """When those fields of a hash expire that do."""
    return {name: time for name, (_, time) in PackedHash(value, now=0).items() if time != NEVER}


def collections_among(values: Mapping[bytes, SourceValue]) -> dict[bytes, Contents]:
    return {
        key: joined(found.pieces or [found.value]) for key, found in values.items() if found.is_collection
    }


def scanned(cache: SyncClient, token: str = "") -> Iterator[driver_pb2.EntryInfo]:
    request = pb.ScanRequest(include_values=True, page_size=1_000, page_token=token)
    while True:
        page = cache._run(lambda client: client.scan_page(request))
        yield from page.entries
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def packed_in(cache: SyncClient) -> dict[bytes, driver_pb2.EntryInfo]:
    """All entries, with their values as the nodes have them, except for large collections."""
    return {entry.key.encode(): entry for entry in scanned(cache)}


def in_cluster(cache: SyncClient) -> dict[bytes, Contents]:
    found: dict[bytes, Contents] = {}
    for key, entry in packed_in(cache).items():
        pieces = scanned(cache, entry.pieces_token) if entry.pieces_token else [entry]
        found[key] = joined(piece.value for piece in pieces) if entry.collection else entry.value
    return found


def in_server(client: Any) -> dict[bytes, Contents]:
    """The strings and collections, as the commands of their types read them."""
    keys = client.keys()
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.type(key)
    reads = {
        b"string": pipeline.get,
        b"hash": pipeline.hgetall,
        b"list": lambda key: pipeline.lrange(key, 0, -1),
        b"set": pipeline.smembers,
        b"zset": lambda key: pipeline.zrange(key, 0, -1, withscores=True),
    }
    kinds = {key: kind for key, kind in zip(keys, pipeline.execute(), strict=True) if kind in reads}
    for key, kind in kinds.items():
        reads[kind](key)
    found = zip(kinds, pipeline.execute(), strict=True)
    return {key: dict(each) if kinds[key] == b"zset" else each for key, each in found if each is not None}


def assert_same_ttls(cache: SyncClient, client: Any) -> None:
    """Compares each entry's time to live with the server's, read before and after because both count down."""
    keys = client.keys()
    before = _ttls_in_server(client, keys)
    entries = packed_in(cache)
    after = _ttls_in_server(client, keys)
    for key, entry in entries.items():
        transit = TRANSIT_SECONDS if before[key] else 0
        assert after[key] - transit <= entry.ttl_seconds <= before[key] + transit, key


def _ttls_in_server(client: Any, keys: list[bytes]) -> dict[bytes, float]:
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.pttl(key)
    return {key: max(0, ttl_ms) / 1_000 for key, ttl_ms in zip(keys, pipeline.execute(), strict=True)}
