"""Unary calls for threads without an event loop, on a pool of connections."""

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from cacheservice.limits import HANDSHAKE_SECONDS
from cacheservice.rpc.deadlines import real_time
from cacheservice.rpc.http2.blocking import PolledCall, PolledConnection, Poller
from cacheservice.rpc.http2.calls import CallFailed, ConnectFailed
from cacheservice.rpc.http2.channel import CONNECT_SECONDS, Connector
from cacheservice.rpc.http2.headers import (
    DEADLINE_EXCEEDED,
    INTERNAL,
    CallStatus,
    encode_headers,
    timeout_header,
)
from cacheservice.rpc.http2.protocol import KEEPALIVE_SECONDS

MAX_IDLE = 16
"""Maximum number of unused connections that a channel keeps open."""

Response = TypeVar("Response")


class _Pooled:
    """A connection that one thread uses at a time."""

    def __init__(self, connector: Connector, target: str) -> None:
        self._poller = Poller()
        self.connection = PolledConnection(connector, target, self._poller, lambda: None)
        self.used_at = real_time()

    def advance(self, deadline: float) -> bool:
        """Waits for the socket, and returns False at the deadline. Raises ConnectionError."""
        is_ready = bool(self._poller.wait(deadline - real_time()))
        if is_ready:
            self.connection.advance()
        return is_ready

    def is_usable(self) -> bool:
        """Whether the server has kept the idle connection, whose PINGs nobody has answered."""
        with suppress(ConnectionError):
            while self.advance(0):
                pass
            return self.connection.http2.accepts_streams and real_time() - self.used_at < KEEPALIVE_SECONDS
        return False


class BlockingChannel:
    """Has the unary calls of Channel, but its coroutines block the thread and never suspend. Thread-safe."""

    def __init__(
        self, target: str, connector: Connector, trace_headers: Callable[[], list[tuple[str, str]]] = list
    ) -> None:
        self._target = target
        self._connector = connector
        self._trace_headers = trace_headers
        self._idle: list[_Pooled] = []
        self._opening: list[_Pooled] = []
        """Connections whose handshakes took too long for one call. The next calls continue them."""
        self._is_closed = False

    @staticmethod
    async def sleep(seconds: float) -> None:
        time.sleep(max(0, seconds))  # noqa: ASYNC251

    @staticmethod
    async def update_time() -> None:
        """Does nothing, because `time` is never cached."""

    @staticmethod
    def time() -> float:
        return real_time()

    async def connect(self, timeout: float = CONNECT_SECONDS) -> None:
        """Makes sure that a connection is open. Raises ConnectFailed."""
        self._put_back(self._take(timeout))

    def probe(self) -> None:
        """Closes the unused connections, which may be dead."""
        _close_all(self._idle)

    async def close(self, grace: float | None = None) -> None:
        """Closes the unused connections, and the others when their calls end."""
        del grace
        self._is_closed = True
        _close_all(self._idle)
        _close_all(self._opening)

    def unary_unary(
        self, path: str, serialize: Callable[[Any], bytes], parse: Callable[[bytes], Response]
    ) -> Callable[..., Awaitable[Response]]:
        """Returns a function that calls the method with a request, a `timeout` in seconds and `headers`."""
        head = self._connector.head(path, self._target)

        async def call(request: Any, *, timeout: float, headers: bytes = b"") -> Response:
            deadline = real_time() + timeout
            if trace_headers := self._trace_headers():
                headers += encode_headers(trace_headers)
            pooled = self._take(timeout)
            try:
                ended = self._call(pooled, head + headers, serialize(request), deadline)
            except BaseException:
                pooled.connection.close()
                raise
            self._put_back(pooled)
            if ended.failure is not None or not ended.messages:
                raise ended.failure or CallFailed(CallStatus(INTERNAL, "the response has no message"))
            return parse(ended.messages[-1])

        return call

    def _call(self, pooled: _Pooled, head: bytes, request: bytes, deadline: float) -> PolledCall:
        head = self._connector.authorized(head) + timeout_header(max(0.001, deadline - real_time()))
        call = PolledCall(pooled.connection, head, request)
        try:
            while not call.is_ended:
                if real_time() >= deadline or not pooled.advance(deadline):
                    raise CallFailed(CallStatus(DEADLINE_EXCEEDED, "no response before the deadline"))
        except ConnectionError as error:
            pooled.connection.http2.lost(str(error))
        call.stream.cancel()
        return call

    def _take(self, timeout: float) -> _Pooled:
        with suppress(IndexError):
            while not (pooled := self._idle.pop()).is_usable():
                pooled.connection.close()
            return pooled
        timeout = min(timeout, CONNECT_SECONDS)
        deadline = real_time() + timeout
        pooled = self._resume() or _Pooled(self._connector, self._target)
        try:
            if not pooled.connection.has_reached:
                pooled.connection.advance()
            while not pooled.connection.http2.is_ready and pooled.advance(deadline):
                pass
        except BaseException as error:
            pooled.connection.close()
            if isinstance(error, ConnectionError):
                raise ConnectFailed(f"failed to connect to {self._target}: {error}") from None
            raise
        if pooled.connection.http2.is_ready:
            return pooled
        if pooled.connection.has_reached and len(self._opening) < MAX_IDLE:
            self._opening.append(pooled)
        else:
            pooled.connection.close()
        if self._is_closed:
            _close_all(self._opening)
        raise ConnectFailed.late(self._target, timeout)

    def _resume(self) -> _Pooled | None:
        """Takes an unfinished connection that has time left for its handshakes, if there is one."""
        with suppress(IndexError):
            while real_time() - (pooled := self._opening.pop()).used_at >= HANDSHAKE_SECONDS:
                pooled.connection.close()
            return pooled
        return None

    def _put_back(self, pooled: _Pooled) -> None:
        if len(self._idle) >= MAX_IDLE or not pooled.connection.http2.accepts_streams:
            pooled.connection.close()
            return
        pooled.used_at = real_time()
        self._idle.append(pooled)
        if self._is_closed:
            self.probe()


def _close_all(connections: list[_Pooled]) -> None:
    with suppress(IndexError):
        while True:
            connections.pop().connection.close()
