"""Reads the header blocks of a connection (HPACK, RFC 7541)."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from hpack import Decoder
from hpack.exceptions import HPACKError
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

from cacheservice.rpc.http2.frames import MAX_BLOCK_BYTES, ErrorCode, ProtocolError
from cacheservice.rpc.http2.headers import TIMEOUT, TIMEOUT_UNITS, parse_timeout
from cacheservice.rpc.http2.receiver import Receiver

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
_MAX_TEMPLATES: Final = 8
_SECONDS: Final = [TIMEOUT_UNITS.get(chr(code), 0.0) for code in range(256)]
"""The seconds of each unit of a timeout, by its character; 0 for other characters."""
_CODE_BITS: Final = bytes(REQUEST_CODES_LENGTH)


def _short_codes() -> bytes:
    """Returns the character whose Huffman code begins each number of 7 bits; 0 if that code is longer."""
    characters = [0] * 128
    for character in range(128):
        if (spare := 7 - _CODE_BITS[character]) >= 0:
            for rest in range(1 << spare):
                characters[REQUEST_CODES[character] << spare | rest] = character
    return bytes(characters)


_SHORT_CODES: Final = _short_codes()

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
    """All headers of a call except its timeout. A connection's calls share them, so they are read-only."""

    __slots__ = ("_request", "by_name", "fields", "handler", "size")

    def __init__(self, fields: Sequence[tuple[str, str]]) -> None:
        self.fields = fields
        self.by_name = dict(fields)
        """The last value of each header, by name."""
        self.size = sum([32 + len(name) + len(value) for name, value in fields])
        """Size in bytes as RFC 9113 counts it (section 6.5.2)."""
        self.handler: Callable[[Any], Receiver] | None = None
        """The `Stream.reusable_handler` of the connection's last call with these headers."""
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

    @property
    def finite_timeout(self) -> float | None:
        return None if self.timeout == math.inf else self.timeout


class _Template:
    """An encoded block that needs no table, as the bytes before and after the value of its timeout."""

    __slots__ = ("after", "before", "common")

    def __init__(self, before: bytes, after: bytes, common: CommonHeaders) -> None:
        self.before = before
        self.after = after
        self.common = common


class HeaderReader:
    """Reassembles and decodes the header blocks of one connection, with a cache.

    Callers repeat their headers, and decoding is the most expensive part of HTTP/2. Whole blocks are cached
    until the dynamic table changes. If the peer uses no dynamic table, single fields are cached too, and a
    block is recognized whatever its timeout.
    """

    def __init__(self) -> None:
        self._block = b""
        self._decoder = Decoder(max_header_list_size=MAX_BLOCK_BYTES)
        self.known: dict[bytes, HeaderBlock] = {}
        """Headers by their encoded form."""
        self._templates: list[_Template] = []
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
        return self.cached(whole) or self._read(whole)

    def cached(self, block: bytes) -> HeaderBlock | None:
        """Returns the headers of a whole block; None if it would have to be decoded."""
        for each in self._templates:
            if block.startswith(each.before) and block.endswith(each.after):
                seconds = _timeout_in(block, len(each.before), len(block) - len(each.after))
                if seconds >= 0:
                    return HeaderBlock(each.common, seconds)
        return self.known.get(block)

    def forget(self) -> None:
        """Forgets all blocks, and so their handlers."""
        self.known.clear()
        self._templates.clear()
        self._common.clear()

    def _read(self, block: bytes) -> HeaderBlock:
        before = self._table()
        timeouts: list[int] = []
        fields = None if before[0] else self._without_table(block, timeouts)
        if fields is None:
            fields, timeouts = self._decoded(block), []
        read = self._block_of(fields)
        size, length, newest = self._table()
        if (size, length) != before[:2] or newest is not before[2]:
            self.known.clear()
            self._templates.clear()
        elif len(block) <= _KNOWN_BYTES and read.common.size <= _KNOWN_BYTES:
            if len(timeouts) == 1 and read.timeout != math.inf:
                # The static table lacks this name, so it is a string.
                start = _end_of_string(block, timeouts[0] + 1)
                template = _Template(block[:start], block[_end_of_string(block, start) :], read.common)
                self._templates = [template, *self._templates[: _MAX_TEMPLATES - 1]]
            else:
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

    def _without_table(self, block: bytes, timeouts: list[int]) -> list[tuple[str, str]] | None:
        """Decodes a block field by field; returns None if it refers to a table or changes its size.

        Adds the position of each grpc-timeout to `timeouts`.
        """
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
            if field[0] == TIMEOUT:
                timeouts.append(position)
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


def _timeout_in(block: bytes, start: i64, end: i64) -> float:
    """Returns the seconds in block[start:end]; -1 unless that is one HPACK string with a valid timeout."""
    if not 2 < end - start <= 10 or block[start] & 0x7F != end - start - 1:
        return -1.0
    is_huffman = block[start] >= 0x80
    position: i64 = start + 1
    number: i64 = 0
    digits: i64 = 0
    bits: i64 = 0
    unread: i64 = 0
    while True:
        if unread < 8 and position < end:
            bits = (bits & 0xFF) << 8 | block[position]
            position += 1
            unread += 8
        character: i64 = _SHORT_CODES[bits << 7 >> unread & 0x7F] if is_huffman else bits & 0xFF
        unread -= _CODE_BITS[character] if is_huffman else 8
        if unread < 0:
            return -1.0
        if not 0x30 <= character <= 0x39:
            break
        number = 10 * number + character - 0x30
        digits += 1
    padding: i64 = (1 << unread) - 1
    is_whole = position == end and unread < 8 and bits & padding == padding
    unit = _SECONDS[character]
    return float(number) * unit if is_whole and 0 < digits <= 8 and unit > 0 else -1.0
