"""The index of an export, against sorting all keys."""

from __future__ import annotations

import pytest

from cacheservice.node.export.index import KeyIndex, bound_at, sort_key
from cacheservice.node.shard.namespaces import Namespaces


@pytest.mark.parametrize("max_bytes", [12_000, 1 << 20])
def test_passes_cover_a_hash_tag_whose_keys_do_not_fit(max_bytes: int) -> None:
    keys = [f"k:{{hot}}{number}é" for number in range(2_000)] + [f"k:{number}" for number in range(60)]
    start, end, found = bound_at(0), bound_at(1 << 64), []
    while start < end:
        segments = iter([[*keys[first::9], "other"] for first in range(9)])
        index = KeyIndex("k:", start, end, segments, Namespaces(), lambda _start, _end: False)
        while not index.is_built:
            index.build_step()
            while index.size > max_bytes:
                index.shrink()
        assert start < index.end
        while start < index.end:
            some, start = index.keys_from(start, end)
            assert len(some) <= 512
            found += sorted(sort_key(b"\0", key) for key in some)
    assert found == sorted(sort_key(b"\0", key) for key in keys)
