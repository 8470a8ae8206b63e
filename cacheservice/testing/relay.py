"""A TCP proxy that injects faults, for this project's tests and benchmarks. Not part of the public API."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress


class Relay:
    """Forwards TCP connections to a local port.

    A connection that sends while `swallows` is set loses all further data in that direction.
    """

    def __init__(self, to: int) -> None:
        self.to = to
        """The port for new connections."""
        self.port = 0
        self.connections = 0
        self.request_bytes = self.response_bytes = 0
        """Bytes sent by the clients, and by the server."""
        self.swallows = False
        self.cuts = 0
        """Number of connections still to close, each when its data contains `cuts_at`."""
        self.cuts_at = b""
        self.cut_data: list[bytes] = []
        """The data that each cut has kept from its receiver."""
        self.holds_at: bytes | None = None
        """The next data that contains this waits for `release`, with all that follows on its connection."""
        self.is_holding = False
        self._released = asyncio.Event()
        self._times_forgotten = 0

    @classmethod
    async def start(cls, to: int, stack: AsyncExitStack) -> Relay:
        relay = cls(to)
        listening = await asyncio.start_server(relay._serve, "127.0.0.1", 0)
        stack.callback(listening.close)
        stack.callback(relay.release)
        relay.port = listening.sockets[0].getsockname()[1]
        return relay

    def release(self) -> None:
        """Delivers the data that `holds_at` has held back."""
        self.is_holding = False
        self._released.set()

    def forget(self) -> None:
        """Drops all further data on open connections, like a firewall that lost its state. New ones work."""
        self._times_forgotten += 1

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        there, to = await asyncio.open_connection("127.0.0.1", self.to)
        try:
            # Python 3.11 logs an error if this task ends as cancelled, as it does when its loop ends.
            with suppress(ConnectionError, asyncio.CancelledError):
                await asyncio.gather(self._pass(reader, to), self._pass(there, writer, is_back=True))
        finally:
            writer.close()
            to.close()

    async def _pass(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_back: bool = False
    ) -> None:
        is_lost, times_forgotten = False, self._times_forgotten
        while data := await reader.read(65_536):
            self.request_bytes += len(data) * (not is_back)
            self.response_bytes += len(data) * is_back
            if self.cuts and self.cuts_at in data:
                self.cuts -= 1
                self.cut_data.append(data)
                break
            if self.holds_at is not None and self.holds_at in data:
                self.holds_at, self.is_holding = None, True
                self._released.clear()
                await self._released.wait()
            is_lost = is_lost or self.swallows or times_forgotten != self._times_forgotten
            if not is_lost:
                writer.write(data)
        writer.close()
