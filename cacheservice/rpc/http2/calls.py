"""The client side of gRPC calls, and their errors."""

import asyncio
from collections.abc import Callable
from typing import Final

from cacheservice.rpc.deadlines import CLOCK_HEADER, ServerClock, reading_in
from cacheservice.rpc.http2.headers import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL,
    OK,
    UNAVAILABLE,
    UNKNOWN,
    CallStatus,
    is_grpc_response,
    status_of,
    timeout_header,
)
from cacheservice.rpc.http2.protocol import Http2Protocol
from cacheservice.rpc.http2.receiver import End
from cacheservice.util.futures import shield_quietly

_PROXY_CODES: Final = (CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE)
"""Status codes that a proxy may send after losing the server, which may have executed the call."""


class CallFailed(Exception):
    """The call ended with a status other than OK, or without a status.

    `maybe_executed`: whether the server may have processed the call.
    """

    def __init__(self, status: CallStatus, *, maybe_executed: bool = True) -> None:
        super().__init__(status.message)
        self.status = status
        self.maybe_executed = maybe_executed


class ConnectFailed(CallFailed):
    """The connection could not be established; nothing was sent. `is_refused` means ECONNREFUSED."""

    def __init__(self, reason: str, code: int = UNAVAILABLE, *, is_refused: bool = False) -> None:
        super().__init__(CallStatus(code, reason), maybe_executed=False)
        self.is_refused = is_refused

    @classmethod
    def late(cls, target: str, timeout: float) -> ConnectFailed:
        return cls(f"failed to connect to {target}: no response within {timeout:.1f} s", DEADLINE_EXCEEDED)

    @classmethod
    def without_clock(cls, target: str) -> ConnectFailed:
        """Returns the refusal of a pipelined stream on which writes could not be given deadlines."""
        return cls(f"the response of {target} lacks the header {CLOCK_HEADER}: a proxy must pass it on")


def failure_of(end: End) -> CallFailed | None:
    """Returns the reason why a call has failed; None if it has not."""
    status = status_of(end)
    return None if status.code == OK else CallFailed(status, maybe_executed=not end.was_refused)


def stream_failure(end: End, was_accepted: bool) -> CallFailed | None:
    """Like `failure_of`, for a stream. `was_accepted` is whether the server had sent its response headers."""
    failure = failure_of(end)
    if failure is not None and not was_accepted and failure.status.code not in _PROXY_CODES:
        # The server has read no message, for instance because it does not know the caller.
        failure.maybe_executed = False
    return failure


class UnaryCall:
    """A unary call in flight. Its caller awaits `response`, and must then call `close`.

    `response` raises CallFailed for an error status, a lost connection, or after `timeout` seconds.
    """

    def __init__(self, protocol: Http2Protocol, head: bytes, request: bytes, timeout: float | None) -> None:
        loop = asyncio.get_running_loop()
        self.response: asyncio.Future[bytes] = loop.create_future()
        self._message: bytes | None = None
        self._protocol = protocol
        self._timer: asyncio.TimerHandle | None = None
        if timeout is not None:
            head += timeout_header(timeout)
            self._timer = loop.call_later(timeout, self._expire)
        self._stream = protocol.connection.open(head, self, request)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._stream.cancel()

    def headers_received(self, headers: dict[str, str]) -> None:
        if not is_grpc_response(headers):
            # The server at this port does not speak gRPC, so what follows is not a message.
            self.stream_ended(End(headers))

    def message_received(self, message: bytes) -> None:
        self._message = message

    def sending_ended(self) -> None:
        """Does nothing: `stream_ended` follows for a client."""

    def stream_ended(self, end: End) -> None:
        if self.response.done():
            return
        failure = failure_of(end)
        if failure is not None:
            self.response.set_exception(failure)
        elif self._message is None:
            self.response.set_exception(CallFailed(CallStatus(INTERNAL, "the response has no message")))
        else:
            self.response.set_result(self._message)

    def writable(self) -> None:
        """Does nothing: there is no other message to send."""

    def _expire(self) -> None:
        if not self.response.done():
            self.response.set_exception(
                CallFailed(CallStatus(DEADLINE_EXCEEDED, "no response before the deadline"))
            )
            self._protocol.probe()


class ClientCall:
    """A bidirectional stream, or a server stream if it is created with a `request`.

    The caller must `close` it together with its connection, or `cancel` it if the connection is shared.
    """

    def __init__(
        self,
        protocol: Http2Protocol,
        head: bytes,
        on_message: Callable[[bytes], None],
        on_writable: Callable[[], None],
        request: bytes | None = None,
    ) -> None:
        self._protocol = protocol
        self.message_received = on_message
        self.writable = on_writable
        self.accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the server has sent its response headers. Its clock, if any, is known soon after."""
        self.clock = ServerClock()
        self.has_clock = False
        self.patience = protocol.patience
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the server has ended the call; raises CallFailed unless its status is OK."""
        self.stream = protocol.connection.open(head, self, request)
        """The HTTP/2 stream of the call, for sending messages and for flow control."""

    def finished(self) -> asyncio.Future[None]:
        """Returns a future for the end of the call. Cancelling it does not affect the call."""
        return shield_quietly(self.ended)

    def cancel(self) -> None:
        """Ends the call if it is still open; nothing more is received."""
        self.message_received = _ignore
        self.writable = _ignore_writable
        self.stream.cancel()
        self._finish(CallFailed(CallStatus(UNAVAILABLE, "the stream was closed")))

    def is_backing_off(self) -> bool:
        """Whether TCP has repeatedly retransmitted data of the call's connection without success."""
        return self._protocol.is_backing_off()

    def probe(self, seconds: float) -> None:
        """Pings the server, and ends the call if nothing is received within `seconds`."""
        self._protocol.probe(seconds)

    def close(self) -> asyncio.Future[None]:
        """Ends the call and the connection; returns a future that is done when the socket is closed."""
        self.cancel()
        self._protocol.abort()
        return asyncio.shield(self._protocol.closed)

    def headers_received(self, headers: dict[str, str]) -> None:
        if not is_grpc_response(headers):
            # The server at this port does not speak gRPC, so what follows is not a message.
            self._finish(failure_of(End(headers)))
            self.cancel()
        if reading := reading_in(headers):
            self.has_clock = True
            self.clock.observe(reading)
        if not self.accepted.done():
            self.accepted.set_result(None)

    def sending_ended(self) -> None:
        """Does nothing: `stream_ended` follows for a client."""

    def stream_ended(self, end: End) -> None:
        self._finish(stream_failure(end, self.accepted.done()))

    def _finish(self, failure: CallFailed | None) -> None:
        if self.ended.done():
            return
        if failure is None:
            self.ended.set_result(None)
        else:
            self.ended.set_exception(failure)
            self.ended.exception()  # Marks it as retrieved: perhaps nobody awaits it.


def _ignore(_: bytes) -> None:
    """Ignores messages that arrive after the stream was closed."""


def _ignore_writable() -> None:
    """Replaces the `writable` callback of a cancelled call."""
