"""A firewall or load balancer that can forget or cut its connections."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress


class Relay:
    """Passes bytes on to a port. What was sent while it `swallows` is lost, and so is that connection."""

    def __init__(self, to: int) -> None:
        self.to = to
        """The port for new connections."""
        self.port = 0
        self.connections = 0
        self.asked_bytes = self.answered_bytes = 0
        """Number of bytes that have come back from the port."""
        self.swallows = False
        self.cuts = 0
        """How many connections it is yet to cut, each when the bytes `cuts_at` pass."""
        self.cuts_at = b""
        self._times_forgotten = 0

    @classmethod
    async def start(cls, to: int, stack: AsyncExitStack) -> Relay:
        relay = cls(to)
        listening = await asyncio.start_server(relay._serve, "127.0.0.1", 0)
        stack.callback(listening.close)
        relay.port = listening.sockets[0].getsockname()[1]
        return relay

    def forget(self) -> None:
        """Lets the open connections swallow everything from now on. New ones work."""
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
            self.asked_bytes += len(data) * (not is_back)
            self.answered_bytes += len(data) * is_back
            if self.cuts and self.cuts_at in data:
                self.cuts -= 1
                break
            is_lost = is_lost or self.swallows or times_forgotten != self._times_forgotten
            if not is_lost:
                writer.write(data)
        writer.close()
