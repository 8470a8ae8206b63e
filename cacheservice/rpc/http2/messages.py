"""gRPC's length-prefixed messages: parses the prefix, reassembles large messages, and handles gzip."""

from __future__ import annotations

import zlib
from io import BytesIO
from typing import Final

from cacheservice.rpc.http2.frames import NoRoom, TooLarge, Unreadable
from cacheservice.rpc.http2.memory_budget import ConnectionBudget
from cacheservice.rpc.http2.scheduler import LARGE_BYTES

MESSAGE_HEADER_BYTES: Final = 5
"""Size of the prefix of a gRPC message: a flag for compression, and the length."""


def announced_size(prefix: bytes, max_bytes: int, is_gzip: bool) -> int:
    """Returns the size of a message with its prefix, in bytes.

    Raises TooLarge above `max_bytes`, and Unreadable if it is compressed although the caller's headers do not
    say so (`is_gzip`), or no message at all.
    """
    size = ((prefix[1] * 256 + prefix[2]) * 256 + prefix[3]) * 256 + prefix[4]
    if prefix[0] > 1:
        raise Unreadable("not a gRPC message")
    if prefix[0] and not is_gzip:
        raise Unreadable("a compressed message without a grpc-encoding header")
    if size > max_bytes:
        raise TooLarge(f"a message of {size:,} bytes; max_message_bytes allows {max_bytes:,}")
    return MESSAGE_HEADER_BYTES + size


def is_worth_a_buffer(size: int, received: int) -> bool:
    """Whether a message of `size` bytes is large, and so much of it has arrived that it may cost some time.

    Memory that is used again has to be cleared. Merely to announce a message must not make a node do that.
    """
    return size >= LARGE_BYTES and received >= size // 16


class MessageBuffer:
    """Copies each part to its place at once.

    Joining 8 MB at the end would take 5 ms, mostly for new pages, in which the event loop does nothing else.
    """

    def __init__(self, size: int) -> None:
        """`size` is that of the message with its prefix, in bytes."""
        # While nothing else refers to the bytes, BytesIO neither copies them to write nor to return them.
        self._buffer = BytesIO(bytes(size - MESSAGE_HEADER_BYTES))
        self._prefix = MESSAGE_HEADER_BYTES
        self._missing = size

    def take(self, parts: list[bytes | memoryview]) -> list[bytes | memoryview]:
        """Copies what belongs to this message; returns what follows it."""
        if not self._missing:
            return parts
        following: list[bytes | memoryview] = []
        for part in parts:
            size = min(len(part), self._missing)
            if self._prefix or size < len(part):
                skipped = min(size, self._prefix)
                self._prefix -= skipped
                self._buffer.write(part[skipped:size])
            else:
                self._buffer.write(part)
            self._missing -= size
            if size < len(part):
                following.append(part[size:])
        return following

    def whole(self) -> bytes:
        """Returns the message without its prefix, once all of it was taken."""
        return self._buffer.getvalue()


MAX_GROWTH: Final = 16
"""Factor by which a message may grow without waiting for its turn: one read can bring thousands of them."""

_GZIP = zlib.MAX_WBITS | 16


def _announced(message: bytes) -> int:
    """Returns the size of the content according to the message's last four bytes (RFC 1952, ISIZE)."""
    return int.from_bytes(message[-4:], "little")


def needs_turn(message: bytes) -> bool:
    """Whether decompressing the message is a large step; see Turns."""
    return _announced(message) >= min(LARGE_BYTES, MAX_GROWTH * len(message))


def decompressed(message: bytes, max_bytes: int, share: ConnectionBudget) -> bytes:
    """Returns the content of a gzip message, and never makes more of it than the message announces.

    Raises Unreadable, TooLarge above `max_bytes`, or NoRoom before any memory is used.
    """
    size = min(_announced(message), max_bytes)
    if share.is_overdrawn_by(size):
        raise NoRoom
    inflating = zlib.decompressobj(wbits=_GZIP)
    try:
        whole = inflating.decompress(message, size + 1)
    except zlib.error as error:
        raise Unreadable(f"an invalid gzip message: {error}") from None
    if len(whole) > max_bytes:
        raise TooLarge(f"a message of more than {max_bytes:,} bytes, the maximum")
    if len(whole) > size:
        raise Unreadable(f"an invalid gzip message: it has more than the {size:,} bytes that its end says")
    if not inflating.eof:
        raise Unreadable("an invalid gzip message: its end is missing")
    if inflating.unused_data:
        raise Unreadable("a gzip message with data after its first member; one member is the most")
    return whole


def compressed(message: bytes) -> bytes:
    """Returns the message in gzip's format."""
    deflating = zlib.compressobj(wbits=_GZIP)
    return deflating.compress(message) + deflating.flush()
