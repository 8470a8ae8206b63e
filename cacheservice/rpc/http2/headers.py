"""Headers and trailers of gRPC calls (gRPC over HTTP/2, PROTOCOL-HTTP2.md)."""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from hpack import Decoder, Encoder, NeverIndexedHeaderTuple

from cacheservice.rpc.http2.receiver import End

logging.getLogger("hpack").setLevel(logging.INFO)
"""It would log all headers with their values, such as credentials."""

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
"""Size of the peer's table that `with_table` uses. Without a setting, peers have four times as much."""
_CONTENT_TYPE: Final = "application/grpc"
_PRINTABLE = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")
_DETAILS = "grpc-status-details-bin"
_OF_GRPC = ("te", "content-type")
_MOST_IN_TIMEOUT: Final = 99_999_999
"""Largest number that a timeout may have; longer ones need a larger unit."""
TIMEOUT: Final = "grpc-timeout"
_UNITS = {"H": 3_600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


Metadata = Sequence[tuple[str, str | bytes]]
"""Headers that callers or services add. Those whose names end with `-bin` have values of bytes."""


class CallStatus(NamedTuple):
    """Status of a call: the code, a message for people, and a serialised google.rpc.Status, or none."""

    code: int
    message: str = ""
    details: bytes = b""


def request_headers(path: str, authority: str, *, is_tls: bool) -> list[tuple[str, str]]:
    """Returns the headers of a request."""
    return [
        (":method", "POST"),
        (":scheme", "https" if is_tls else "http"),
        (":path", path),
        (":authority", authority),
        ("te", "trailers"),
        ("content-type", _CONTENT_TYPE),
    ]


def request_head(path: str, authority: str, *, is_tls: bool) -> bytes:
    """Returns the encoded headers of a request, which can be used for any number of calls."""
    return _SMALLEST_TABLE + encode_headers(request_headers(path, authority, is_tls=is_tls))


def timeout_header(seconds: float) -> bytes:
    """Returns the encoded header that tells the server the timeout of the call."""
    milliseconds = max(1, round(seconds * 1_000))
    value = b"%dm" % milliseconds if milliseconds <= _MOST_IN_TIMEOUT else b"%dS" % (milliseconds // 1_000)
    return b"\x10\x0cgrpc-timeout" + bytes((len(value),)) + value


def is_call(headers: dict[str, str]) -> bool:
    """Whether the headers start a gRPC call. The content type may name a message format after a + or ;."""
    kind = headers.get("content-type", "")
    is_grpc = kind == _CONTENT_TYPE or kind.startswith((f"{_CONTENT_TYPE}+", f"{_CONTENT_TYPE};"))
    return is_grpc and headers.get(":method") == "POST"


def parse_timeout(text: str) -> float | None:
    """Returns the seconds in a header grpc-timeout, or None if it is malformed."""
    digits, unit = text[:-1], text[-1:]
    is_valid = digits.isascii() and digits.isdigit() and len(digits) <= 8 and unit in _UNITS
    return int(digits) * _UNITS[unit] if is_valid else None


def is_answer(headers: dict[str, str]) -> bool:
    """Whether the headers start the answer to a gRPC call, or announce one (1xx)."""
    status = headers.get(":status", "")
    return status.startswith("1") or (
        status == "200" and headers.get("content-type", "").startswith(_CONTENT_TYPE)
    )


def from_metadata(metadata: Metadata) -> list[tuple[str, str]]:
    """Returns the headers that carry the metadata. What is not printable ASCII is percent-encoded."""
    return [
        (name, b64encode(value).decode().rstrip("=") if isinstance(value, bytes) else percent_encode(value))
        for name, value in metadata
    ]


def to_metadata(headers: dict[str, str]) -> Metadata:
    """Returns what the caller has added to the headers of HTTP/2 and gRPC."""
    return [
        (name, _decoded(value) if name.endswith("-bin") else value)
        for name, value in headers.items()
        if not name.startswith((":", "grpc-")) and name not in _OF_GRPC
    ]


def trailers(status: CallStatus, metadata: Metadata = ()) -> bytes:
    """Returns the encoded trailers of an answer."""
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
        why = end.why or ("the call ended without a status" if http == "200" else f"HTTP status {http}")
        return CallStatus(UNAVAILABLE, why)
    code = headers["grpc-status"]
    return CallStatus(
        int(code) if code.isascii() and code.isdigit() and len(code) <= 2 else UNKNOWN,
        unquote(headers.get("grpc-message", "")),
        _decoded(headers.get(_DETAILS, "")),
    )


def encode_headers(headers: list[tuple[str, str]]) -> bytes:
    """Encodes headers independently of earlier ones, so that the result can be cached and reused.

    Without Huffman's code, which would save few bytes, and take most of the time of a refusal.
    """
    fields = [NeverIndexedHeaderTuple(name, value) for name, value in headers]
    return bytes(Encoder().encode(fields, huffman=False))


@lru_cache(maxsize=100)
def with_table(encoded: bytes) -> tuple[bytes, bytes]:
    """Returns two other forms of a `block`: one that puts its fields into the peer's table, and one of a few
    bytes for any number of answers that follow directly."""
    fields = [(name, value) for name, value in Decoder().decode(encoded)]
    encoder = Encoder()
    encoder.header_table_size = TABLE_BYTES
    return bytes(encoder.encode(fields, huffman=False)), bytes(encoder.encode(fields, huffman=False))


def percent_encode(message: str) -> str:
    """Percent-encodes a message, and truncates it if it is too long for clients."""
    quoted = quote(message, safe=_PRINTABLE)
    if len(quoted) <= MAX_MESSAGE_CHARACTERS:
        return quoted
    beginning = message.encode()[: MAX_MESSAGE_CHARACTERS // len("%XX")].decode(errors="ignore")
    return quote(beginning, safe=_PRINTABLE)


def _decoded(text: str) -> bytes:
    """Decodes the first of several values, which may be joined by commas."""
    first = text.partition(",")[0]
    try:
        return b64decode(first + "=" * (-len(first) % 4))
    except ValueError:
        return b""


RESPONSE: Final = _SMALLEST_TABLE + encode_headers([(":status", "200"), ("content-type", _CONTENT_TYPE)])
"""Encoded first headers of an answer. Clients decode them for each call, so they are few."""
ACCEPTED_ENCODINGS = encode_headers([("grpc-accept-encoding", "identity,gzip")])
"""Encoded header after these, which gRPC requires for callers that compress."""
DONE: Final = CallStatus(OK)
END: Final = encode_headers([("grpc-status", str(OK))])
"""Encoded trailers of a successful call."""
GZIP = encode_headers([("grpc-encoding", "gzip")])
"""Encoded header, after the first ones of an answer, for messages that may be compressed."""
NO_GRPC = _SMALLEST_TABLE + encode_headers([(":status", "415")])
"""Encoded answer to a request that is not a gRPC call."""
