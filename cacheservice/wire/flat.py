"""Reads and writes the messages of a lone operation without protobuf: those of callers, and those of peers.

A caller and a node that sleep between messages wake with cold caches, so a call costs as much as the code
that it touches, and protobuf's objects would be a quarter of that. The numbers of a flat message have fixed
positions, so compiled code only loads and stores them. The bytes are those that protobuf would write.

Only a first attempt below 32 KiB is flat, and only a plain success, which may be a miss, gets a flat
response. An error or a wait for a load is reported as for a batch, and a retry is a batch with the same
request id. Calls that carry a trace are always batches. The Python client also sends any new batch of one row
flat, such as a node's only key in a `get_many`.

Nodes do the same among themselves, for one row or many. A `FlatPeerRequest` carries a block of packed entries
to a replica, or rows to a primary: plain writes, unconditional deletions, increments, and reads without a
lease. A message is written with protobuf if it has any other operation, a retry, a trace, values of 32 KiB on
average, or a change that is compressed or bound for another region. No lone operation needs an asyncio task
unless it has to be retried, and neither does a batch of small writes, or of reads of values, for one primary.
A request leaves at once if both it and the request before it found their stream idle, so a burst still shares
a message.

For stubs, wire/flat.py also reads a `Get` that has only a key, and a `Set` that has only a key, a value,
`ttl_seconds`, `stale_seconds`, `load_seconds` and a lease token. It writes their usual responses. A
loaded value takes that way within a flat message too, so that a miss and its load need no protobuf.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

from google.protobuf.message_factory import GetMessageClass
from librt.strings import (
    BytesWriter,
    read_f64_le,
    read_i32_le,
    read_i64_le,
    write_f64_le,
    write_i32_le,
    write_i64_le,
)

from cacheservice.driver.v1 import driver_pb2
from cacheservice.limits import MAX_TAGS
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import collections_pb2
from cacheservice.wire.format import append_varint, write_delimited, write_seconds, write_varint

MAX_FLAT_BYTES: Final = 32 * 1024
"""Size of a value or result from which it travels as a batch, with the memory accounting of one."""
MAX_ROWS_BYTES: Final = 1280 * 1024
"""Limit of the values in a flat message between nodes. With all else, it stays below the reader's 2 MiB."""

# The values of FlatKind, which the compiler can only fold as literals.
GET: Final = 1
GET_NEAREST: Final = 2
GET_OR_LEASE: Final = 3
SET: Final = 4
SET_IF_ABSENT: Final = 5
DELETE: Final = 6
TOUCH: Final = 7
INCREMENT: Final = 8
RATE_LIMIT: Final = 9
KEY_RPC: Final = 10
COLLECTION_RPC: Final = 11
HASH_GET: Final = 12
HASH_SET: Final = 13

# The values of FlatPeerKind.
PEER_GET: Final = 1
PEER_COPY: Final = 2
PEER_FORWARD: Final = 3

_FLAT_TAG: Final = 0x3A
"""The tag of `flat` in ExchangeRequest and in ExchangeResponse. Other tags are literals below."""
PEER_RESPONSE_TAG: Final = 0x5A
"""The tag of `flat` in PeerServiceExchangeResponse."""
_REQUEST_BYTES: Final = 71
_PEER_REQUEST_BYTES: Final = 26
_RESPONSE_BYTES: Final = 69
"""The size of the numbers, with the tag that follows them."""
_TWO_TO_THE_64: Final = 1 << 64
_MAX_I64: Final = (1 << 63) - 1
_SMALL: Final = 1 << 61
"""Compiled code compares with this in a register, but with a larger number through objects."""

Numbers: TypeAlias = tuple[int, int, int]
"""An operation's arguments or results, in the order that its FlatKind gives. Unpack them into their names."""


