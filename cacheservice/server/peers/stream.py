"""A stream to a peer that reconnects on demand."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context

from cacheservice.rpc.http2.calls import CallFailed, ClientCall, ConnectFailed
from cacheservice.server.peers.requests import RequestBatcher
from cacheservice.wire import from_call

REFUSAL_SECONDS = 0.1


OpenStream = Callable[[Callable[[bytes], None], Callable[[], None]], Awaitable[ClientCall]]
"""Opens a stream. Its arguments are called with each message, and when the stream can take more."""


class PeerStream:
    """A stream that opens when there is a request, and reopens for the next one after it has ended."""

    def __init__(self, open_stream: OpenStream) -> None:
        self._open_stream = open_stream
        self._requests = RequestBatcher(self._start)
        self.ask = self._requests.ask
        self._task: asyncio.Task[None] | None = None

    def _start(self) -> None:
        # The stream outlasts the call that opens it, whose trace must not appear in what it logs.
        self._task = asyncio.create_task(self._run(), context=Context())

    async def finish(self, seconds: float) -> None:
        """Closes the stream once all requests are answered, or after `seconds`."""
        if asked := self._requests.asked:
            await asyncio.wait([request.answer for request in asked], timeout=seconds)
        await self.close()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
            # A task that is cancelled before its first step does not run its `finally` block.
            self._requests.is_kept = False
            self._requests.ended("the connection was closed", maybe_executed=False)

    async def _run(self) -> None:
        """Serves until the stream ends. Reopens it if requests arrived while it was closing."""
        try:
            await self._serve()
            while self._requests.are_waiting:
                await self._serve()
        finally:
            self._requests.is_kept = False

    async def _serve(self) -> None:
        """Opens a stream, and sends and receives until it ends."""
        stream: ClientCall | None = None
        why, was_done = "the connection was closed", True
        try:
            stream = await self._open_stream(self._requests.receive, self._requests.wake)
            self._requests.opened(stream)
            await stream.finished()
            why, was_done = "it is about to stop", False
        except ConnectFailed as failure:
            why = str(failure)
            self._requests.refuse(why, REFUSAL_SECONDS)
        except CallFailed as failure:
            why = from_call(*failure.status).message
        finally:
            self._requests.ended(why, maybe_executed=was_done)
            if stream is not None:
                await stream.close()
