"""The client side of connections: Connector opens them, and Channel shares them between calls."""

import asyncio
import os
import ssl
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Any, Generic, Self, TypeVar, cast

from cacheservice.limits import HANDSHAKE_SECONDS
from cacheservice.rpc.deadlines import may_freeze
from cacheservice.rpc.http2.calls import ClientCall, ConnectFailed, UnaryCall
from cacheservice.rpc.http2.headers import PERMISSION_DENIED, encode_headers, request_head
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import PING_TIMEOUT_SECONDS, Http2Protocol
from cacheservice.rpc.tls import TlsTransport
from cacheservice.util.address import endpoint
from cacheservice.util.error_copies import copy_error
from cacheservice.util.futures import UPKEEP, running_loop

TIMEOUT_STEPS = 10
"""More iterations of the event loop than it takes to notice a TCP connection."""


class _Dialed(asyncio.Protocol):
    """Holds a new connection, and what happens on it, until an Http2Protocol takes it over."""

    def __init__(self) -> None:
        self._received = b""
        self._error: Exception | None = None
        self._changed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._changed.set()

    def data_received(self, data: bytes) -> None:
        self._received += data

    def connection_lost(self, error: Exception | None) -> None:
        self._error = error
        self._changed.set()

    async def hand_over(self, protocol: Http2Protocol, tls: ssl.SSLContext | None, name: str | None) -> None:
        """Performs the TLS handshake, if any, and starts the protocol. Raises OSError."""
        if tls is not None and not self.transport.is_closing():
            self._changed.clear()
            secured, early, self._received = TlsTransport(tls, name), self._received, b""
            secured.connect(self.transport, self)
            secured.data_received(early)  # No TLS server speaks first, so any data fails the handshake.
            await self._changed.wait()
        if self.transport.is_closing():
            raise self._error or ConnectionError("the connection was closed")
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        if self._received:
            protocol.data_received(self._received)


