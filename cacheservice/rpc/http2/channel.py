"""The client side of connections: Connector opens them, and Channel shares them between calls."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import Any, Generic, Self, TypeVar

from cacheservice.address import endpoint
from cacheservice.error_copies import copy_error
from cacheservice.rpc.http2.calls import ClientCall, ConnectFailed, UnaryCall
from cacheservice.rpc.http2.headers import PERMISSION_DENIED, encode_headers, request_head
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import PING_TIMEOUT_SECONDS, Http2Protocol


class Connector:
    """Opens streams to servers, over TLS if `tls` is given.

    `tls` returns the context for each new connection. The server's certificate must contain `server_name`, or
    without it the host of the target. The streams' memory is counted in `buffers`, if given. `authorization`
    returns the value of that header for each new call, or nothing if there is none. `accepts` tells whether a
    server with these names in its certificate may be called. `user_agent` says who calls, if it is given.
    `more_headers` returns further encoded headers for each new call.
    """

    def __init__(
        self,
        max_message_bytes: int,
        tls: Callable[[], ssl.SSLContext] | None = None,
        server_name: str = "",
        buffers: MemoryBudget | None = None,
        authorization: Callable[[], str] = str,
        accepts: Callable[[tuple[str, ...]], bool] | None = None,
        user_agent: str = "",
        more_headers: Callable[[], bytes] = bytes,
    ) -> None:
        self._more_headers = more_headers
        self._user_agent = user_agent
        self.max_message_bytes = max_message_bytes
        self._tls = tls
        self._server_name = server_name
        self._buffers = buffers
        self._authorization = authorization
        self._accepts = accepts
        self._accepted: set[Http2Protocol] = set()
        """The open connections to servers that `accepts` has accepted."""

    async def open(
        self,
        target: str,
        path: str,
        on_message: Callable[[bytes], None],
        on_writable: Callable[[], None],
        timeout: float,
        headers: bytes = b"",
    ) -> ClientCall:
        """Calls the method at `path` of the server at `target`, with these further encoded `headers`.

        `on_message` gets each message of the server; `on_writable` is called when the stream is no longer
        blocked. Raises ConnectFailed if there is no connection after `timeout` seconds, or the server does
        not speak HTTP/2.
        """
        protocol = await self.connect(target, timeout)
        head = self.authorized(self.head(path, target) + headers)
        return ClientCall(protocol, head, on_message, on_writable)

    def head(self, path: str, target: str) -> bytes:
        """Returns the encoded headers of calls to the method at `path`."""
        head = request_head(path, self._server_name or target, is_tls=self._tls is not None)
        return head + encode_headers([("user-agent", self._user_agent)]) if self._user_agent else head

    def authorized(self, head: bytes) -> bytes:
        """Adds what identifies the caller at this time."""
        head += self._more_headers()
        value = self._authorization()
        return head + _authorization_header(value) if value else head

    def tls_for(self, where: tuple[str, int] | str) -> tuple[ssl.SSLContext | None, str | None]:
        """Returns the context for a new connection, and the name that its certificate must contain."""
        if self._tls is None:
            return None, None
        return self._tls(), self._server_name or (where[0] if isinstance(where, tuple) else "localhost")

    def end_refused(self) -> None:
        """Ends the connections to servers that `accepts` does not accept any longer."""
        for protocol in list(self._accepted):
            if self._accepts is not None and not self._accepts(protocol.connection.peer_names):
                protocol.end("its certificate is not that of a node any longer")

    def _judge(
        self, protocol: Http2Protocol, target: str, accepts: Callable[[tuple[str, ...]], bool]
    ) -> None:
        names = protocol.connection.peer_names
        if not accepts(names):
            has = f"{target} has a certificate for {', '.join(names)}"
            raise ConnectFailed(f"{has}, which is not that of a node expected there", PERMISSION_DENIED)
        self._accepted.add(protocol)
        protocol.closed.add_done_callback(lambda _: self._accepted.discard(protocol))

    async def connect(self, target: str, timeout: float) -> Http2Protocol:
        """Opens a connection. Raises ConnectFailed if there is none after `timeout` seconds."""
        where = endpoint(target)
        loop = asyncio.get_running_loop()
        tls, server_hostname = self.tls_for(where)
        opened: list[Http2Protocol] = []

        def protocol() -> Http2Protocol:
            opened.append(Http2Protocol(self.max_message_bytes, buffers=self._buffers))
            return opened[-1]

        try:
            async with asyncio.timeout(timeout):
                if isinstance(where, str):
                    await loop.create_unix_connection(
                        protocol, where, ssl=tls, server_hostname=server_hostname
                    )
                else:
                    await loop.create_connection(protocol, *where, ssl=tls, server_hostname=server_hostname)
                await opened[-1].ready
                if self._accepts is not None:
                    self._judge(opened[-1], target, self._accepts)
                return opened.pop()
        except TimeoutError:
            raise ConnectFailed.late(target, timeout) from None
        except (OSError, UnicodeError) as error:
            # UnicodeError means that the host is not a valid name.
            why = _told(error)
        finally:
            for one in opened:
                one.abort()
        raise ConnectFailed(f"failed to connect to {target}: {why}")


@lru_cache(maxsize=16)
def _authorization_header(value: str) -> bytes:
    return encode_headers([("authorization", value)])


def _told(error: Exception) -> str:
    """Returns the cause; for errors of the operating system, its own description."""
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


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
