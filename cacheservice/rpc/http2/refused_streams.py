"""Refuses calls at their headers, while a server has more of them than it can answer in time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cacheservice.rpc.http2.frames import HEADER_BYTES, ErrorCode, Flag, FrameKind, header, reset
from cacheservice.rpc.http2.header_reader import HeaderBlock
from cacheservice.rpc.http2.headers import RESPONSE, TABLE_BYTES, with_table

if TYPE_CHECKING:
    from mypy_extensions import i64

MANY: Final = 8
"""Number of refusals in one write from which all but the first refer to the peer's table of headers."""
LEAST_PAUSE_SECONDS: Final = 0.01
MOST_PAUSE_SECONDS: Final = 0.05

_TO_STREAM: Final = 5
"""Position of the stream's number in a frame."""
_BEGINS: Final = FrameKind.HEADERS << 8 | Flag.END_HEADERS
_ENDS: Final = FrameKind.DATA << 8 | Flag.END_STREAM
"""Kind and flags of the two frames of a call with a single, small message."""


class RefusedStreams:
    """Refuses calls of one connection.

    With ten times the load that a node can serve, it refuses nine calls for each one that it serves. So that
    this leaves time for anything else, calls that came whole and with known headers have a shorter way.
    """

    def __init__(self) -> None:
        self.timeout = 0.0
        """Calls that allow fewer seconds are refused; with 0 none."""
        self.pause = LEAST_PAUSE_SECONDS
        """Seconds for which the socket is not read after refusals, so that the next are refused together."""
        self.streams: list[bytes] = []
        """Numbers of the streams that are told when all received data has been processed, in four bytes."""
        self.writes = 0
        """How often they were taken."""
        self._resets: list[bytes] = []
        """For those of them on which the client may still send."""
        self._trailers = b""
        self._has_table = True

    def begin(self, timeout: float, trailers: bytes, wait: float = 0.0) -> None:
        """Refuses calls that allow fewer seconds, with the encoded trailers; with 0 none.

        The calls that were accepted keep the server busy for `wait` seconds.
        """
        self.timeout = timeout
        self.pause = min(max(wait / 3, LEAST_PAUSE_SECONDS), MOST_PAUSE_SECONDS)
        if trailers:
            # As the only headers of the answer, they need those of HTTP, or clients see no gRPC status.
            self._trailers = RESPONSE + trailers

    def table_announced(self, size: int) -> None:
        """Must be called with each size, in bytes, that the peer announces for its table of headers."""
        self._has_table = self._has_table and size >= TABLE_BYTES

    def add(self, stream: int, *, has_all: bool) -> None:
        """Refuses the call on that stream. `has_all` tells whether no message will follow."""
        self.streams.append(stream.to_bytes(4))
        if not has_all:
            self._resets.append(reset(stream, ErrorCode.NO_ERROR))

    def take(self) -> bytes:
        """Removes and returns the frames. They must leave in a single write: that costs more than all else
        about them, and any other answer empties the peer's table."""
        streams, resets = self.streams, self._resets
        self.streams, self._resets = [], []
        self.writes += 1
        first = others = self._trailers
        if self._has_table and len(streams) >= MANY:
            first, others = with_table(first)
        return b"".join([_answers(streams[:1], first), _answers(streams[1:], others), *resets])

    def skip(
        self, data: bytes, position: int, last: int, known: dict[bytes, HeaderBlock]
    ) -> tuple[int, int, int]:
        """Refuses the calls that begin at the position, as long as one follows the other, each with a single
        message. `last` is the stream before them. Both sides have ended these streams, so they need no reset.

        Returns the position after them, their last stream, and the size of all their messages.
        """
        size: i64 = len(data)
        at: i64 = position
        before: i64 = last
        received: i64 = 0
        refused = b""
        while size - at >= HEADER_BYTES:
            first, stream = _head(data, at), _stream(data, at)
            end = at + HEADER_BYTES + (first >> 16)
            if first & 0xFFFF != _BEGINS or end + HEADER_BYTES > size or stream <= before or not stream & 1:
                break
            headers = data[at + HEADER_BYTES : end]
            # Most calls have the headers of the one before, and comparing is faster than hashing.
            if not refused or headers != refused:
                block = known.get(headers)
                if block is None or block.timeout >= self.timeout:
                    break
                refused = headers
            second = _head(data, end)
            after = end + HEADER_BYTES + (second >> 16)
            if second & 0xFFFF != _ENDS or _stream(data, end) != stream or after > size:
                break
            self.streams.append(data[end + _TO_STREAM : end + HEADER_BYTES])
            before, at = stream, after
            received += second >> 16
        return at, before, received


def _head(data: bytes, at: i64) -> i64:
    """Length, kind and flags of the frame that begins there, as one number."""
    number: i64 = data[at]
    return (((number << 8 | data[at + 1]) << 8 | data[at + 2]) << 8 | data[at + 3]) << 8 | data[at + 4]


def _stream(data: bytes, at: i64) -> i64:
    """Stream of the frame that begins there; 0 if the reserved bit is set, which needs a closer look."""
    number: i64 = data[at + 5]
    return 0 if number > 0x7F else ((number << 8 | data[at + 6]) << 8 | data[at + 7]) << 8 | data[at + 8]


def _answers(streams: list[bytes], block: bytes) -> bytes:
    """Returns a frame for each stream that ends it with the encoded headers."""
    head = header(FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, 0, len(block))[:_TO_STREAM]
    return head + (block + head).join(streams) + block if streams else b""