class Connector:
    """Opens connections and streams to gRPC servers, over TLS if `tls` is given.

    `tls` returns the context for each new connection. The server's certificate must contain `server_name`, by
    default the target's host. `accepts` gets all names in the certificate, and can refuse the server.
    Messages are charged to `shared_budget`. For each new call, `authorization` returns the value of the
    authorization header or "", and `more_headers` returns extra encoded headers.

    A `timeout` limits only the wait for a TCP connection. With `redial_seconds`, another one is tried at that
    interval meanwhile, because TCP repeats a lost SYN only after a second. The handshakes are then performed
    once, and have HANDSHAKE_SECONDS: the server is there, and more attempts would only add to its work.
    """

    def __init__(
        self,
        max_message_bytes: int,
        tls: Callable[[], ssl.SSLContext] | None = None,
        server_name: str = "",
        shared_budget: MemoryBudget | None = None,
        authorization: Callable[[], str] = str,
        accepts: Callable[[tuple[str, ...]], bool] | None = None,
        user_agent: str = "",
        more_headers: Callable[[], bytes] = bytes,
        redial_seconds: float = 0.0,
    ) -> None:
        self._redial_seconds = redial_seconds
        self._more_headers = more_headers
        self._user_agent = user_agent
        self.max_message_bytes = max_message_bytes
        self._tls = tls
        self._server_name = server_name
        self._shared_budget = shared_budget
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
        blocked. Raises ConnectFailed like `connect`.
        """
        protocol = await self.connect(target, timeout)
        head = self.authorized(self.head(path, target) + headers)
        return ClientCall(protocol, head, on_message, on_writable)

    async def open_pipeline(
        self,
        target: str,
        path: str,
        on_message: Callable[[bytes], None],
        on_writable: Callable[[], None],
        timeout: float,
    ) -> ClientCall:
        """Like `open`, but then waits for the response headers, with the server's clock."""
        call = await self.open(target, path, on_message, on_writable, timeout)
        try:
            done, _ = await asyncio.wait(
                (call.accepted, call.ended), timeout=HANDSHAKE_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            if call.has_clock:
                await call.clock.is_known
        except asyncio.CancelledError:
            await call.close()
            raise
        if not done:
            await call.close()
            raise ConnectFailed.late(target, HANDSHAKE_SECONDS)
        if not (call.has_clock or call.ended.done()):
            await call.close()
            raise ConnectFailed.without_clock(target)
        return call

    def head(self, path: str, target: str) -> bytes:
        """Returns the encoded headers of calls to the method at `path`."""
        head = request_head(path, self._server_name or target, is_tls=self._tls is not None)
        return head + encode_headers([("user-agent", self._user_agent)]) if self._user_agent else head

    def authorized(self, head: bytes) -> bytes:
        """Appends the extra headers and the current authorization header to encoded request headers."""
        head += self._more_headers()
        value = self._authorization()
        return head + _authorization_header(value) if value else head

    def tls_for(self, address: tuple[str, int] | str) -> tuple[ssl.SSLContext | None, str | None]:
        """Returns the TLS context for a new connection and the expected server name; None for plaintext."""
        if self._tls is None:
            return None, None
        return self._tls(), self._server_name or (address[0] if isinstance(address, tuple) else "localhost")

    def end_refused(self) -> None:
        """Ends the connections to servers that `accepts` does not accept any longer."""
        for protocol in list(self._accepted):
            if self._accepts is not None and not self._accepts(protocol.connection.peer_names):
                protocol.end("the server's certificate no longer belongs to a node")

    def _verify_peer(
        self, protocol: Http2Protocol, target: str, accepts: Callable[[tuple[str, ...]], bool]
    ) -> None:
        names = protocol.connection.peer_names
        if not accepts(names):
            has = f"{target} has a certificate for {', '.join(names)}"
            raise ConnectFailed(f"{has}, which does not belong to the expected node", PERMISSION_DENIED)
        self._accepted.add(protocol)
        protocol.closed.add_done_callback(lambda _: self._accepted.discard(protocol))

    async def connect(self, target: str, timeout: float) -> Http2Protocol:
        """Opens a connection. Raises ConnectFailed if that fails or takes too long."""
        address = endpoint(target)
        try:
            async with _timeout_in_steps(timeout):
                dialed = await (self._redial(address) if self._redial_seconds else _dial(address))
            timeout = HANDSHAKE_SECONDS
            protocol = Http2Protocol(self.max_message_bytes, shared_budget=self._shared_budget)
            try:
                async with asyncio.timeout(timeout):
                    await dialed.hand_over(protocol, *self.tls_for(address))
                    await protocol.ready
                if self._accepts is not None:
                    self._verify_peer(protocol, target, self._accepts)
            except BaseException:
                protocol.abort()
                dialed.transport.abort()
                raise
        except TimeoutError:
            raise ConnectFailed.late(target, timeout) from None
        except (OSError, UnicodeError) as error:
            # UnicodeError means that the host is not a valid name.
            reason, is_refused = describe_error(error), isinstance(error, ConnectionRefusedError)
        else:
            return protocol
        raise ConnectFailed(f"failed to connect to {target}: {reason}", is_refused=is_refused)

    async def _redial(self, address: tuple[str, int] | str) -> _Dialed:
        attempts: list[asyncio.Task[_Dialed]] = []
        try:
            while True:
                attempts.append(asyncio.create_task(_dial(address), name=UPKEEP))
                done, _ = await asyncio.wait(
                    attempts, timeout=self._redial_seconds, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    best = min(done, key=lambda attempt: attempt.exception() is not None)
                    attempts.remove(best)
                    return best.result()
        finally:
            for attempt in attempts:
                attempt.cancel()
                attempt.add_done_callback(_discard_connection)


@asynccontextmanager
async def _timeout_in_steps(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but lasts for at least TIMEOUT_STEPS iterations of the event loop.

    A busy process would otherwise drop connections that its kernel has opened, and begin them again.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def step(left: int) -> None:
        nonlocal timer
        if left:
            timer = loop.call_later(seconds / TIMEOUT_STEPS, step, left - 1)
        else:
            limit.reschedule(loop.time())

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(seconds / TIMEOUT_STEPS, step, TIMEOUT_STEPS - 1)
        try:
            yield
        finally:
            timer.cancel()


async def _dial(address: tuple[str, int] | str) -> _Dialed:
    loop = asyncio.get_running_loop()
    if isinstance(address, str):
        return (await loop.create_unix_connection(_Dialed, address))[1]
    return (await loop.create_connection(_Dialed, *address))[1]


def _discard_connection(attempt: asyncio.Task[_Dialed]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().transport.abort()


@lru_cache(maxsize=16)
def _authorization_header(value: str) -> bytes:
    return encode_headers([("authorization", value)])


def describe_error(error: Exception) -> str:
    """Returns a short description of a connection error, such as "Connection refused"."""
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


CONNECT_SECONDS = 1.0
"""Time to wait for a TCP connection, and for a server's handshakes before another server is tried."""
RECONNECT_PAUSE_SECONDS = 0.1
"""Pause after a new connection that accepted no calls, as at a server that has too many connections."""
MAX_WAITING = 100
"""Number of messages that a stream keeps for its reader. Beyond it, the server has to wait."""

Response = TypeVar("Response")


class Channel:
    """Calls the unary and server-streaming methods of the server at `target`, on a shared connection.

    It connects on demand. New calls move to another connection if the current one is lost, has reached the
    server's stream limit, has received GOAWAY, or was silent while a call timed out.

    Calls raise CallFailed, or ConnectFailed if nothing was sent. `unary_unary` and `unary_stream` have the
    signatures that generated stubs expect of a grpcio channel.
    """

    def __init__(
        self,
        target: str,
        connector: Connector,
        trace_headers: Callable[[], list[tuple[str, str]]] = list,
        connect_seconds: float | None = None,
    ) -> None:
        """`trace_headers` returns the W3C trace context of each new unary call, if it has one.

        `connect_seconds` limits the wait for a TCP connection; the default is CONNECT_SECONDS.
        """
        self._connect_seconds = connect_seconds
        self._trace_headers = trace_headers
        self._target = target
        self._connector = connector
        self._current: Http2Protocol | None = None
        """The connection for new calls, as long as it accepts them."""
        self._connecting: asyncio.Task[Http2Protocol] | None = None
        self._retry_at = 0.0
        """The event loop's time before which no connection is opened."""
        self._open: set[Http2Protocol] = set()
        self._calls: set[asyncio.Future[Any]] = set()
        """One future for each call in flight."""
        self._is_closed = False

    @staticmethod
    async def sleep(seconds: float) -> None:
        await asyncio.sleep(seconds)

    @staticmethod
    async def update_time() -> None:
        """Waits until `time` is current. uvloop caches it until a timer is due."""
        await asyncio.sleep(0 if may_freeze(asyncio.get_running_loop()) else 0.001)

    @staticmethod
    def time() -> float:
        """Returns the time, in seconds, of the clock by which calls expire."""
        return running_loop().time()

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

    @property
    def is_connecting(self) -> bool:
        """Whether an attempt to connect is in progress, which `close` would waste."""
        return self._connecting is not None

    def probe(self) -> None:
        """Pings the open connections. New calls avoid each one until it receives data again."""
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
            # Reuse an earlier connection that was only temporarily full or silent.
            self._current = next((each for each in self._open if each.accepts_calls), None)
            if self._current is not None:
                self._current.stays_open = True
        return self._current

    def _start_connecting(self) -> asyncio.Task[Http2Protocol]:
        self._connecting = asyncio.create_task(self._open_connection(), name=UPKEEP)
        self._connecting.add_done_callback(self._connected)
        return self._connecting

    async def _open_connection(self) -> Http2Protocol:
        loop = asyncio.get_running_loop()
        if (pause := self._retry_at - loop.time()) > 0:
            await asyncio.sleep(pause)
        protocol = await self._connector.connect(self._target, self._connect_seconds or CONNECT_SECONDS)
        if not protocol.accepts_calls:
            self._retry_at = loop.time() + RECONNECT_PAUSE_SECONDS
        return protocol

    def unary_unary(
        self,
        path: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,
    ) -> Callable[..., Awaitable[Response]]:
        """Returns a function that calls the method with a request, a `timeout` in seconds and `headers`."""
        head = self._connector.head(path, self._target)

        async def call(request: Any, *, timeout: float | None = None, headers: bytes = b"") -> Response:
            message = request_serializer(request)
            return response_deserializer(await self._call_unary(head + headers, message, timeout))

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

    async def _call_unary(self, head: bytes, request: bytes, timeout: float | None) -> bytes:
        protocol = self._current
        if protocol is None or not protocol.accepts_calls:
            loop = asyncio.get_running_loop()
            until = loop.time() + (CONNECT_SECONDS if timeout is None else timeout)
            protocol = await self.connect(until - loop.time())
            timeout = None if timeout is None else max(0.001, until - loop.time())
        if trace_headers := self._trace_headers():
            head += encode_headers(trace_headers)
        call = UnaryCall(protocol, self._connector.authorized(head), request, timeout)
        self._calls.add(call.response)
        try:
            return await call.response
        finally:
            self._calls.discard(call.response)
            call.close()

    async def begin(
        self, head: bytes, request: bytes, on_message: Callable[[bytes], None], on_end: Callable[[], None]
    ) -> ClientCall:
        """Starts a server-streaming call, which its caller must cancel when done."""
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
    """An async iterator over the responses of a server stream. `cancel` ends the call."""

    def __init__(
        self, channel: Channel, head: bytes, request: bytes, parse: Callable[[bytes], Response]
    ) -> None:
        self._channel = channel
        self._head = head
        self._request = request
        self._parse = parse
        self._messages: deque[bytes] = deque()
        self._call: ClientCall | None = None
        self._progress = asyncio.Event()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Response:
        if self._call is None:
            self._call = await self._channel.begin(
                self._head, self._request, self._received, self._progress.set
            )
        while not self._messages:
            if self._call.ended.done():
                self._call.ended.result()
                raise StopAsyncIteration
            self._progress.clear()
            await self._progress.wait()
        message = self._messages.popleft()
        if len(self._messages) < MAX_WAITING:
            self._call.stream.resume()
        return self._parse(message)

    def cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()

    def _received(self, message: bytes) -> None:
        self._messages.append(message)
        self._progress.set()
        if self._call is not None and len(self._messages) >= MAX_WAITING:
            self._call.stream.pause()
