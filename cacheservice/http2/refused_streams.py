"""Refuses calls at their headers, while a server has more of them than it can answer in time."""

from __future__ import annotations

from typing import Final

from cacheservice.http2.frames import HEADER_BYTES, ErrorCode, Flag, FrameKind, header, parse_header, reset
from cacheservice.http2.header_reader import HeaderBlock
from cacheservice.http2.headers import RESPONSE

_TO_STREAM: Final = 5
"""Position of the stream's number in a frame."""


class RefusedStreams:
    """Refuses calls of one connection.

    With ten times the load that a node can serve, it refuses nine calls for each one that it serves. So that
    this leaves time for anything else, calls that came whole and with known headers have a shorter way.
    """

    def __init__(self) -> None:
        self.timeout = 0.0
        """Calls that allow fewer seconds are refused; with 0 none."""
        self.frames: list[bytes] = []
        """To be sent when all received data has been processed."""
        self.writes = 0
        """How often they were taken."""
        self._trailers = b""

    def begin(self, timeout: float, trailers: bytes) -> None:
        """Refuses calls that allow fewer seconds, with the encoded trailers."""
        self.timeout = timeout
        # As the only headers of the answer, they need those of HTTP, or clients see no gRPC status.
        self._trailers = trailers = RESPONSE + trailers
        flags = Flag.END_HEADERS | Flag.END_STREAM
        self._first = header(FrameKind.HEADERS, flags, 0, len(trailers))[:_TO_STREAM]
        frame = reset(0, ErrorCode.NO_ERROR)
        self._second = trailers + frame[:_TO_STREAM]
        self._end = frame[HEADER_BYTES:]

    def add(self, stream: int, *, has_all: bool) -> None:
        """Refuses the call on that stream. `has_all` tells whether no message will follow."""
        number = stream.to_bytes(4)
        if has_all:
            self.frames += (self._first, number, self._trailers)
        else:
            self.frames += (self._first, number, self._second, number, self._end)

    def take(self) -> bytes:
        """Removes and returns the frames. They must leave in a single write, which costs more than all else
        about them."""
        frames = b"".join(self.frames)
        self.frames.clear()
        self.writes += 1
        return frames

    def skip(
        self, data: bytes, position: int, last: int, known: dict[bytes, HeaderBlock]
    ) -> tuple[int, int, int]:
        """Refuses the calls that begin at the position, as long as one follows the other, each with a single
        message. `last` is the stream before them.

        Returns the position after them, their last stream, and the size of all their messages.
        """
        size = len(data)
        received = 0
        numbers: list[bytes] = []
        refused: bytes | None = None
        while size - position >= HEADER_BYTES:
            upper, lower, kind, flags, stream = parse_header(data, position)
            end = position + HEADER_BYTES + (upper << 8 | lower)
            if kind != FrameKind.HEADERS or flags != Flag.END_HEADERS or end + HEADER_BYTES > size:
                break
            if stream <= last or not stream & 1:
                break
            headers = data[position + HEADER_BYTES : end]
            # Most calls have the headers of the one before, and comparing is faster than hashing.
            if refused is None or headers != refused:
                block = known.get(headers)
                if block is None or block.timeout >= self.timeout:
                    break
                refused = headers
            upper, lower, kind, flags, same = parse_header(data, end)
            length = upper << 8 | lower
            after = end + HEADER_BYTES + length
            if kind != FrameKind.DATA or flags != Flag.END_STREAM or same != stream or after > size:
                break
            numbers.append(data[end + _TO_STREAM : end + HEADER_BYTES])
            last = stream
            received += length
            position = after
        if numbers:
            # Both sides have ended these streams, so they need no reset.
            self.frames += (self._first, (self._trailers + self._first).join(numbers), self._trailers)
        return position, last, received
