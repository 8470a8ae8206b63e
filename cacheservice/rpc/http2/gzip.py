"""Compressed messages."""

from __future__ import annotations

import zlib
from typing import Final

from cacheservice.rpc.http2.frames import NoRoom, TooLarge, Unreadable
from cacheservice.rpc.http2.memory_budget import ConnectionBudget
from cacheservice.rpc.http2.turns import LARGE_BYTES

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
