"""The output buffer of a connection."""

from asyncio import Transport
from typing import Final

from cacheservice.rpc.server import ConnectionBudget

CHUNK_BYTES: Final = 128 * 1024
"""Maximum size of one write. The transport's own buffer therefore stays small."""
_HIGH_WATER_BYTES: Final = 4 * 1024


class Output:
    """Writes to a transport, and charges the budget for all that the client has not accepted yet."""

    def __init__(self, transport: Transport, budget: ConnectionBudget) -> None:
        transport.set_write_buffer_limits(high=_HIGH_WATER_BYTES)
        self.is_paused = False
        """Whether the transport has asked for a pause."""
        self._transport = transport
        self._write = transport.write
        self._budget = budget
        self._queued = bytearray()

    def send(self, data: bytes) -> None:
        """Writes the data now, as far as the client accepts it."""
        if self._budget.unsent or self.is_paused:
            self.queue(data)
            self.flush()
        elif len(data) > CHUNK_BYTES:
            self._send_large(data)
        else:
            self._write(data)
            if self.is_paused:
                self._budget.queue(len(data))

    def _send_large(self, data: bytes) -> None:
        """Copies to the queue only what the client does not accept at once."""
        for start in range(0, len(data), CHUNK_BYTES):
            if self.is_paused or self._transport.is_closing():
                self.queue(memoryview(data)[start:])
                return
            self.send(data[start : start + CHUNK_BYTES])

    def queue(self, data: bytes | memoryview) -> None:
        """Keeps the data until the next `send` or `flush`."""
        self._queued.extend(data)
        self._budget.queue(len(data))

    def flush(self) -> None:
        while not self.is_paused and self._budget.unsent and not self._transport.is_closing():
            self._budget.dequeue(self._budget.unsent - len(self._queued))
            chunk = self._queued[:CHUNK_BYTES]
            del self._queued[:CHUNK_BYTES]
            self._write(chunk)

    def discard(self) -> None:
        self._queued.clear()
        self._budget.dequeue(self._budget.unsent)