class FlatRequest:
    """The fields of a FlatRequest. FlatKind in driver.proto says what they mean for each operation.

    Its reader checks only their encoding, not their bounds.
    """

    def __init__(
        self,
        kind: int,
        key: str,
        value: bytes = b"",
        ttl_ms: int = 0,
        numbers: Numbers = (0, 0, 0),
    ) -> None:
        self.kind = kind
        self.key = key
        self.value = value
        self.ttl_ms = ttl_ms
        self.numbers = numbers
        self.batch_id = 0
        self.timeout_ms = 0
        self.deadline_ms = 0
        self.request_id = 0
        self.waited_ms = 0
        """The part of `timeout_ms` that the request has spent in a node's queue."""

    def serialize(self) -> bytes:
        """Returns an ExchangeRequest with nothing but this request."""
        key = self.key.encode()
        out = _begin(_FLAT_TAG, _REQUEST_BYTES + _delimited_bytes(key) + 1 + _delimited_bytes(self.value))
        _write_unsigned(out, 0x09, self.batch_id)
        _write_unsigned32(out, 0x15, self.timeout_ms)
        _write_unsigned(out, 0x19, self.deadline_ms)
        _write_unsigned(out, 0x21, self.request_id)
        out.append(0x28)
        out.append(self.kind)
        _write_unsigned(out, 0x31, self.ttl_ms)
        _write_signed(out, 0x39, self.numbers[0])
        _write_signed(out, 0x41, self.numbers[1])
        _write_signed(out, 0x49, self.numbers[2])
        write_delimited(out, 0x52, key)
        write_delimited(out, 0x5A, self.value)
        return out.getvalue()


def read_request(message: bytes) -> FlatRequest | None:
    """Reads an ExchangeRequest that has only a complete `flat`. Returns None for any other bytes."""
    at = _start_of(message, _FLAT_TAG, _REQUEST_BYTES) if len(message) < MAX_FLAT_BYTES else 0
    if not (at and _has_request_tags(message, at)):
        return None
    key_start, key_end = _span_at(message, at + _REQUEST_BYTES)
    start, end = _span_at(message, key_end + 1)
    if end != len(message) or message[key_end] != 0x5A:
        return None
    try:
        key = message[key_start:key_end].decode()
    except UnicodeDecodeError:
        return None
    request = FlatRequest(message[at + 33], key, message[start:], _unsigned_at(message, at + 35))
    request.numbers = (
        int(read_i64_le(message, at + 44)),
        int(read_i64_le(message, at + 53)),
        int(read_i64_le(message, at + 62)),
    )
    request.batch_id = _unsigned_at(message, at + 1)
    request.timeout_ms = int(read_i32_le(message, at + 10)) & 0xFFFF_FFFF
    request.deadline_ms = _unsigned_at(message, at + 15)
    request.request_id = _unsigned_at(message, at + 24)
    return request


def request_from_proto(sent: driver_pb2.FlatRequest) -> FlatRequest:
    request = FlatRequest(sent.kind, sent.key, sent.value, sent.ttl_ms, (sent.first, sent.second, sent.third))
    request.batch_id, request.timeout_ms = sent.batch_id, sent.timeout_ms
    request.deadline_ms, request.request_id = sent.deadline_ms, sent.request_id
    return request


def fits_flat(rows: int, size: int) -> bool:
    """Whether rows with `size` bytes of values may be one flat message between nodes, which copies them."""
    return size < MAX_ROWS_BYTES and size < rows * MAX_FLAT_BYTES


class FlatPeerRequest:
    """The fields of a FlatPeerRequest in peer.proto. Its reader checks only their encoding."""

    def __init__(self, kind: int, key: str, value: bytes = b"") -> None:
        self.kind = kind
        self.key = key
        self.value = value
        self.header = b""
        """The serialised PeerHeader."""
        self.request_id = 0
        self.timeout_ms = 0
        self.term = 0

    @property
    def is_copy(self) -> bool:
        return self.kind == PEER_COPY

    def serialize(self) -> bytes:
        """Returns a PeerServiceExchangeRequest with nothing but the header and this request."""
        key, out = self.key.encode(), BytesWriter()
        write_delimited(out, 0x62, self.header)
        out.append(0xAA)
        out.append(0x01)
        size = _delimited_bytes(key) + _delimited_bytes(self.value)
        append_varint(out, _PEER_REQUEST_BYTES + size + 1)
        _write_unsigned(out, 0x09, self.request_id)
        _write_unsigned32(out, 0x15, self.timeout_ms)
        _write_unsigned(out, 0x19, self.term)
        out.append(0x20)
        out.append(self.kind)
        write_delimited(out, 0x2A, key)
        return _end(out, 0x32, self.value)


