"""Header blocks are read as by a decoder that keeps nothing."""

from __future__ import annotations

import pytest
from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.rpc.http2.frames import ProtocolError
from cacheservice.rpc.http2.header_reader import HeaderReader
from cacheservice.rpc.http2.headers import parse_timeout
from tests.unit.rpc.http2.header_blocks import expect, read

NAMES = st.sampled_from([":path", "te", "user-agent", "x-id", "grpc-timeout"])
VALUES = st.sampled_from(["", "a", "/b", "trailers", "100m", "999u", "soon", "c" * 100, "d" * 126, "e" * 300])
FIELDS = st.lists(st.tuples(NAMES, VALUES), max_size=4)
REQUEST = [(":method", "POST"), (":scheme", "http"), (":path", "/a")]


@given(
    st.lists(
        st.tuples(FIELDS, st.sampled_from([None, 0, 150, 4_096]), st.booleans(), st.booleans()), max_size=30
    )
)
def test_headers_are_decoded_with_any_indexing_and_table_size(
    calls: list[tuple[list[tuple[str, str]], int | None, bool, bool]],
) -> None:
    """And however it changes the size of its table."""
    encoder, reader = Encoder(), HeaderReader()
    for fields, table_size, is_indexed, huffman in calls:
        if table_size is not None:
            encoder.header_table_size = table_size
        sent = fields if is_indexed else [NeverIndexedHeaderTuple(*field) for field in fields]
        expect(read(reader, encoder.encode(sent, huffman=huffman)), fields)


@given(st.lists(st.binary(max_size=40), max_size=5))
def test_bytes_that_nobody_has_encoded(blocks: list[bytes]) -> None:
    """The first block sets the size of the table to 0, and so lets single fields be kept."""
    decoder, reader = Decoder(), HeaderReader()
    for block in [b"\x20", *blocks, *blocks]:
        try:
            expected = [
                (name.decode("latin-1"), value.decode("latin-1"))
                for name, value in decoder.decode(block, raw=True)
            ]
        except HPACKError:
            with pytest.raises(ProtocolError):
                read(reader, block)
            return
        expect(read(reader, block), expected)


def test_a_block_that_comes_again_is_not_decoded_again() -> None:
    encoder, reader = Encoder(), HeaderReader()
    first, second, third = (read(reader, encoder.encode(REQUEST)) for _ in range(3))
    assert first is not second
    assert second is third


def test_calls_without_a_table_share_all_but_their_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    encoder, reader = Encoder(), HeaderReader()
    encoder.header_table_size = 0
    decoded: list[bytes] = []
    decode = Decoder.decode

    def noted(decoder: Decoder, data: bytes, raw: bool) -> object:
        decoded.append(data)
        return decode(decoder, data, raw)

    monkeypatch.setattr(Decoder, "decode", noted)
    blocks = [encoder.encode([*REQUEST, ("grpc-timeout", f"{seconds}S")]) for seconds in range(1, 5)]
    found = [read(reader, block) for block in blocks]
    assert [block.timeout for block in found] == [1, 2, 3, 4]
    assert len({id(block.common) for block in found}) == 1
    # The first block sets the size of the table; the second one is the pattern for the others.
    assert [len(data) < 20 for data in decoded] == [False] + [True] * (len(REQUEST) + 1)


@given(st.text("0123456789", max_size=9), st.sampled_from("HMSmunx1"), st.booleans(), st.binary(max_size=2))
def test_any_timeout_among_known_headers(digits: str, unit: str, huffman: bool, ending: bytes) -> None:
    encoder, reader = Encoder(), HeaderReader()
    encoder.header_table_size = 0
    for timeout in ("1S", "2S", digits + unit):
        fields = [*REQUEST, ("grpc-timeout", timeout), (":method", "POST")]
        block, decoded = encoder.encode(fields, huffman=huffman), reader.decoded
        expect(read(reader, block), fields)
    assert (reader.decoded == decoded) == (parse_timeout(timeout) is not None)
    damaged = block[:-2] + ending + block[-1:]
    if found := reader.cached(damaged):
        expect(found, [(str(name), str(value)) for name, value in Decoder().decode(damaged)])


def test_the_header_state_of_a_connection_is_bounded() -> None:
    encoder, reader = Encoder(), HeaderReader()
    encoder.header_table_size = 0
    for number in range(1_000):
        read(reader, encoder.encode([*REQUEST, ("x-id", f"{number:0500}")], huffman=False))
    kept = [*reader._fields, *(value for field in reader._fields.values() for value in field)]
    assert sum(map(len, kept)) <= 16_384
    assert len(reader.known) <= 32
    assert len(reader._common) <= 32


def test_the_peer_is_not_told_the_words_of_the_decoder() -> None:
    with pytest.raises(ProtocolError) as caught:
        HeaderReader().read(b"\xff\xff", is_last=True)
    assert caught.value.reason == "headers that cannot be read (HPACKDecodingError)"
