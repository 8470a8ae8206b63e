"""The form of compressed values."""

import struct
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from zstandard import ZstdCompressionDict, ZstdDecompressor, ZstdError

from cacheservice.store import Dictionary, Entry, is_compressed, pack, train, value_start
from cacheservice.store.compressed import MAX_COMPRESSIBLE_BYTES, Decompressor, decompressed_size
from tests.unit.node.shard.compressing import record

DATA = train([record(number) for number in range(100)], None) or b""
DICTIONARY = Dictionary(DATA, 7)
PARTS = st.one_of(st.builds(record, st.integers(0, 999)), st.binary(max_size=10))
VALUES = st.builds(
    lambda parts, times: (b"".join([record(0), *parts]) * times)[:MAX_COMPRESSIBLE_BYTES],
    st.lists(PARTS, max_size=5),
    st.integers(1, 200),
)


def compressed(value: bytes) -> bytes:
    held = DICTIONARY.compress(pack(Entry(value, 1, 0)))
    assert is_compressed(held)
    return held[value_start(held) :]


@given(st.lists(VALUES, min_size=1, max_size=5))
def test_the_data_of_the_dictionary_is_all_that_it_takes_to_decompress(values: list[bytes]) -> None:
    assert [Decompressor(DATA).decompress(compressed(value)) for value in values] == values


def test_the_form_is_as_the_proto_file_says() -> None:
    value = record(1) * 3
    data = compressed(value)
    assert data[:3] == b"\x07" + len(value).to_bytes(2, "big")
    frame = bytes.fromhex("28 B5 2F FD A0") + len(value).to_bytes(4, "little") + data[3:]
    assert ZstdDecompressor(dict_data=ZstdCompressionDict(DATA)).decompress(frame) == value


@pytest.mark.parametrize("size", [0, 100, MAX_COMPRESSIBLE_BYTES, MAX_COMPRESSIBLE_BYTES + 1])
def test_a_value_must_have_the_size_that_it_claims(size: int) -> None:
    data = b"\x07" + size.to_bytes(2, "big") + compressed(record(1) * 3)[3:]
    with pytest.raises((ValueError, ZstdError)):
        Decompressor(DATA).decompress(data)


@given(VALUES, st.integers(0, 60), st.binary(max_size=4), st.integers(0, 60))
def test_a_damaged_value_stays_within_the_bound(value: bytes, place: int, damage: bytes, lost: int) -> None:
    whole, decompressor = compressed(value), Decompressor(DATA)
    data = whole[:place] + damage + whole[place + lost :]
    with suppress(ValueError, struct.error, ZstdError):
        assert len(decompressor.decompress(data)) == decompressed_size(data) <= MAX_COMPRESSIBLE_BYTES
    with suppress(ValueError):
        assert len(decompressor.decompress_checked(data)) == decompressed_size(data)
    assert decompressor.decompress(whole) == value