def read_peer_request(message: bytes) -> FlatPeerRequest | None:
    """Reads a PeerServiceExchangeRequest that has only `header` and a complete `flat`, or returns None."""
    size = len(message)
    if not size or message[0] != 0x62:
        return None
    header_start, header_end = _span_at(message, 1)
    at, end = _span_at(message, header_end + 2)
    if end != size or at + _PEER_REQUEST_BYTES > size:
        return None
    if not (message[header_end] == 0xAA and message[header_end + 1] == 0x01 and _has_peer_tags(message, at)):
        return None
    key_start, key_end = _span_at(message, at + _PEER_REQUEST_BYTES)
    value_start, value_end = _span_at(message, key_end + 1)
    if value_end != size or message[key_end] != 0x32:
        return None
    try:
        key = message[key_start:key_end].decode()
    except UnicodeDecodeError:
        return None
    request = FlatPeerRequest(message[at + 24], key, message[value_start:value_end])
    request.header = message[header_start:header_end]
    request.request_id = _unsigned_at(message, at + 1)
    request.timeout_ms = int(read_i32_le(message, at + 10)) & 0xFFFF_FFFF
    request.term = _unsigned_at(message, at + 15)
    return request


def _has_peer_tags(message: bytes, at: int) -> bool:
    """Whether the numbers of a FlatPeerRequest begin at `at`."""
    return (message[at] == 0x09 and message[at + 9] == 0x15 and message[at + 14] == 0x19) and (
        message[at + 23] == 0x20 and message[at + 24] < 0x80 and message[at + 25] == 0x2A
    )


def _has_request_tags(message: bytes, at: int) -> bool:
    """Whether the numbers of a FlatRequest begin at `at`."""
    return (
        (message[at] == 0x09 and message[at + 9] == 0x15 and message[at + 14] == 0x19)
        and (message[at + 23] == 0x21 and message[at + 32] == 0x28 and message[at + 33] < 0x80)
        and (message[at + 34] == 0x31 and message[at + 43] == 0x39 and message[at + 52] == 0x41)
        and (message[at + 61] == 0x49 and message[at + 70] == 0x52)
    )


class FlatResponse:
    """The fields of a FlatResponse. FlatKind in driver.proto says what they mean for each operation."""

    def __init__(
        self,
        outcome: int,
        value: bytes = b"",
        version: int = 0,
        numbers: Numbers = (0, 0, 0),
    ) -> None:
        self.outcome = outcome
        self.value = value
        self.version = version
        self.numbers = numbers
        self.batch_id = 0
        self.ring_epoch = 0
        self.clock_ms = 0

    def serialize(self, batch_id: int, ring_epoch: int, clock_ms: int, tag: int = _FLAT_TAG) -> bytes:
        """Returns an ExchangeResponse with nothing but this response; for a peer with PEER_RESPONSE_TAG."""
        out = _begin(tag, _RESPONSE_BYTES + _delimited_bytes(self.value))
        _write_unsigned(out, 0x09, batch_id)
        _write_unsigned(out, 0x11, ring_epoch)
        _write_unsigned(out, 0x19, clock_ms)
        out.append(0x25)
        write_i32_le(out, self.outcome)
        _write_unsigned(out, 0x29, self.version)
        _write_signed(out, 0x31, self.numbers[0])
        _write_signed(out, 0x39, self.numbers[1])
        _write_signed(out, 0x41, self.numbers[2])
        return _end(out, 0x4A, self.value)


