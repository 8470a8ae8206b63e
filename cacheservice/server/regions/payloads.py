"""Compresses the messages between regions, and bounds the memory that they take when decompressed."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

from google.protobuf.message import DecodeError, Message
from zstandard import ZstdCompressor, ZstdDecompressor, ZstdError, frame_content_size

from cacheservice.errors import InvalidArgument
from cacheservice.rpc.server import ConnectionBudget, MemoryBudget, no_room

COPIES = 2
"""Factor by which a message is charged to the budget: its values exist both parsed and as entries."""

M = TypeVar("M", bound=Message)


class Payloads:
    """Converts between messages of up to `max_bytes` and Zstandard frames."""

    def __init__(self, max_bytes: int, budget: MemoryBudget) -> None:
        """All regions together get as much of `budget` as one connection."""
        self._max_bytes = max_bytes
        self._budget = ConnectionBudget(budget, is_bounded=True)
        self._compressor = ZstdCompressor(level=1, write_checksum=True)
        self._decompressor = ZstdDecompressor()

    def pack(self, message: Message) -> bytes:
        return self._compressor.compress(message.SerializeToString())

    @contextmanager
    def unpacked(self, payload: bytes, kind: type[M]) -> Iterator[M]:
        """Provides the message, and charges it to the budget. Raises InvalidArgument or Overloaded."""
        try:
            size = frame_content_size(payload)
            if not 0 <= size <= self._max_bytes:
                bound = f"at most {self._max_bytes} bytes when decompressed (see max_message_bytes)"
                raise InvalidArgument.of("payload", bound, "no stated size" if size < 0 else str(size))
            if not self._budget.has_room(COPIES * size):
                raise no_room()
            message = kind.FromString(self._decompressor.decompress(payload))
        except (ZstdError, DecodeError) as error:
            raise InvalidArgument.of("payload", f"a compressed {kind.__name__}", str(error)) from None
        self._budget.hold(COPIES * size)
        try:
            yield message
        finally:
            self._budget.free(COPIES * size)
