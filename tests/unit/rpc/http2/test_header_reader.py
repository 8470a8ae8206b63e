"""Header blocks are read as by a decoder that keeps nothing."""

from random import Random

import pytest
from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple
from hypothesis import example, given
from hypothesis import strategies as st

from cacheservice.rpc.http2.frames import ProtocolError
from cacheservice.rpc.http2.header_reader import HeaderReader
from tests.unit.rpc.http2.header_blocks import expect, read

NAMES = st.sampled_from([":path", "te", "user-agent", "x-id", "X-Id", "traceparent", "grpc-timeout"])
VALUES = st.sampled_from(["", "a", "/b", "trailers", "100m", "999u", "soon", "c" * 100, "d" * 126, "e" * 300])
REQUEST = [(":method", "POST"), (":scheme", "http"), (":path", "/a")]
FIELDS = st.lists(st.tuples(NAMES, VALUES), max_size=4).map(lambda fields: REQUEST[:2] + fields)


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
    decoder, reader = Decoder(), HeaderReader()
    for block in [b"\x20", *blocks, *blocks]:
        reader.peek(block)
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


@pytest.mark.parametrize("table_size", [0, 4_096])
def test_calls_share_what_decides_how_they_are_served(table_size: int) -> None:
    encoder, reader, random = Encoder(), HeaderReader(), Random(0)
    encoder.header_table_size = table_size
    shared = set()
    for number in range(200):
        own = [("grpc-timeout", f"{number}S"), ("traceparent", f"{number:055}"), ("x-id", str(number))]
        metadata = [*own, ("authorization", f"token {number % 2}"), ("baggage", "b" * 1_000)]
        random.shuffle(metadata)  # As grpc-go does.
        work, block = reader.work, read(reader, encoder.encode(REQUEST + metadata))
        expect(block, REQUEST + metadata)
        assert reader.work - work < 150 or number == 0
        shared.add(block.common)
    assert sorted(each.request()["authorization"] for each in shared) == ["token 0", "token 1"]


@given(st.binary(max_size=8))
@example(bytes(range(256)))
def test_every_huffman_code_is_decoded(value: bytes) -> None:
    expect(read(HeaderReader(), Encoder().encode([(b"x", value)])), [("x", value.decode("latin-1"))])


def test_peeking_leaves_the_table_as_it_is() -> None:
    encoder, reader = Encoder(), HeaderReader()
    read(reader, b"\x20")
    encoder.header_table_size = 1_000
    block = encoder.encode([("x", "1")])
    assert reader.peek(block) is None
    expect(read(reader, block), [("x", "1")])
    with pytest.raises(ProtocolError, match="outside the table"):
        read(reader, b"\xbf")  # The second entry.


@given(st.text("0123456789", max_size=9), st.sampled_from("HMSmunx1"), st.booleans(), st.binary(max_size=2))
def test_any_timeout_among_known_headers(digits: str, unit: str, huffman: bool, ending: bytes) -> None:
    encoder, reader = Encoder(), HeaderReader()
    encoder.header_table_size = 0
    for timeout in ("1S", "2S", digits + unit):
        fields = [*REQUEST, ("grpc-timeout", timeout), (":method", "POST")]
        block = encoder.encode(fields, huffman=huffman)
        expect(read(reader, block), fields)
    damaged = block[:-2] + ending + block[-1:]
    if found := reader.peek(damaged):
        decoded = Decoder().decode(damaged, raw=True)
        expect(found, [(name.decode("latin-1"), value.decode("latin-1")) for name, value in decoded])


def test_the_header_state_of_a_connection_is_bounded() -> None:
    encoder, reader = Encoder(), HeaderReader()
    encoder.header_table_size = 0
    for number in range(1_000):
        block = encoder.encode([*REQUEST, (f"cacheservice-{number}", "v" * 500)], huffman=False)
        read(reader, block)
        read(reader, block)
    assert sum(field.size + len(field.encoded) for field in reader._decoder._last.values()) <= 16_384
    assert 0 < len(reader._known) <= 32
    assert 0 < len(reader._common) <= 32


def test_a_block_keeps_no_more_encoded_bytes_than_it_is_charged_for() -> None:
    fields = [*REQUEST, ("x-id", "{" * 1_000)]  # Its code has 15 bits.
    block = read(HeaderReader(), Encoder().encode(fields))
    expect(block, fields)
    assert sum(len(field.encoded) for field in block.fields) <= block.size
