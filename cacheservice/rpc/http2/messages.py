"""gRPC's length-prefixed messages: parses the prefix, reassembles large messages, and handles gzip."""

import zlib
from io import BytesIO
from typing import Final

from cacheservice.rpc.http2.frames import NoRoom, TooLarge, Unreadable
from cacheservice.rpc.http2.memory_budget import ConnectionBudget
from cacheservice.rpc.http2.step_queue import LARGE_BYTES

MESSAGE_HEADER_BYTES: Final = 5
"""Size of the prefix of a gRPC message: a flag for compression, and the length."""


def announced_size(prefix: bytes, max_bytes: int, is_gzip: bool) -> int:
    """Parses the 5-byte prefix of a gRPC message, and returns the message's size including the prefix.

    Raises TooLarge above `max_bytes`, and Unreadable if the compressed flag is invalid or set without
    `is_gzip`.
    """
    size = ((prefix[1] * 256 + prefix[2]) * 256 + prefix[3]) * 256 + prefix[4]
    if prefix[0] > 1:
        raise Unreadable("not a gRPC message")
    if prefix[0] and not is_gzip:
        raise Unreadable("a compressed message without a grpc-encoding header")
    if size > max_bytes:
        raise TooLarge(f"a message of {size:,} bytes; max_message_bytes allows {max_bytes:,}")
    return MESSAGE_HEADER_BYTES + size


def is_one_message(data: bytes, max_bytes: int) -> bool:
    """Whether `data` is exactly one uncompressed message of at most `max_bytes`, with its prefix."""
    size = len(data) - MESSAGE_HEADER_BYTES
    if not 0 <= size <= max_bytes or data[0]:
        return False
    return ((data[1] * 256 + data[2]) * 256 + data[3]) * 256 + data[4] == size


def is_worth_a_buffer(size: int, received: int) -> bool:
    """Whether to preallocate a buffer for a message of `size` bytes, of which `received` have arrived.

    Allocation clears the memory, which takes time. A peer must not cause this just by announcing a size.
    """
    return size >= LARGE_BYTES and received >= size // 16


class MessageBuffer:
    """Reassembles a large message by copying each part into a preallocated buffer as it arrives.

    Joining 8 MB at the end would block the event loop for 5 ms.
    """

    def __init__(self, size: int) -> None:
        """`size` is the length of the message including its prefix, in bytes."""
        # While nothing else refers to the bytes, BytesIO neither copies them to write nor to return them.
        self._buffer = BytesIO(bytes(size - MESSAGE_HEADER_BYTES))
        self._prefix = MESSAGE_HEADER_BYTES
        self._missing = size

    def take(self, parts: list[bytes | memoryview]) -> list[bytes | memoryview]:
        """Copies this message's bytes from `parts`, and returns the parts that belong to later messages."""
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
        """Returns the complete message without its prefix."""
        return self._buffer.getvalue()


MAX_GROWTH: Final = 16
"""Compression ratio from which decompression is scheduled: one read can hold thousands of messages."""

_GZIP = zlib.MAX_WBITS | 16


def _announced(message: bytes) -> int:
    """Returns the size of the content according to the message's last four bytes (RFC 1952, ISIZE)."""
    return int.from_bytes(message[-4:], "little")


def needs_turn(message: bytes) -> bool:
    """Whether decompressing the message is expensive enough for its own turn of the event loop."""
    return _announced(message) >= min(LARGE_BYTES, MAX_GROWTH * len(message))


def decompressed(message: bytes, max_bytes: int, budget: ConnectionBudget) -> bytes:
    """Decompresses a gzip message, to at most the size that its trailer declares.

    Raises Unreadable, TooLarge above `max_bytes`, or NoRoom before any memory is used.
    """
    size = min(_announced(message), max_bytes)
    if budget.is_overdrawn_by(size):
        raise NoRoom
    inflating = zlib.decompressobj(wbits=_GZIP)
    try:
        whole = inflating.decompress(message, size + 1)
    except zlib.error as error:
        raise Unreadable(f"an invalid gzip message: {error}") from None
    if len(whole) > max_bytes:
        raise TooLarge(f"a message of more than {max_bytes:,} bytes, the maximum")
    if len(whole) > size:
        raise Unreadable(f"an invalid gzip message: it has more than the {size:,} bytes in its trailer")
    if not inflating.eof:
        raise Unreadable("an invalid gzip message: its end is missing")
    if inflating.unused_data:
        raise Unreadable("a gzip message with data after its first member; only one is supported")
    return whole


def compressed(message: bytes) -> bytes:
    """Returns the message in gzip's format."""
    deflating = zlib.compressobj(wbits=_GZIP)
    return deflating.compress(message) + deflating.flush()
