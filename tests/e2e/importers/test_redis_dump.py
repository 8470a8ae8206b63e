"""Values that are written by hand: of old servers, damaged, or too large."""

from contextlib import suppress
from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.tools.importers.packing import UnsupportedValue
from cacheservice.tools.importers.rdb import COLLECTION_TYPES, parse_dump
from cacheservice.tools.importers.rdb_encodings import UnreadableRdb
from cacheservice.tools.importers.source import TOO_LARGE, SourceValue
from tests.e2e.importers.contents import Contents, unpacked


def read(value: bytes) -> SourceValue | None:
    return parse_dump(value + b"\x0c\x00" + bytes(8), 0, 1_000)


def string(data: bytes) -> bytes:
    return b"\x80" + len(data).to_bytes(4) + data


def compact(entries: bytes, count: int, *, tail: bytes = b"") -> bytes:
    """A listpack, or with `tail` a ziplist."""
    rest = tail + count.to_bytes(2, "little") + entries + b"\xff"
    return string((4 + len(rest)).to_bytes(4, "little") + rest)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"\x09" + string(b"\x02\x01a\x01\x02b..\x01c\x00\x00\xff"), {b"a": b"b", b"c": b""}),
        (b"\x01\x02\x01a\xc0\x07", [b"a", b"7"]),
        (b"\x03\x03\x01a\x031.5\x01b\xfe\x01c\xff", {b"a": 1.5, b"b": inf, b"c": -inf}),
        (b"\x0a" + compact(b"\x00\x01a\x03\xf3", 2, tail=b"\x0d\0\0\0"), [b"a", b"2"]),
        (b"\x12\x02\x01\x01a\x02" + compact(b"\x07\x01", 0xFFFF), [b"a", b"7"]),
    ],
)
def test_rare_encodings_are_decoded(value: bytes, expected: Contents) -> None:
    found = read(value)
    assert found is not None
    assert unpacked(found.value) == expected


def test_a_hash_whose_fields_have_all_expired_is_gone() -> None:
    assert read(b"\x18" + (1_000).to_bytes(8, "little") + b"\x01\x01\x01a\x01b") is None


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (b"\x14" + string(b"short"), "has the wrong size"),
        (b"\x0b" + string(bytes(8)), "intset"),
        (b"\x03\x01\x01a\xfd", "not a number"),
        (b"\x12\x01\x03\x01a", "unknown kind 3"),
    ],
)
def test_damage_is_named(value: bytes, words: str) -> None:
    with pytest.raises(UnreadableRdb, match=words):
        read(value)


@given(st.sampled_from(sorted(COLLECTION_TYPES)), st.binary(max_size=12), st.integers(0, 4), st.booleans())
def test_any_entries_give_an_error_or_a_collection_that_nodes_take(
    value_type: int, entries: bytes, count: int, is_ziplist: bool
) -> None:
    before = {14: b"\x01", 18: b"\x01\x02", 25: bytes(8)}.get(value_type, b"")
    with suppress(UnreadableRdb, UnsupportedValue):
        if found := read(bytes([value_type]) + before + compact(entries, count, tail=bytes(4 * is_ziplist))):
            unpacked(found.value)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (b"\x01\x01\xc3\x01\x80" + (300_000_000).to_bytes(4) + b"\0", TOO_LARGE),
        (b"\x0f\x00", "stream"),
        (b"\x63", "type 99 of a later version"),
    ],
)
def test_unsupported_values_are_refused_with_a_reason(value: bytes, reason: str) -> None:
    with pytest.raises(UnsupportedValue, match=reason):
        read(value)
