"""Reads the header blocks of a connection (HPACK, RFC 7541)."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from hpack import Decoder
from hpack.exceptions import HPACKError

from cacheservice.rpc.http2.frames import MAX_BLOCK_BYTES, ErrorCode, ProtocolError
from cacheservice.rpc.http2.headers import TIMEOUT, parse_timeout

if TYPE_CHECKING:
    from mypy_extensions import i64

_MAX_KNOWN: Final = 32
_KNOWN_BYTES: Final = 1_024
"""Maximum number of cached header blocks per connection, and the maximum size of each."""
_FIELDS_BYTES: Final = 16_384
"""Maximum total size of the cached single header fields of a connection."""
_NO_TABLE: Final = b"\x20"
"""First byte of a block that sets the size of the table to 0."""
_STATIC_FIELDS: Final = 61
"""Length of HPACK's static table (RFC 7541, appendix A). Higher indexes refer to the dynamic table."""

_PSEUDO = (":method", ":scheme", ":path", ":authority")
_CONNECTION_HEADERS = ("connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade")


class Malformed(Exception):
    """Request headers that HTTP/2 does not allow."""


def checked(fields: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Returns the headers of a request by name; raises Malformed if they are not allowed.

    If a header is repeated, the last value counts. Pseudo-headers must not be repeated.
    """
    headers: dict[str, str] = {}
    allows_pseudo = True
    for name, value in fields:
        if name[:1] == ":":
            if not allows_pseudo or name not in _PSEUDO or name in headers:
                raise Malformed(name)
        else:
            allows_pseudo = False
            if name != name.lower() or name in _CONNECTION_HEADERS or (name == "te" and value != "trailers"):
                raise Malformed(name)
        headers[name] = value
    if not (headers.get(":method") and headers.get(":scheme") and headers.get(":path")):
        raise Malformed("a request without method, scheme or path")
    return headers


class CommonHeaders:
    """All headers of a call except its timeout. Calls share instances, so they are read-only."""

    __slots__ = ("_request", "by_name", "fields", "size")

    def __init__(self, fields: Sequence[tuple[str, str]]) -> None:
        self.fields = fields
        self.by_name = dict(fields)
        """The last value of each header, by name."""
        self.size = sum([32 + len(name) + len(value) for name, value in fields])
        """Size in bytes as RFC 9113 counts it (section 6.5.2)."""
        self._request: dict[str, str] | None = None

    def request(self) -> dict[str, str]:
        """Returns the headers of a request by name; raises Malformed if HTTP/2 does not allow them."""
        if self._request is None:
            self._request = checked(self.fields)
        return self._request


class HeaderBlock:
    """A decoded header block: the call's timeout, and its remaining headers."""

    __slots__ = ("common", "timeout")

    def __init__(self, common: CommonHeaders, timeout: float) -> None:
        self.common = common
        self.timeout = timeout
        """The grpc-timeout in seconds; infinite if absent. A malformed one stays in `common`."""


class HeaderReader:
    """Reassembles and decodes the header blocks of one connection, with a cache.

    Callers repeat their headers, and decoding is the most expensive part of HTTP/2. Whole blocks are cached
    until the dynamic table changes. Single fields are cached if the peer uses no dynamic table.
    """

    def __init__(self) -> None:
        self._block = b""
        self._decoder = Decoder(max_header_list_size=MAX_BLOCK_BYTES)
        self.known: dict[bytes, HeaderBlock] = {}
        """Headers by their encoded form."""
        self.decoded = 0
        """Total bytes that missed the cache and had to be decoded."""
        self._fields: dict[bytes, tuple[str, str]] = {}
        """Single fields by their encoded form, while there is no table."""
        self._fields_bytes = 0
        self._common: dict[tuple[tuple[str, str], ...], CommonHeaders] = {}

    def read(self, part: bytes, *, is_last: bool) -> HeaderBlock | None:
        """Adds a fragment of a header block. Returns the decoded block after the last one, else None.

        Raises ProtocolError if the block is too large or malformed.
        """
        whole = self._block + part if self._block else part
        if len(whole) > MAX_BLOCK_BYTES:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "header block is too large")
        if not is_last:
            self._block = whole
            return None
        self._block = b""
        return self.known.get(whole) or self._read(whole)

    def _read(self, block: bytes) -> HeaderBlock:
        before = self._table()
        fields = None if before[0] else self._without_table(block)
        if fields is None:
            fields = self._decoded(block)
        read = self._block_of(fields)
        size, length, newest = self._table()
        if (size, length) != before[:2] or newest is not before[2]:
            self.known.clear()
        elif len(block) <= _KNOWN_BYTES and read.common.size <= _KNOWN_BYTES:
            if len(self.known) >= _MAX_KNOWN:
                self.known.clear()
            self.known[block] = read
        return read

    def _block_of(self, fields: list[tuple[str, str]]) -> HeaderBlock:
        """Separates the timeout, which differs from call to call, from the headers that do not."""
        timeout = math.inf
        timeouts = [value for name, value in fields if name == TIMEOUT]
        if timeouts and (seconds := parse_timeout(timeouts[-1])) is not None:
            timeout = seconds
            fields = [field for field in fields if field[0] != TIMEOUT]
        key = tuple(fields)
        common = self._common.get(key)
        if common is None:
            common = CommonHeaders(fields)
            if common.size <= _KNOWN_BYTES:
                if len(self._common) >= _MAX_KNOWN:
                    self._common.clear()
                self._common[key] = common
        return HeaderBlock(common, timeout)

    def _without_table(self, block: bytes) -> list[tuple[str, str]] | None:
        """Decodes a block field by field; returns None if it refers to a table or changes its size."""
        size: i64 = len(block)
        position: i64 = 1 if block[:1] == _NO_TABLE else 0
        fields: list[tuple[str, str]] = []
        while position < size:
            end = _end_of_field(block, position)
            if end < 0:
                return None
            part = block[position:end]
            field = self._fields.get(part)
            if field is None:
                [field] = self._decoded(part)
                self._fields_bytes += len(part) + len(field[0]) + len(field[1])
                if self._fields_bytes > _FIELDS_BYTES:
                    self._fields.clear()
                    self._fields_bytes = 0
                else:
                    self._fields[part] = field
            fields.append(field)
            position = end
        return fields

    def _decoded(self, block: bytes) -> list[tuple[str, str]]:
        self.decoded += len(block)
        try:
            decoded = self._decoder.decode(block, raw=True)
        except HPACKError as error:
            # The error's text may contain a memory address, which must not reach the peer.
            raise ProtocolError(
                ErrorCode.COMPRESSION_ERROR, f"headers that cannot be read ({type(error).__name__})"
            ) from None
        return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in decoded]

    def _table(self) -> tuple[int, int, object]:
        """Returns a fingerprint of HPACK's dynamic table: its size limit, length and newest entry."""
        table = self._decoder.header_table
        # Any, because compiled code would make a new tuple of an entry whose type it knows.
        entries: Any = table.dynamic_entries
        return table.maxsize, len(entries), entries[0] if entries else None


