"""HTTP/2 connections on sockets of the event loop, with keepalive."""

import asyncio
import logging
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

from cacheservice.rpc.http2.connection import Accept, Connection, Write, WriteMany
from cacheservice.rpc.http2.frames import ProtocolError, is_one_call, is_one_frame
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.sockets import descriptor_of, write_now
from cacheservice.rpc.tls import TlsTransport, drop_if_abandoned, write_in_pieces
from cacheservice.util.certificates import names_in
from cacheservice.util.sockets import limit_receive_buffer
from cacheservice.util.ticker import TimerSlack

_log = logging.getLogger(__name__)

KEEPALIVE_SECONDS = 10.0
"""Time without data from the peer after which it gets a PING."""
PING_TIMEOUT_SECONDS = 5.0
"""Time to wait for data after a keepalive PING before the connection is closed."""
IDLE_PING_TIMEOUT_SECONDS = 600.0
"""The same for a client without calls. It may be frozen between them, and would lose its next one."""
PROBE_SECONDS = 2.0
"""Time to wait for data after a PING that was sent because a response is late."""
SLOW_OPENING_SECONDS = 0.25
"""Handshakes that take longer show a busy peer. A new connection to it would be no faster than the old."""

MAX_AGE_SECONDS = 60.0
"""Age of a connection at which a server asks the client to open a new one for its next calls.

Behind a Kubernetes Service, this is how new servers get clients. Calls and streams in progress stay on the
old connection.
"""
AGE_JITTER_SECONDS = 30
"""Range of the jitter on MAX_AGE_SECONDS, so that clients do not all reconnect together."""

_CHECKS: Final = TimerSlack()
"""A node has eight connections with each other one, and should not wake for the keepalive of each."""

_HEALTH_WATCH = "/grpc.health.v1.Health/Watch"
"""The call that gRPC itself keeps open on each connection if the service config has health checks."""

CLOSE_SECONDS = 1.0
"""Time for queued data to be sent before the socket is closed regardless."""
WRITE_BUFFER_BYTES = 1024 * 1024
"""Number of bytes that the socket may have buffered before the connection's streams are blocked."""

READ_BYTES: Final = 250_000
"""Size from which received data has filled the event loop's buffer, so that the socket probably has more.

uvloop would read up to 32 times as much from one socket before it looks at the others.
"""
HEADER_WORK: Final = 4_096
"""The `HeaderReader.work` of one read after which other connections get a turn."""

MAX_HELD_BYTES: Final = 65_536
"""Maximum bytes that a CorkedWriter collects before it flushes."""
SMALL_BYTES: Final = 1_024
"""Larger writes flush a CorkedWriter immediately, so that the peer can start to process them."""

PING = b"alive?  "
NO_LINGER: Final = struct.pack("ii", 1, 0)
_TCP_INFO: Final[int] = getattr(socket, "TCP_INFO", 0) if sys.platform.startswith("linux") else 0


def _discard(_: object) -> None: ...


class CorkedWriter:
    """Combines the small writes between `cork` and `uncork` into one, like TCP_CORK.

    A system call for each response would double the cost of a small call.
    """

    def __init__(self, write: Write, write_many: WriteMany) -> None:
        self._write = write
        self._write_many = write_many
        self._is_corked = False
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._descriptor = -1
        self._direct: object = None

    def write_directly(self, transport: object) -> None:
        """Lets `write_now` use the transport's socket. Call it with None before that is closed."""
        self._direct = transport
        self._descriptor = -1 if transport is None else descriptor_of(transport)

    def write_now(self, data: bytes) -> None:
        """Writes data that nothing will join, without waiting for the end of the loop's iteration."""
        transport = self._direct
        if self._is_corked or transport is None:
            self.write(data)
        elif isinstance(transport, TlsTransport):
            transport.write(data, True)
        else:
            write_now(transport, self._descriptor, data)

    def write(self, data: bytes) -> None:
        if not self._is_corked:
            self._write(data)
            return
        self._held.append(data)
        self._held_bytes += len(data)
        if len(data) > SMALL_BYTES or self._held_bytes > MAX_HELD_BYTES:
            self._flush()

    def write_soon(self, data: bytes) -> None:
        """Writes data, combined with the other small writes of this turn of the event loop."""
        if not self._is_corked:
            self.cork()
            asyncio.get_running_loop().call_soon(self.uncork)
        self.write(data)

    def write_many(self, parts: list[bytes | memoryview]) -> None:
        """Flushes the collected data, then writes the parts immediately."""
        self._flush()
        self._write_many(parts)

    def cork(self) -> None:
        self._is_corked = True

    def uncork(self) -> None:
        self._is_corked = False
        self._flush()

    def discard(self) -> None:
        """Drops all data from now on, because the socket takes no more."""
        self._write = self._write_many = _discard
        self._direct = None

    def _flush(self) -> None:
        if held := self._held:
            self._held = []
            self._held_bytes = 0
            self._write(held[0] if len(held) == 1 else b"".join(held))


