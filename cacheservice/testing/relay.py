"""A TCP proxy that injects faults, for this project's tests and benchmarks. Not part of the public API."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from math import inf
from typing import Self

from cacheservice.rpc.acceptor import Acceptor

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class _Listener(Acceptor):
    """Replaces `asyncio.start_server`, which leaks a connection that arrives just before it is closed."""

    def __init__(
        self, serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
    ) -> None:
        super().__init__(None)
        self._serve = serve

    def _protocol(self) -> asyncio.BaseProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._serve)

    def _max_handshakes(self) -> float:
        return inf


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
        self.delay = 0.0
        """Seconds by which data is delayed, in each direction."""
        self.swallows = False
        self.cuts = 0
        """Number of connections still to close, each when its data contains `cuts_at`."""
        self.cuts_at = b""
        self.cut_data: list[bytes] = []
        """The data that each cut has kept from its receiver."""
        self.holds_at: bytes | None = None
        """The next data that contains this waits for `release`, with all that follows on its connection."""
        self.is_holding = False
        self.held_data = b""
        self._released = asyncio.Event()
        self._times_forgotten = 0
        self._serving: set[asyncio.Task[None]] = set()

    @classmethod
    async def start(cls, to: int, stack: AsyncExitStack) -> Self:
        relay = cls(to)
        listener = _Listener(relay._serve)
        relay.port = listener.bind("127.0.0.1", 0)
        listener.start()
        stack.push_async_callback(listener.stop_accepting)
        stack.callback(relay.release)
        return relay

    def release(self) -> None:
        """Delivers the data that `holds_at` has held back."""
        self.is_holding = False
        self._released.set()

    def forget(self) -> None:
        """Drops all further data on open connections, like a firewall that lost its state. New ones work."""
        self._times_forgotten += 1

    async def disconnect(self) -> None:
        """Closes the open connections."""
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    async def _connect(self) -> Streams:
        return await asyncio.open_connection("127.0.0.1", self.to)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        task = asyncio.current_task()
        assert task is not None
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)
        with closing(writer), suppress(ConnectionError):
            there, to = await self._connect()
            with closing(to):
                await asyncio.gather(self._pass(reader, to), self._pass(there, writer, is_back=True))

    async def _pass(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_back: bool = False
    ) -> None:
        is_lost, times_forgotten = False, self._times_forgotten
        delayed: deque[bytes] = deque()
        while data := await reader.read(65_536):
            self.request_bytes += len(data) * (not is_back)
            self.response_bytes += len(data) * is_back
            if self.cuts and self.cuts_at in data:
                self.cuts -= 1
                self.cut_data.append(data)
                break
            if self.holds_at is not None and self.holds_at in data:
                self.holds_at, self.is_holding, self.held_data = None, True, data
                self._released.clear()
                await self._released.wait()
            is_lost = is_lost or self.swallows or times_forgotten != self._times_forgotten
            if is_lost:
                continue
            if self.delay:
                delayed.append(data)
                asyncio.get_running_loop().call_later(self.delay, _write_oldest, delayed, writer)
            else:
                writer.write(data)
        while delayed:  # noqa: ASYNC110
            await asyncio.sleep(self.delay)
        writer.close()


def _write_oldest(delayed: deque[bytes], writer: asyncio.StreamWriter) -> None:
    """Keeps the order of the data: timers that are due at the same time may run in any order."""
    data = delayed.popleft()
    if not writer.is_closing():
        writer.write(data)