def _end_of_field(block: bytes, position: i64) -> i64:
    """Returns the position after a field, or -1 if the field is incomplete or needs a table.

    Names may be indexes of the static table. RFC 7541, section 6, has the representations.
    """
    size: i64 = len(block)
    first: i64 = block[position]
    position += 1
    if first & 0x80:
        return position if 0x80 < first <= 0x80 + _STATIC_FIELDS else -1
    if first & 0x60 == 0x20:
        return -1
    largest: i64 = 0x3F if first & 0x40 else 0x0F
    name: i64 = first & largest
    if name == largest and position < size:
        name += block[position]
        position += 1
    if name > _STATIC_FIELDS:
        return -1
    if not name:
        position = _end_of_string(block, position)
    return _end_of_string(block, position)


def _end_of_string(block: bytes, position: i64) -> i64:
    """Returns the end of the HPACK string literal at `position`, or -1 if it is incomplete."""
    size: i64 = len(block)
    if position < 0 or position >= size:
        return -1
    length: i64 = block[position] & 0x7F
    position += 1
    if length == 0x7F:
        shift: i64 = 0
        while True:
            if position >= size or shift > 21:
                return -1
            more: i64 = block[position]
            position += 1
            length += (more & 0x7F) << shift
            shift += 7
            if more < 0x80:
                break
    return position + length if position + length <= size else -1