class Http2Protocol(asyncio.Protocol):
    """Passes a socket's data to a Connection, and closes the socket when it is no longer needed."""

    def __init__(
        self,
        max_message_bytes: int,
        accept: Accept | None = None,
        shared_budget: MemoryBudget | None = None,
        *,
        on_open: Callable[[Http2Protocol], None] = lambda _: None,
        on_close: Callable[[Http2Protocol], None] = lambda _: None,
        is_full: Callable[[], bool] = lambda: False,
        before_input: Callable[[], None] | None = None,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = loop.create_future()
        """Done when the peer is known to speak HTTP/2; ConnectionError if the connection ends before."""
        self.closed: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._max_message_bytes = max_message_bytes
        self._accept = accept
        self._shared_budget = shared_budget
        self._in_socket = 0
        """Number of bytes buffered by the socket when it last stopped accepting data; 0 afterwards."""
        self._on_open = on_open
        self._on_close = on_close
        self._is_full = is_full
        """Whether the server has reached its limit of connections."""
        self._before_input = before_input
        """May call `end_if_abandoned`."""
        self._reason = "the connection was closed"
        self._is_closing = False
        self._is_aborted = False
        self._has_received = False
        self._awaits_ping_ack = False
        self._pinged_at = 0.0
        self._is_suspect = False
        """Whether a response was late, and nothing has been received since."""
        self.has_received_eof = False
        """Whether the peer has closed the connection with a FIN, so that all its data has arrived."""
        self.stays_open = False
        """Whether a client's connection stays open while it has no streams."""
        self.patience = 0.0
        """Seconds for which the peer may be silent before a new connection is worth its handshakes."""
        self._created_at = loop.time()
        self._expires_at = self._loop.time() + MAX_AGE_SECONDS
        self._timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._socket: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        is_tls = self._transport.get_extra_info("sslcontext") is not None
        write_many: WriteMany = self._write_over_tls if is_tls else self._transport.writelines
        writer = self._writer = CorkedWriter(self._transport.write, write_many)
        self.connection = Connection(
            writer.write, writer.write_many, self._max_message_bytes, self._accept, self._shared_budget
        )
        self.connection.write_soon, self.connection.write_now = writer.write_soon, writer.write_now
        self.connection.peer_names = names_in(self._transport.get_extra_info("peercert"))
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self.connection.begin()
        self._timer = self._loop.call_later(KEEPALIVE_SECONDS, self._keepalive)
        peer = self._transport.get_extra_info("peername")
        self.connection.peer_address = str(peer)
        if isinstance(peer, tuple):
            self._expires_at += peer[1] % AGE_JITTER_SECONDS
        self._socket = self._transport.get_extra_info("socket")
        writer.write_directly(transport)
        if self._accept is None and self._socket is not None:
            # Otherwise the kernel would go on sending the requests of a closed connection, for minutes.
            with suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
        self._on_open(self)

    def _write_over_tls(self, parts: list[bytes | memoryview]) -> None:
        transport = cast("asyncio.Transport", self._transport)
        write_in_pieces(transport, parts)
        if self._in_socket:  # An early piece may have paused the connection.
            self._count_in_socket(transport.get_write_buffer_size())

    def use_tcp_keepalive(self) -> None:
        """Replaces this side's PINGs by TCP keepalive, which the kernel answers even for a hung peer."""
        if self._timer is not None:
            self._timer.cancel()
        options = {
            "TCP_KEEPIDLE": KEEPALIVE_SECONDS,
            "TCP_KEEPINTVL": PING_TIMEOUT_SECONDS,
            "TCP_KEEPCNT": 2.0,
        }
        with suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in options.items():
                if hasattr(socket, name):
                    self._socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), int(value))

    def is_backing_off(self) -> bool:
        """Whether TCP's retransmission timer has expired twice in a row. Always False except on Linux.

        This shows an outage of the network: the kernel of a slow or stalled peer still acknowledges data.
        """
        if not _TCP_INFO or self._socket is None or self.closed.done():
            return False
        try:
            retransmits: int = self._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, 3)[2]
        except OSError:
            return False
        return retransmits >= 2

    @property
    def accepts_calls(self) -> bool:
        """Whether a client should use this connection for its next call."""
        is_trusted = self._has_received or not self._is_suspect or self.patience > 0
        return self.connection.accepts_streams and is_trusted

    def data_received(self, data: bytes) -> None:
        if self._before_input is not None:
            self._before_input()
        if self._is_closing:
            return
        self._has_received, was_ready = True, self.connection.is_ready
        refusals, work = self.connection.refusals.writes, self.connection.headers.work
        try:
            self._receive(data)
        except ProtocolError as error:
            self._fail(f"the peer breaks the protocol: {error.reason}")
        except Exception:
            _log.exception("bug in the handler of a stream; closing the connection")
            self._fail("internal error; the log has the details")
        if self.connection.is_ready and not was_ready and not self.ready.done():
            self.ready.set_result(None)
            if (took := self._loop.time() - self._created_at) > SLOW_OPENING_SECONDS:
                self.patience = min(4 * took, PING_TIMEOUT_SECONDS)
        was_expensive = len(data) >= READ_BYTES or self.connection.headers.work - work >= HEADER_WORK
        if was_expensive and self._accept is not None:
            self._yield_reading()
        elif self.connection.refusals.writes != refusals:
            self._read_later()

    def _receive(self, data: bytes) -> None:
        if len(data) <= SMALL_BYTES and (
            is_one_frame(data) or (self.connection.is_idle and is_one_call(data))
        ):
            self.connection.receive(data)
            return
        self._writer.cork()
        try:
            self.connection.receive(data)
        finally:
            self._writer.uncork()

    def _yield_reading(self) -> None:
        """Pauses reading until the other busy connections have had their turn."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()
            self.connection.budget.shared_budget.step_queue.wait(self._transport.resume_reading)

    def _read_later(self) -> None:
        """Pauses reading briefly while calls are being shed, so that many are refused in one write."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()
            step_queue = self.connection.budget.shared_budget.step_queue
            self._loop.call_later(
                self.connection.refusals.pause, step_queue.wait, self._transport.resume_reading
            )

    def eof_received(self) -> None:
        """Does nothing: the transport closes itself."""

    def pause_writing(self) -> None:
        if self._transport is not None:
            self._count_in_socket(self._transport.get_write_buffer_size())
        self.connection.paused(True)

    def resume_writing(self) -> None:
        self._count_in_socket(0)
        self.connection.paused(False)

    def _count_in_socket(self, size: int) -> None:
        budget = self.connection.budget
        budget.dequeue(self._in_socket)
        budget.queue(size)
        self._in_socket = size

    def connection_lost(self, error: Exception | None) -> None:
        self._writer.discard()
        self.has_received_eof = error is None and not (self._is_closing or self._is_aborted)
        if error is not None:
            self._reason = str(error) or type(error).__name__
        if self._timer is not None:
            self._timer.cancel()
        if not self.ready.done():
            self.ready.set_exception(ConnectionError(self._reason))
            self.ready.exception()
        self.connection.lost(self._reason)
        self._count_in_socket(0)
        self._on_close(self)
        # This object waits for a full garbage collection, which is rare. The buffers of TLS should not.
        self._transport = None
        if not self.closed.done():
            self.closed.set_result(None)

    def close(self, reason: str = "the connection was closed") -> None:
        """Closes the socket once queued data was sent, or after CLOSE_SECONDS.

        A server lets the client close it: data that a client is still sending would otherwise reset the
        connection, and the client would lose what it has not read yet.
        """
        self._reason = reason
        if self._transport is not None and self._timer is not None and not self._is_closing:
            self._is_closing = True
            self._writer.uncork()
            if self._accept is None or not self._end_sending():
                self._transport.close()
            self._timer.cancel()
            self._timer = self._loop.call_later(CLOSE_SECONDS, self.abort)

    def go_away(self) -> asyncio.Future[None]:
        """Starts a graceful shutdown. Returns a future that is done when no new streams are accepted."""
        left = self._loop.create_future()

        def done() -> None:
            if not left.done():
                left.set_result(None)

        self.closed.add_done_callback(lambda _: done())
        self.connection.on_goaway_complete = done
        self.connection.go_away()
        if self.connection.is_going_away:
            done()
        return left

    def reject(self, reason: str) -> None:
        """Sends GOAWAY with the reason and closes the socket, because the server has too many connections."""
        self.connection.reject(reason)
        self.close(reason)

    def _end_sending(self) -> bool:
        """Half-closes the socket after queued data was sent. Returns False if that is not possible."""
        if self._transport is None or self._transport.is_closing() or not self._transport.can_write_eof():
            return False
        try:
            self._transport.write_eof()
        except OSError:
            return False  # The peer has closed the connection.
        # Streams may still try to write, which fails after a half-close.
        self._writer.discard()
        return True

    def end(self, reason: str) -> None:
        """Ends all streams, and closes the socket at once."""
        self._reason = reason
        self.connection.lost(reason)
        self.abort()

    def limit_receive_buffer(self) -> None:
        if self._socket is not None:
            limit_receive_buffer(self._socket)

    def end_if_abandoned(self) -> None:
        """Ends the connection without using any more of its input, if the peer has closed it."""
        if self._transport is not None:
            drop_if_abandoned(self._transport, self._end_abandoned)

    def _end_abandoned(self) -> None:
        self._is_closing = True
        self.end("the peer has closed the connection")

    def abort(self) -> None:
        """Closes the socket at once."""
        if self._transport is not None:
            self._writer.uncork()
            self._writer.write_directly(None)
            self._is_aborted = True
            self._transport.abort()

    def _fail(self, reason: str) -> None:
        _log.debug("closing a connection: %s", reason)
        self.connection.lost(reason)
        self.close(reason)

    def probe(self, seconds: float = PROBE_SECONDS) -> None:
        """Pings the peer, and ends the connection unless data arrives within `seconds`, or its `patience`.

        Callers use it when a response is late: a firewall may have dropped the connection silently.
        """
        if self._timer is not None and not (self._is_suspect or self._is_closing):
            self._timer.cancel()
            self._awaits_ping_ack = self._is_suspect = True
            self._has_received = False
            self.connection.ping(PING)
            self._timer = self._loop.call_later(max(seconds, self.patience), self._keepalive)

    def _keepalive(self) -> None:
        """Periodic check: pings a silent peer, and closes the connection if the last PING got no reply.

        Also sends GOAWAY on a server's old connection, and closes an idle connection that is no longer
        needed.
        """
        if reason := self.connection.tick():
            self.end(reason)
            return
        may_stay_idle = self._accept is not None and self.connection.is_ready
        if may_stay_idle and self._may_be_frozen():
            self._ping_if_silent()  # GOAWAY waits too, because it would end in closing the connection.
            return
        if self.connection.is_going_away:
            # The client has had time to close the connection itself, as it does after it has read GOAWAY.
            may_stay_idle = False
        elif may_stay_idle and self._loop.time() >= self._expires_at:
            self.connection.go_away()
        elif self.stays_open:
            may_stay_idle = True
        if not self.connection.streams and not may_stay_idle:
            # Nobody may open a stream before the socket is closed.
            self.connection.lost("no stream is open")
            self.close("no stream is open")
            return
        if self._awaits_ping_ack and not self._has_received:
            self.end("the peer did not respond to a PING")
            return
        self._ping_if_silent()

    def _may_be_frozen(self) -> bool:
        """Whether a client is silent between calls, and its connection can wait for it."""
        if self._has_received or self.connection.is_going_away or self._is_full():
            return False
        if self._awaits_ping_ack and self._loop.time() - self._pinged_at >= IDLE_PING_TIMEOUT_SECONDS:
            return False
        return self.is_idle()

    def is_idle(self) -> bool:
        """Whether the connection has no calls, but for those that watch the server's health."""
        return all(stream.headers.get(":path") == _HEALTH_WATCH for stream in self.connection.streams)

    def _ping_if_silent(self) -> None:
        """Sends a PING unless data has arrived or one is unanswered, and schedules the next check."""
        if not (self._has_received or self._awaits_ping_ack):
            self._pinged_at = self._loop.time()
            self.connection.ping(PING)
        self._is_suspect = False
        self._awaits_ping_ack = not self._has_received
        self._has_received = False
        seconds = PING_TIMEOUT_SECONDS
        if not self._awaits_ping_ack:
            seconds = _CHECKS.delay(self._loop.time(), KEEPALIVE_SECONDS)
        self._timer = self._loop.call_later(seconds, self._keepalive)
