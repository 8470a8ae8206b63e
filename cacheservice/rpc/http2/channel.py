"""Calls the methods of a server that take a single request, over a connection that all these calls share."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Generic, Self, TypeVar

from cacheservice.error_copies import copy_error
from cacheservice.rpc.http2.calls import ClientCall, ConnectFailed, UnaryCall
from cacheservice.rpc.http2.connect import Connector
from cacheservice.rpc.http2.headers import encode_headers
from cacheservice.rpc.http2.protocol import PING_TIMEOUT_SECONDS, Http2Protocol

CONNECT_SECONDS = 1.0
"""Maximum duration of one attempt to connect."""
MAX_WAITING = 100
"""Number of messages that a stream keeps for its reader. Beyond it, the server has to wait."""

Response = TypeVar("Response")


class Channel:
    """Calls the methods of the server at `target`.

    A connection opens when it is needed. Later calls use another one when it is lost, when it has as many
    calls as the server allows, when the server wants to end it, and when it was silent while a call timed
    out. Calls in progress stay where they are.

    Calls raise CallFailed, or ConnectFailed if nothing was sent. `unary_unary` and `unary_stream` have the
    parameters that generated stubs give to a channel of grpcio.
    """

    def __init__(self, target: str, connector: Connector, traceparent: Callable[[], str] = str) -> None:
        """`traceparent` returns that header for each new call with one response, or nothing."""
        self._traceparent = traceparent
        self._target = target
        self._connector = connector
        self._current: Http2Protocol | None = None
        """The connection for new calls, as long as it accepts them."""
        self._connecting: asyncio.Task[Http2Protocol] | None = None
        self._open: set[Http2Protocol] = set()
        self._calls: set[asyncio.Future[Any]] = set()
        """Done when the calls in progress have ended."""
        self._is_closed = False

    async def connect(self, timeout: float | None = None) -> Http2Protocol:
        """Returns the connection for a new call.

        Raises ConnectFailed if there is none after `timeout` seconds, by default CONNECT_SECONDS. All callers
        share one attempt, which goes on if they stop waiting.
        """
        timeout = CONNECT_SECONDS if timeout is None else timeout
        loop = asyncio.get_running_loop()
        until = loop.time() + timeout
        while (protocol := self._usable()) is None:
            connecting = self._connecting or self._start_connecting()
            await asyncio.wait((connecting,), timeout=until - loop.time())
            if not connecting.done():
                raise ConnectFailed.late(self._target, timeout)
            if connecting.cancelled():
                raise ConnectFailed("the client was closed")
            if (failure := connecting.exception()) is not None:
                raise copy_error(failure)
        return protocol

    def probe(self) -> None:
        """Checks the open connections. New calls avoid them until the server is heard there."""
        for protocol in self._open:
            protocol.probe(PING_TIMEOUT_SECONDS)

    def _usable(self) -> Http2Protocol | None:
        """Returns an open connection that accepts calls, if there is one. Raises ConnectFailed if the channel
        was closed."""
        if self._is_closed:
            raise ConnectFailed("the client was closed")
        if self._current is None or not self._current.accepts_calls:
            if self._current is not None:
                self._current.stays_open = False
            # Perhaps an earlier one, which was full or silent for a moment.
            self._current = next((each for each in self._open if each.accepts_calls), None)
            if self._current is not None:
                self._current.stays_open = True
        return self._current

    def _start_connecting(self) -> asyncio.Task[Http2Protocol]:
        self._connecting = asyncio.create_task(self._connector.connect(self._target, CONNECT_SECONDS))
        self._connecting.add_done_callback(self._connected)
        return self._connecting

    def unary_unary(
        self,
        path: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,
    ) -> Callable[..., Awaitable[Response]]:
        """Returns a function that calls the method with a request and, by name, a `timeout` in seconds."""
        head = self._connector.head(path, self._target)

        async def call(request: Any, *, timeout: float | None = None) -> Response:
            return response_deserializer(await self._ask(head, request_serializer(request), timeout))

        return call

    def unary_stream(
        self,
        path: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,
    ) -> Callable[[Any], Responses[Response]]:
        """Returns a function that calls the method with a request, and iterates over the responses."""
        head = self._connector.head(path, self._target)

        def call(request: Any) -> Responses[Response]:
            return Responses(self, head, request_serializer(request), response_deserializer)

        return call

    async def close(self, grace: float | None = None) -> None:
        """Closes all connections once their calls have ended, or after `grace` seconds. Later calls fail."""
        self._is_closed = True
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait((self._connecting,))
        self._current = None
        if self._calls and grace:
            await asyncio.wait(self._calls, timeout=grace)
        closed = [protocol.closed for protocol in self._open]
        for protocol in list(self._open):
            protocol.end("the client was closed")
        await asyncio.gather(*closed)

    async def _ask(self, head: bytes, request: bytes, timeout: float | None) -> bytes:
        protocol = self._current
        if protocol is None or not protocol.accepts_calls:
            loop = asyncio.get_running_loop()
            until = loop.time() + (CONNECT_SECONDS if timeout is None else timeout)
            protocol = await self.connect(until - loop.time())
            timeout = None if timeout is None else max(0.001, until - loop.time())
        if traceparent := self._traceparent():
            head += encode_headers([("traceparent", traceparent)])
        call = UnaryCall(protocol, self._connector.authorized(head), request, timeout)
        self._calls.add(call.answer)
        try:
            return await call.answer
        finally:
            self._calls.discard(call.answer)
            call.close()

    async def begin(
        self, head: bytes, request: bytes, on_message: Callable[[bytes], None], on_end: Callable[[], None]
    ) -> ClientCall:
        """Starts a call with several responses, which its caller must cancel."""
        protocol = await self.connect()
        call = ClientCall(protocol, self._connector.authorized(head), on_message, lambda: None, request)
        self._calls.add(call.ended)
        call.ended.add_done_callback(self._calls.discard)
        call.ended.add_done_callback(lambda _: on_end())
        return call

    def _connected(self, connecting: asyncio.Task[Http2Protocol]) -> None:
        self._connecting = None
        if connecting.cancelled() or connecting.exception() is not None:
            return
        protocol = self._current = connecting.result()
        protocol.stays_open = True
        self._open.add(protocol)
        protocol.closed.add_done_callback(lambda _: self._open.discard(protocol))


class Responses(Generic[Response]):
    """The responses of a call, in order. `cancel` ends the call."""

    def __init__(
        self, channel: Channel, head: bytes, request: bytes, parse: Callable[[bytes], Response]
    ) -> None:
        self._channel = channel
        self._head = head
        self._request = request
        self._parse = parse
        self._messages: deque[bytes] = deque()
        self._call: ClientCall | None = None
        self._news = asyncio.Event()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Response:
        if self._call is None:
            self._call = await self._channel.begin(self._head, self._request, self._received, self._news.set)
        while not self._messages:
            if self._call.ended.done():
                self._call.ended.result()
                raise StopAsyncIteration
            self._news.clear()
            await self._news.wait()
        message = self._messages.popleft()
        if len(self._messages) < MAX_WAITING:
            self._call.stream.resume()
        return self._parse(message)

    def cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()

    def _received(self, message: bytes) -> None:
        self._messages.append(message)
        self._news.set()
        if self._call is not None and len(self._messages) >= MAX_WAITING:
            self._call.stream.pause()
