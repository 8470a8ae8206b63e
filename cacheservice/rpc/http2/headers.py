"""Headers and trailers of gRPC calls (gRPC over HTTP/2, PROTOCOL-HTTP2.md)."""

import logging
from base64 import b64decode, b64encode
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from hpack import Decoder, Encoder, NeverIndexedHeaderTuple

from cacheservice.rpc.http2.receiver import End
from cacheservice.util.text import truncate

logging.getLogger("hpack").setLevel(logging.INFO)
"""At DEBUG level, hpack would log all header values, including credentials."""

OK = 0
CANCELLED = 1
UNKNOWN = 2
DEADLINE_EXCEEDED = 4
PERMISSION_DENIED = 7
RESOURCE_EXHAUSTED = 8
UNIMPLEMENTED = 12
INTERNAL = 13
UNAVAILABLE = 14

MAX_MESSAGE_CHARACTERS = 1_024
MAX_DETAILS_BYTES = 2_048
"""Maximum size of a status's details; longer ones are omitted, while longer messages are truncated.

nginx accepts 4 KiB of headers by default, and clients about 8.
"""

_SMALLEST_TABLE = b"\x20"
"""HPACK instruction that sets the table size to 0.

If a client has reduced the size of its table, the next headers must start with such an instruction (RFC 7541,
section 4.2). Otherwise it does no harm: only `with_table` uses the table, and fills it each time.
"""
TABLE_BYTES: Final = 1_024
"""Bytes of the peer's HPACK dynamic table that `with_table` uses. The default table has 4,096."""
_CONTENT_TYPE: Final = "application/grpc"
_PRINTABLE = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")
_DETAILS = "grpc-status-details-bin"
_RESERVED_HEADERS = ("te", "content-type")
_MAX_TIMEOUT_VALUE: Final = 99_999_999
"""Largest number that a timeout may have; longer ones need a larger unit."""
TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"
TIMEOUT: Final = "grpc-timeout"
TIMEOUT_UNITS: Final = {"H": 3_600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


Metadata = Sequence[tuple[str, str | bytes]]
"""Custom gRPC metadata as (name, value) pairs. Names that end with `-bin` have bytes values."""


class CallStatus(NamedTuple):
    """Status of a call: the code, a message for people, and a serialised google.rpc.Status, or none."""

    code: int
    message: str = ""
    details: bytes = b""


def request_headers(path: str, authority: str, *, is_tls: bool) -> list[tuple[str, str]]:
    """Returns the HTTP/2 headers that start a gRPC call of the method at `path`."""
    return [
        (":method", "POST"),
        (":scheme", "https" if is_tls else "http"),
        (":path", path),
        (":authority", authority),
        ("te", "trailers"),
        ("content-type", _CONTENT_TYPE),
    ]


@lru_cache(maxsize=1_024)  # Gossip needs one for each message.
def request_head(path: str, authority: str, *, is_tls: bool) -> bytes:
    """Returns the encoded headers of a request, which can be used for any number of calls."""
    return _SMALLEST_TABLE + encode_headers(request_headers(path, authority, is_tls=is_tls))


def timeout_header(seconds: float) -> bytes:
    """Returns an encoded grpc-timeout header."""
    milliseconds = max(1, round(seconds * 1_000))
    value = b"%dm" % milliseconds if milliseconds <= _MAX_TIMEOUT_VALUE else b"%dS" % (milliseconds // 1_000)
    return b"\x10\x0cgrpc-timeout" + bytes((len(value),)) + value


def is_call(headers: dict[str, str]) -> bool:
    """Whether the headers start a gRPC call. The content type may name a message format after a + or ;."""
    kind = headers.get("content-type", "")
    is_grpc = kind == _CONTENT_TYPE or kind.startswith((f"{_CONTENT_TYPE}+", f"{_CONTENT_TYPE};"))
    return is_grpc and headers.get(":method") == "POST"


def parse_timeout(text: str) -> float | None:
    """Returns the seconds in a header grpc-timeout, or None if it is malformed."""
    if not 2 <= len(text) <= 9 or (unit := TIMEOUT_UNITS.get(text[-1])) is None:
        return None
    number = 0
    for position in range(len(text) - 1):
        digit = ord(text[position]) - ord("0")
        if not 0 <= digit <= 9:
            return None
        number = 10 * number + digit
    return number * unit


def is_grpc_response(headers: dict[str, str]) -> bool:
    """Whether the headers start a gRPC response, or are informational (1xx)."""
    status = headers.get(":status", "")
    return status.startswith("1") or (
        status == "200" and headers.get("content-type", "").startswith(_CONTENT_TYPE)
    )


def from_metadata(metadata: Metadata) -> list[tuple[str, str]]:
    """Converts metadata to headers: bytes values in base64, text values percent-encoded."""
    return [
        (name, b64encode(value).decode().rstrip("=") if isinstance(value, bytes) else percent_encode(value))
        for name, value in metadata
    ]


def to_metadata(headers: dict[str, str]) -> Metadata:
    """Returns the custom metadata among the headers, without those that HTTP/2 and gRPC reserve."""
    return [
        (name, _decoded(value) if name.endswith("-bin") else value)
        for name, value in headers.items()
        if not name.startswith((":", "grpc-")) and name not in _RESERVED_HEADERS
    ]


def trailers(status: CallStatus, metadata: Metadata = ()) -> bytes:
    """Returns the encoded trailers that end a call with the status and metadata."""
    if status is DONE and not metadata:
        return END
    headers = [("grpc-status", str(status.code))]
    if status.message:
        headers.append(("grpc-message", percent_encode(status.message)))
    if status.details and len(status.details) <= MAX_DETAILS_BYTES:
        headers.append((_DETAILS, b64encode(status.details).decode().rstrip("=")))
    return encode_headers(headers + from_metadata(metadata))


def status_of(end: End) -> CallStatus:
    """Returns the status with which the peer ended a call; UNAVAILABLE if it sent none."""
    headers = end.headers
    if "grpc-status" not in headers:
        http = headers.get(":status", "200")
        reason = end.reason or ("the call ended without a status" if http == "200" else f"HTTP status {http}")
        return CallStatus(UNAVAILABLE, reason)
    code = headers["grpc-status"]
    return CallStatus(
        int(code) if code.isascii() and code.isdigit() and len(code) <= 2 else UNKNOWN,
        unquote(headers.get("grpc-message", "")),
        _decoded(headers.get(_DETAILS, "")),
    )


def encode_headers(headers: list[tuple[str, str]]) -> bytes:
    """Encodes headers with HPACK but without the dynamic table, so that the result can be reused.

    Huffman coding is off: it saves few bytes, and would dominate the cost of refusing a call.
    """
    fields = [NeverIndexedHeaderTuple(name, value) for name, value in headers]
    return bytes(Encoder().encode(fields, huffman=False))


@lru_cache(maxsize=100)
def with_table(encoded: bytes) -> tuple[bytes, bytes]:
    """Re-encodes a header block with HPACK's dynamic table.

    Returns a block that fills the peer's table, and a block of a few bytes that repeats the first one.
    """
    fields = [(name, value) for name, value in Decoder().decode(encoded)]
    encoder = Encoder()
    encoder.header_table_size = TABLE_BYTES
    return bytes(encoder.encode(fields, huffman=False)), bytes(encoder.encode(fields, huffman=False))


def percent_encode(message: str) -> str:
    """Percent-encodes a message, and truncates it if it is too long for clients."""
    quoted = quote(message, safe=_PRINTABLE)
    if len(quoted) <= MAX_MESSAGE_CHARACTERS:
        return quoted
    beginning = truncate(message, MAX_MESSAGE_CHARACTERS // len("%XX"))
    return quote(beginning, safe=_PRINTABLE)


def _decoded(text: str) -> bytes:
    """Decodes the first base64 value of a binary header. Returns b"" if it is malformed."""
    first = text.partition(",")[0]
    try:
        return b64decode(first + "=" * (-len(first) % 4))
    except ValueError:
        return b""


RESPONSE: Final = _SMALLEST_TABLE + encode_headers([(":status", "200"), ("content-type", _CONTENT_TYPE)])
"""The encoded response headers. They are minimal, because clients decode them for each call."""
ACCEPTED_ENCODINGS = encode_headers([("grpc-accept-encoding", "identity,gzip")])
"""The encoded response header that gRPC requires if the caller uses compression."""
DONE: Final = CallStatus(OK)
END: Final = encode_headers([("grpc-status", str(OK))])
"""Encoded trailers of a successful call."""
GZIP = encode_headers([("grpc-encoding", "gzip")])
"""The encoded response header that announces gzip messages."""
NO_GRPC = _SMALLEST_TABLE + encode_headers([(":status", "415")])
"""Encoded response to a request that is not a gRPC call."""
