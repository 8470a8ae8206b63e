"""Load shedding at the HTTP/2 level: refuses calls at their headers, before a stream is created."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cacheservice.rpc.http2.frames import HEADER_BYTES, ErrorCode, Flag, FrameKind, header, reset
from cacheservice.rpc.http2.header_reader import HeaderReader
from cacheservice.rpc.http2.headers import RESPONSE, TABLE_BYTES, with_table

if TYPE_CHECKING:
    from mypy_extensions import i64

MANY: Final = 8
"""Minimum number of refusals in one write for which HPACK's dynamic table is used."""
MIN_PAUSE_SECONDS: Final = 0.01
MAX_PAUSE_SECONDS: Final = 0.05

_TO_STREAM: Final = 5
"""Offset of the stream id in a frame header."""
_BEGINS: Final = FrameKind.HEADERS << 8 | Flag.END_HEADERS
_ENDS: Final = FrameKind.DATA << 8 | Flag.END_STREAM
"""Kind and flags of the two frames of a call with a single, small message."""


class RefusedStreams:
    """Collects the calls that one connection sheds, and encodes their refusals for a single write.

    At ten times its capacity, a node refuses nine calls for each one that it serves, so refusals must be
    cheap.
    """

    def __init__(self) -> None:
        self.timeout = 0.0
        """Calls with a shorter timeout, in seconds, are shed; 0 sheds none."""
        self.pause = MIN_PAUSE_SECONDS
        """Seconds for which the socket is not read after refusals, so that the next are refused together."""
        self.streams: list[bytes] = []
        """The 4-byte ids of the streams whose refusals have not been sent yet."""
        self.writes = 0
        """Number of batches of refusals that `take` has returned."""
        self._resets: list[bytes] = []
        """RST_STREAM frames for the refused streams that the client has not half-closed."""
        self._trailers = b""
        self._has_table = True

    def begin(self, timeout: float, trailers: bytes, wait: float = 0.0) -> None:
        """Starts to shed calls whose timeout is below `timeout` seconds, with the trailers; 0 stops.

        `wait` is the expected time, in seconds, to serve the calls that are already queued.
        """
        self.timeout = timeout
        self.pause = min(max(wait / 3, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS)
        if trailers:
            # A Trailers-Only response needs the HTTP headers too, or clients see no gRPC status.
            self._trailers = RESPONSE + trailers

    def table_announced(self, size: int) -> None:
        """Records the peer's SETTINGS_HEADER_TABLE_SIZE, in bytes."""
        self._has_table = self._has_table and size >= TABLE_BYTES

    def add(self, stream: int, *, is_half_closed: bool) -> None:
        """Queues a refusal for the stream, and a reset unless the client has half-closed it."""
        self.streams.append(stream.to_bytes(4))
        if not is_half_closed:
            self._resets.append(reset(stream, ErrorCode.NO_ERROR))

    def take(self) -> bytes:
        """Removes and returns the frames of the queued refusals.

        They must be sent in one write, because any other response empties the peer's HPACK table.
        """
        streams, resets = self.streams, self._resets
        self.streams, self._resets = [], []
        self.writes += 1
        first = others = self._trailers
        if self._has_table and len(streams) >= MANY:
            first, others = with_table(first)
        return b"".join([_trailer_frames(streams[:1], first), _trailer_frames(streams[1:], others), *resets])

    def skip(self, data: bytes, position: int, last: int, reader: HeaderReader) -> tuple[int, int, int]:
        """Fast path: sheds consecutive calls at `position` that have one HEADERS and one DATA frame.

        `last` is the highest stream id so far. Returns the position after the calls, the new highest stream
        id, and the total size of their DATA payloads. `make bench NAME=abuse` measures it at tenfold load.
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
                block = reader.peek(headers)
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
    """Returns length, type and flags of the frame at offset `at`, packed into one number."""
    number: i64 = data[at]
    return (((number << 8 | data[at + 1]) << 8 | data[at + 2]) << 8 | data[at + 3]) << 8 | data[at + 4]


def _stream(data: bytes, at: i64) -> i64:
    """Returns the stream id of the frame at offset `at`; 0 if its reserved bit is set."""
    number: i64 = data[at + 5]
    return 0 if number > 0x7F else ((number << 8 | data[at + 6]) << 8 | data[at + 7]) << 8 | data[at + 8]


def _trailer_frames(streams: list[bytes], block: bytes) -> bytes:
    """Returns a frame for each stream that ends it with the encoded headers."""
    head = header(FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, 0, len(block))[:_TO_STREAM]
    return head + (block + head).join(streams) + block if streams else b""
