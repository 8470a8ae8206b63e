"""Targets for code that takes a shortcut: it must come to the same result as the long way."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument
from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.connection import Connection
from cacheservice.rpc.http2.frames import (
    MAX_BLOCK_BYTES,
    PREFACE,
    Flag,
    FrameKind,
    ProtocolError,
    Setting,
    frame,
)
from cacheservice.rpc.http2.header_reader import HeaderReader
from cacheservice.rpc.http2.headers import CallStatus, encode_headers, timeout_header, trailers
from cacheservice.rpc.http2.refused_streams import MANY
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.collections_pb2 import HashField, HashSetRequest
from cacheservice.wire.flat import (
    FlatRequest,
    FlatResponse,
    read_fields,
    read_request,
    read_response,
    write_fields,
)
from cacheservice.wire.format import FieldCounter, parse_large
from tests.unit.rpc.both_ends import MAX_MESSAGE_BYTES, REQUEST, joining
from tests.unit.rpc.http2.header_blocks import expect, read
from tests.unit.wire.flat_model import field_of

LARGE_BYTES = 20
"""Size from which a field counts as large here: no input has the megabyte that a node asks for."""
_KINDS: tuple[Any, ...] = (driver_pb2.SetRequest, driver_pb2.ExchangeRequest)


def read_headers(data: bytes) -> None:
    """Reads header blocks, each after a byte with its length, twice: the second time, much is known."""
    blocks = []
    while data:
        blocks.append(data[1 : 1 + data[0]])
        data = data[1 + data[0] :]
    decoder, reader = Decoder(MAX_BLOCK_BYTES), HeaderReader()
    for encoded in 2 * blocks:
        reader.peek(encoded)
        try:
            fields = decoder.decode(encoded, raw=True)
        except HPACKError:
            with pytest.raises(ProtocolError):
                read(reader, encoded)
            return
        expect(
            read(reader, encoded), [(name.decode("latin-1"), text.decode("latin-1")) for name, text in fields]
        )


def header_seeds() -> Iterator[bytes]:
    for table_size in (0, 100, 4_096):
        encoder = Encoder()
        encoder.header_table_size = table_size
        blocks = [encoder.encode([*REQUEST, ("grpc-timeout", timeout)]) for timeout in ("1S", "5m", "99u")]
        blocks.append(encoder.encode([*REQUEST, ("traceparent", "00-7f-01"), ("x-id", "{\n\xff}")]))
        blocks.append(encoder.encode([NeverIndexedHeaderTuple("x-id", "i" * 130)], huffman=False))
        yield b"".join(bytes((len(encoded),)) + encoded for encoded in blocks)


def refuse_calls(data: bytes) -> None:
    """Reads the frames of a client at an overloaded node, which skips the calls that it refuses."""
    assert _after_refusing(data, skips=True) == _after_refusing(data, skips=False)


def _after_refusing(data: bytes, *, skips: bool) -> tuple[list[bytes], list[int], str]:
    """Returns the frames that were sent, the streams that are open, and the error."""
    written: list[bytes] = []
    connection = Connection(written.append, joining(written.append), MAX_MESSAGE_BYTES, lambda *_: None)
    connection.receive(PREFACE + frames.settings({}))
    connection.refusals.begin(1.0, trailers(CallStatus(8, "full")))
    connection.is_refusing = skips
    why = ""
    try:
        connection.receive(data)
    except ProtocolError as error:
        why = error.reason
    # The long way resets a stream before it knows that the client has ended it.
    sent = [each for each in _frames(b"".join(written)) if each[3] != FrameKind.RST_STREAM or any(each[9:])]
    return sent, [stream.id for stream in connection.streams], why


def _frames(data: bytes) -> Iterator[bytes]:
    while data:
        end = frames.HEADER_BYTES + int.from_bytes(data[:3])
        yield data[:end]
        data = data[end:]


def refusal_seeds() -> Iterator[bytes]:
    def call(stream: int, seconds: float) -> bytes:
        head = frame(
            FrameKind.HEADERS, Flag.END_HEADERS, stream, encode_headers(REQUEST) + timeout_header(seconds)
        )
        return head + frame(FrameKind.DATA, Flag.END_STREAM, stream, bytes(5))

    many = b"".join(call(stream, 0.5) for stream in range(1, 2 * MANY + 3, 2))
    yield many
    yield frames.settings({Setting.HEADER_TABLE_SIZE: 0}) + many
    yield call(1, 0.5) + call(3, 2) + call(5, 0.5) + call(7, 2) + call(9, 0.5)


def parse_fields(data: bytes) -> None:
    """Parses a message as if it were large. The first byte chooses its type."""
    kind, message = _KINDS[sum(data[:1]) % len(_KINDS)], data[1:]
    found = expected = None
    with suppress(DecodeError, InvalidArgument):
        FieldCounter(kind.DESCRIPTOR, message).step()
        found = parse_large(kind, message, LARGE_BYTES)
    with suppress(DecodeError):
        expected = kind.FromString(message)
    assert (found is None) == (expected is None)
    if expected is not None:
        # Serialised, because a number that is not one differs from itself.
        assert _serialised(kind, found) == _serialised(kind, expected)


def _serialised(kind: Any, message: Any) -> object:
    fields = {name: getattr(message, name) for name in kind.DESCRIPTOR.fields_by_name}
    copied = {
        name: bytes(value) if isinstance(value, memoryview) else value for name, value in fields.items()
    }
    return [kind(**{name: value}).SerializeToString() for name, value in copied.items()]


def field_seeds() -> Iterator[bytes]:
    value = b"v" * LARGE_BYTES
    single = driver_pb2.SetRequest(key="k", value=value, ttl_seconds=1.5, tags=["t"], lease_token=b"token")
    columns = driver_pb2.SetColumns(keys=["k"], values=[value], ttl_ms=[1, 300])
    yield b"\0" + single.SerializeToString()
    yield (
        b"\1"
        + driver_pb2.ExchangeRequest(
            set=columns, more=[driver_pb2.ExchangeRequest(set=columns)]
        ).SerializeToString()
    )


def read_flat(data: bytes) -> None:
    """Reads a flat message or hash fields without protobuf. Whatever is accepted must mean the same to it."""
    readers: list[tuple[Any, Any]] = [
        (read_request, driver_pb2.ExchangeRequest),
        (read_response, driver_pb2.ExchangeResponse),
    ]
    for reader, kind in readers:
        if (found := reader(data)) is not None:
            fields = kind().flat.DESCRIPTOR.fields_by_name
            assert kind.FromString(data) == kind(flat={name: field_of(found, name) for name in fields})
    if (pairs := read_fields(data)) is not None:
        with suppress(UnicodeDecodeError):  # The node refuses such a name.
            expected = HashSetRequest(
                fields=[HashField(name=name.decode(), value=value) for name, value in pairs]
            )
            assert HashSetRequest.FromString(data) == expected


def flat_seeds() -> Iterator[bytes]:
    for value in (b"", bytes(200)):
        yield FlatRequest(driver_pb2.FLAT_KIND_SET, "k\N{EURO SIGN}", value, 1_000, (-1, 0, 0)).serialize()
        yield FlatResponse(pb.GET_OUTCOME_HIT, value, 1 << 63, (-1, 0, 0)).serialize(1, 2, 3)
        yield write_fields([("\N{EURO SIGN}".encode(), value), (b"", b"1"), (b"name", b"\x12\x00")])