def read_response(message: bytes, tag: int = _FLAT_TAG) -> FlatResponse | None:
    """Reads a response that has only a complete `flat`, with this tag. Returns None for any other bytes."""
    at = _start_of(message, tag, _RESPONSE_BYTES)
    if not (
        at
        and (message[at] == 0x09 and message[at + 9] == 0x11 and message[at + 18] == 0x19)
        and (message[at + 27] == 0x25 and message[at + 32] == 0x29 and message[at + 41] == 0x31)
        and (message[at + 50] == 0x39 and message[at + 59] == 0x41 and message[at + 68] == 0x4A)
    ):
        return None
    start, end = _span_at(message, at + _RESPONSE_BYTES)
    if end != len(message):
        return None
    outcome = int(read_i32_le(message, at + 28)) & 0xFFFF_FFFF
    response = FlatResponse(outcome, message[start:], _unsigned_at(message, at + 33))
    response.numbers = (
        int(read_i64_le(message, at + 42)),
        int(read_i64_le(message, at + 51)),
        int(read_i64_le(message, at + 60)),
    )
    response.batch_id = _unsigned_at(message, at + 1)
    response.ring_epoch = _unsigned_at(message, at + 10)
    response.clock_ms = _unsigned_at(message, at + 19)
    return response


def write_fields(fields: list[tuple[bytes, bytes]]) -> bytes:
    """Returns a HashSetRequest with nothing but these names and values."""
    out = BytesWriter()
    for name, value in fields:
        out.append(0x12)
        name_bytes = 1 + _delimited_bytes(name) if name else 0
        append_varint(out, name_bytes + (1 + _delimited_bytes(value) if value else 0))
        if name:
            write_delimited(out, 0x0A, name)
        if value:
            write_delimited(out, 0x12, value)
    return out.getvalue()


def read_fields(message: bytes) -> list[tuple[bytes, bytes]] | None:
    """Reads what `write_fields` returns, up to 2 MiB, or returns None. The names may be invalid UTF-8."""
    fields: list[tuple[bytes, bytes]] = []
    at, size = 0, len(message)
    while at < size:
        if message[at] != 0x12:
            return None
        at, end = _span_at(message, at + 1)
        if end > size:
            return None
        name_start = name_end = at
        if at < end and message[at] == 0x0A:
            name_start, name_end = _span_at(message, at + 1)
        start = at = name_end
        if at < end and message[at] == 0x12:
            start, at = _span_at(message, at + 1)
        if at != end:
            return None
        fields.append((message[name_start:name_end], message[start:end]))
    return fields


def hash_request(request: FlatRequest) -> Any:
    """Returns the request of CollectionService that a valid HASH_GET or HASH_SET stands for."""
    kind = driver_pb2.HashGetRequest if request.kind == HASH_GET else collections_pb2.HashSetRequest
    message = kind()
    fill_hash_request(message, request)
    return message


def fill_hash_request(message: Any, request: FlatRequest) -> None:
    """Like `hash_request`, but fills an empty message."""
    message.key = request.key
    if request.kind == HASH_GET:
        message.names.append(request.value.decode())
        return
    message.MergeFromString(request.value)
    field_ttl_ms, if_absent, renews = request.numbers
    if field_ttl_ms:
        for field in message.fields:
            field.ttl_seconds = field_ttl_ms / 1_000
    if if_absent:
        message.if_absent = True
    if request.ttl_ms:
        message.options.ttl_seconds = request.ttl_ms / 1_000
    if renews:
        message.options.renews = True


def varint_field(tag: int, number: int) -> bytes:
    """Returns a message whose only field is this unsigned number."""
    return _begin(tag, number).getvalue() if number else b""


def _begin(tag: int, size: int) -> BytesWriter:
    """Begins a message whose field `flat` has `size` bytes."""
    out = BytesWriter()
    out.append(tag)
    append_varint(out, size)
    return out


def read_only_key(message: bytes) -> str:
    """Returns the key of a GetRequest or GetOrLeaseRequest that has no other field; otherwise ""."""
    if not message or message[0] != 0x0A:
        return ""
    start, end = _span_at(message, 1)
    try:
        return message[start:end].decode() if end == len(message) else ""
    except UnicodeDecodeError:
        return ""


