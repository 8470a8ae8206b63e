"""Reads the header blocks of a connection, and finds what its calls have in common."""

import math
from collections.abc import Callable, Iterable
from typing import Any, Final

from cacheservice.rpc.http2.frames import MAX_BLOCK_BYTES, ErrorCode, ProtocolError
from cacheservice.rpc.http2.headers import TIMEOUT, TRACEPARENT, parse_timeout
from cacheservice.rpc.http2.hpack_decoder import Field, HpackDecoder
from cacheservice.rpc.http2.receiver import Receiver

_MAX_KNOWN: Final = 32
_KNOWN_BYTES: Final = 1_024
"""Maximum number of a connection's cached blocks, and of its common headers; and the size of each."""

_PSEUDO = (":method", ":scheme", ":path", ":authority")
_CONNECTION_HEADERS = ("connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade")
_SERVED_BY = ("authorization", "content-type", "grpc-accept-encoding", "grpc-encoding", "te", "user-agent")
_COMMON: Final = {*_PSEUDO, *_CONNECTION_HEADERS, *_SERVED_BY}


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


def is_common(name: str) -> bool:
    """Whether a header can decide if and how a call is served. Checks and servicers see only these.

    They include the names for which `checked` refuses a call.
    """
    return name in _COMMON or name.startswith((":", "cacheservice-")) or name != name.lower()


class CommonHeaders:
    """The headers for which `is_common` holds. A connection's calls share them, so they are read-only."""

    __slots__ = ("_request", "_texts", "handler")

    def __init__(self, texts: tuple[str, ...]) -> None:
        """`texts` has names and values in turn."""
        self.handler: Callable[[Any], Receiver] | None = None
        """The `Stream.reusable_handler` of the connection's last call with these headers."""
        self._texts = texts
        self._request: dict[str, str] | None = None

    def request(self) -> dict[str, str]:
        """Returns the headers of a request by name; raises Malformed if HTTP/2 does not allow them."""
        if self._request is None:
            self._request = checked(zip(self._texts[::2], self._texts[1::2], strict=True))
        return self._request


_NO_HEADERS: Final = CommonHeaders(())


class HeaderBlock:
    """A decoded header block. It is read-only."""

    __slots__ = ("_by_name", "common", "fields", "size", "timeout", "traceparent")

    def __init__(self, fields: list[Field]) -> None:
        self.fields = fields
        self.common = _NO_HEADERS
        self.size = 0
        """Size of all fields in bytes, as RFC 9113 counts it (section 6.5.2)."""
        self.timeout = math.inf
        """The grpc-timeout in seconds; infinite if absent. A malformed one is in `common`."""
        self.traceparent = ""
        self._by_name: dict[str, str] | None = None

    @property
    def finite_timeout(self) -> float | None:
        return None if self.timeout == math.inf else self.timeout

    def by_name(self) -> dict[str, str]:
        """Returns the last value of each header."""
        if self._by_name is None:
            self._by_name = {field.name: field.value for field in self.fields}
        return self._by_name


NO_BLOCK: Final = HeaderBlock([])


class HeaderReader:
    """Reassembles and decodes the header blocks of one connection.

    A block that repeats the previous values, as most responses do, is cached until the dynamic table changes.
    """

    def __init__(self) -> None:
        self._block = b""
        self._decoder = HpackDecoder()
        self._known: dict[bytes, HeaderBlock] = {}
        self._common: dict[tuple[str, ...], CommonHeaders] = {}
        self._fields_read = 0

    @property
    def work(self) -> int:
        """The total number of fields and of bytes that had to be decoded."""
        return self._fields_read + self._decoder.decoded_bytes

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
        return self._known.get(whole) or self._read(whole)

    def peek(self, block: bytes) -> HeaderBlock | None:
        """Returns a whole block that need not be `read`: it is valid, and leaves the table as it is."""
        found, decoder = self._known.get(block), self._decoder
        if found is not None or decoder.table_limit or len(block) > MAX_BLOCK_BYTES:
            return found
        try:
            found = self._read(block)
        except ProtocolError:
            found = None
        if decoder.table_limit:  # The table was empty, so this undoes what the block has done to it.
            decoder.resize(0)
            return None
        return found

    def forget(self) -> None:
        """Forgets all blocks, and so their handlers."""
        self._known.clear()
        self._common.clear()

    def _read(self, encoded: bytes) -> HeaderBlock:
        decoder = self._decoder
        table_changes, decoded_bytes = decoder.table_changes, decoder.decoded_bytes
        block = self._block_of(decoder.decode(encoded))
        self._fields_read += len(block.fields)
        if decoder.table_changes != table_changes:
            self._known.clear()
        elif decoder.decoded_bytes == decoded_bytes and max(len(encoded), block.size) <= _KNOWN_BYTES:
            if len(self._known) >= _MAX_KNOWN:
                self._known.clear()
            self._known[encoded] = block
        return block

    def _block_of(self, fields: list[Field]) -> HeaderBlock:
        """Separates the common headers from those that may differ from call to call."""
        block, common_bytes = HeaderBlock(fields), 0
        texts: list[str] = []
        for field in fields:
            name, has_skipped = field.name, block.size > common_bytes
            block.size += field.size
            if name == TIMEOUT and (seconds := parse_timeout(field.value)) is not None:
                block.timeout = seconds
            elif name == TRACEPARENT:
                block.traceparent = field.value
            elif name == TIMEOUT or is_common(name):
                # `checked` cannot see that a pseudo-header follows a skipped one, but refuses unknown ones.
                texts.append(":late" if has_skipped and name.startswith(":") else name)
                texts.append(field.value)
                common_bytes += field.size
        block.common = self._shared(tuple(texts), common_bytes)
        return block

    def _shared(self, texts: tuple[str, ...], size: int) -> CommonHeaders:
        common = self._common.get(texts)
        if common is None:
            common = CommonHeaders(texts)
            if size <= _KNOWN_BYTES:
                if len(self._common) >= _MAX_KNOWN:
                    self._common.clear()
                self._common[texts] = common
        return common
