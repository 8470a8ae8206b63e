"""Messages of gRPC as they arrive: reads their prefix, and puts large ones together."""

from __future__ import annotations

from io import BytesIO
from typing import Final

from cacheservice.rpc.http2.frames import TooLarge, Unreadable
from cacheservice.rpc.http2.turns import LARGE_BYTES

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