def write_get_response(
    outcome: int, value: bytes, version: int, ttl_ms: int, age_ms: int, served_by: str, hops: int
) -> bytes:
    """Returns a GetResponse that has no other fields. The value comes last, so that it is copied once."""
    out = BytesWriter()
    write_varint(out, 0x08, outcome)
    write_varint(out, 0x18, version)
    write_seconds(out, 0x21, ttl_ms)
    write_seconds(out, 0x29, age_ms)
    write_delimited(out, 0x32, served_by.encode())
    write_varint(out, 0x38, hops)
    write_varint(out, 0x12, len(value))
    return out.getvalue() + value


def write_get_or_lease_head(outcome: int, token: bytes, recently_changed: bool, value_bytes: int) -> bytes:
    """Returns a GetOrLeaseResponse up to the bytes of its value."""
    out = BytesWriter()
    write_varint(out, 0x08, outcome)
    if token:
        write_delimited(out, 0x1A, token)
        write_varint(out, 0x20, int(recently_changed))
    write_varint(out, 0x12, value_bytes)
    return out.getvalue()


class SetFields:
    """The fields of a SetRequest that a usual write has, also that of a loaded value."""

    def __init__(self) -> None:
        self.key = ""
        self.value = b""
        self.ttl_seconds = 0.0
        self.stale_seconds = 0.0
        self.load_seconds = 0.0
        self.tags: tuple[str, ...] = ()
        self.lease_token = b""


def read_set_request(message: bytes) -> SetFields | None:
    """Reads a SetRequest that has no other fields, and these in ascending order. Otherwise returns None.

    Raises UnicodeDecodeError.
    """
    fields, size = SetFields(), len(message)
    end = previous = 0
    while end < size:
        tag, start = message[end], end + 1
        start, end = (start, start + 8) if tag & 7 == 1 else _span_at(message, start)
        if tag <= previous or end > size:
            return None
        previous = tag
        if tag == 0x0A:
            fields.key = message[start:end].decode()
        elif tag == 0x12:
            fields.value = message[start:end]
        elif tag == 0x19:
            fields.ttl_seconds = read_f64_le(message, start)
        elif tag == 0x21:
            fields.stale_seconds = read_f64_le(message, start)
        elif tag == 0x29:
            fields.load_seconds = read_f64_le(message, start)
        elif tag == 0x32 and len(fields.tags) < MAX_TAGS:
            fields.tags += (message[start:end].decode(),)
            previous -= 1  # The field is repeated.
        elif tag == 0x52:
            fields.lease_token = message[start:end]
        else:
            return None
    return fields


def write_fill(
    ttl_ms: int, stale_ms: int, load_seconds: float, tags: Iterable[str], token: bytes, stale_if_error_ms: int
) -> bytes:
    """Returns the SetRequest of a loaded value, without its key and value."""
    out = BytesWriter()
    write_seconds(out, 0x19, ttl_ms)
    write_seconds(out, 0x21, stale_ms)
    out.append(0x29)
    write_f64_le(out, load_seconds)
    for tag in tags:
        write_delimited(out, 0x32, tag.encode())
    write_delimited(out, 0x52, token)
    write_seconds(out, 0x61, stale_if_error_ms)
    return out.getvalue()


def write_set_request(key: str, value: bytes, rest: bytes) -> bytes:
    """Returns a SetRequest whose other fields are `rest`."""
    out = BytesWriter()
    write_delimited(out, 0x0A, key.encode())
    write_delimited(out, 0x12, value)
    out.write(rest)
    return out.getvalue()


def write_set_response(outcome: int, version: int, replicas: int, reason: int) -> bytes:
    out = BytesWriter()
    write_varint(out, 0x08, outcome)
    write_varint(out, 0x10, version)
    write_varint(out, 0x18, replicas)
    write_varint(out, 0x20, reason)
    return out.getvalue()


def write_delete_response(outcome: int, version: int) -> bytes:
    out = BytesWriter()
    write_varint(out, 0x08, outcome)
    write_varint(out, 0x10, version)
    return out.getvalue()


def _end(out: BytesWriter, tag: int, value: bytes) -> bytes:
    """Returns the message with its last field, which is copied only once."""
    out.append(tag)
    append_varint(out, len(value))
    return out.getvalue() + value


def _write_unsigned(out: BytesWriter, tag: int, number: int) -> None:
    out.append(tag)
    write_i64_le(out, number if number < _SMALL or number <= _MAX_I64 else number - _TWO_TO_THE_64)


def _write_unsigned32(out: BytesWriter, tag: int, number: int) -> None:
    out.append(tag)
    write_i32_le(out, number if number < 0x8000_0000 else number - 0x1_0000_0000)


def _write_signed(out: BytesWriter, tag: int, number: int) -> None:
    out.append(tag)
    write_i64_le(out, number)


def _delimited_bytes(content: bytes) -> int:
    """Returns the size of content together with its length."""
    size = length = len(content)
    while length > 0x7F:
        size += 1
        length >>= 7
    return size + 1


def _start_of(message: bytes, tag: int, fixed_bytes: int) -> int:
    """Returns where the numbers begin; 0 unless the message is one field `flat` with room for them."""
    if len(message) <= fixed_bytes or message[0] != tag:
        return 0
    start, end = _span_at(message, 1)
    return start if end == len(message) and start + fixed_bytes <= end else 0


def _unsigned_at(message: bytes, position: int) -> int:
    number: int = read_i64_le(message, position)
    return number if number >= 0 else number + _TWO_TO_THE_64


def _span_at(message: bytes, position: int) -> tuple[int, int]:
    """Returns the start and end of the content whose length is at `position`.

    The end is beyond the message if that length is cut off, or takes more than three bytes.
    """
    size = len(message)
    length = shift = 0
    while position < size and shift < 21:
        byte = message[position]
        position += 1
        length |= (byte & 0x7F) << shift
        if byte < 0x80:
            return position, position + length
        shift += 7
    return position, size + 1


class Rpc:
    """A unary rpc on a key, as a row in the table of operations."""

    def __init__(self, kind: int, field: Any, method: Any) -> None:
        self.kind = kind
        """KEY_RPC or COLLECTION_RPC."""
        self.number: int = field.number
        self.field: str = field.name
        """Its name in KeyOperation and KeyResult, or in CollectionOperation and CollectionResult."""
        self.service: str = method.containing_service.name
        self.method: str = method.name
        self.request_type: Any = GetMessageClass(method.input_type)
        self.has_attempt = not {"attempt", "options"}.isdisjoint(method.input_type.fields_by_name)
        """Whether its request can carry a request id, as that of every write of an entry does."""
        self.parse_response: Callable[[bytes], Any] = GetMessageClass(method.output_type).FromString


def _rpcs(kind: int, operation: Any, public: Any) -> list[Rpc]:
    services = [*public.services_by_name.values(), *driver_pb2.DESCRIPTOR.services_by_name.values()]
    methods = {method.input_type: method for service in services for method in service.methods}
    fields = [field for field in operation.DESCRIPTOR.fields if field.message_type in methods]
    return [Rpc(kind, field, methods[field.message_type]) for field in fields]


_RPCS: Final = [
    *_rpcs(KEY_RPC, driver_pb2.KeyOperation, pb.DESCRIPTOR),
    *_rpcs(COLLECTION_RPC, driver_pb2.CollectionOperation, collections_pb2.DESCRIPTOR),
]
RPC_BY_REQUEST: Final[dict[type, Rpc]] = {rpc.request_type: rpc for rpc in _RPCS}
KEY_RPCS: Final = {rpc.number: rpc for rpc in _RPCS if rpc.kind == KEY_RPC}
COLLECTION_RPCS: Final = {rpc.number: rpc for rpc in _RPCS if rpc.kind == COLLECTION_RPC}
