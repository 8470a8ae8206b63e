"""HTTP/2 connections on sockets of the event loop, with keepalive."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, cast

from cacheservice.certificates import names_in
from cacheservice.rpc.http2.connection import Accept, Connection, Write, WriteMany
from cacheservice.rpc.http2.frames import ProtocolError
from cacheservice.rpc.http2.memory_budget import MemoryBudget

_log = logging.getLogger(__name__)

KEEPALIVE_SECONDS = 10.0
"""Time without data from the peer after which it gets a PING."""
PING_TIMEOUT_SECONDS = 5.0
"""Time without an answer to the PING after which the connection is closed."""
PROBE_SECONDS = 2.0
"""The same, for a PING that is sent because an answer is late."""

CLIENT_SECONDS = 60.0
"""Age of a connection at which a server asks the client to open a new one for its next calls.

Behind a Kubernetes Service, this is how new servers get clients. Calls and streams in progress stay on the
old connection.
"""
SPREAD_SECONDS = 30
"""Range in which that age varies, so that clients that connected together do not all reconnect together."""

CLOSE_SECONDS = 1.0
"""Time for queued data to be sent before the socket is closed regardless."""
WRITE_BUFFER_BYTES = 1024 * 1024
"""Number of bytes that the socket may have buffered before the connection's streams are blocked."""

READ_BYTES = 250_000
"""Size from which received data has filled the event loop's buffer, so that the socket probably has more.

uvloop would read up to 32 times as much from one socket before it looks at the others.
"""
DECODED_BYTES: Final = 4_096
"""Size of new headers in received data from which they have taken about as long as a full buffer."""

MAX_HELD_BYTES: Final = 65_536
"""Maximum size of small data that waits for a single write."""
SMALL_BYTES: Final = 1_024
"""Larger data leaves at once, and what waits with it, so that the peer can already work on it."""

_PING = b"alive?  "


def _discard(_: object) -> None: ...


class CorkedWriter:
    """Passes data on to `write`, or in parts to `write_many`.

    Between `cork` and `uncork`, small data waits and leaves in a single write: a system call for each answer
    would take as long as everything else that a small call needs.
    """

    def __init__(self, write: Write, write_many: WriteMany) -> None:
        self._write = write
        self._write_many = write_many
        self._is_corked = False
        self._held: list[bytes] = []
        self._held_bytes = 0

    def write(self, data: bytes) -> None:
        if not self._is_corked:
            self._write(data)
            return
        self._held.append(data)
        self._held_bytes += len(data)
        if len(data) > SMALL_BYTES or self._held_bytes > MAX_HELD_BYTES:
            self._flush()

    def write_soon(self, data: bytes) -> None:
        """Lets small data wait for what else this turn of the event loop has to send."""
        if not self._is_corked:
            self.cork()
            asyncio.get_running_loop().call_soon(self.uncork)
        self.write(data)

    def write_many(self, parts: list[bytes | memoryview]) -> None:
        """Sends large data at once, after what was held."""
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
        buffers: MemoryBudget | None = None,
        *,
        on_open: Callable[[Http2Protocol], None] = lambda _: None,
        on_close: Callable[[Http2Protocol], None] = lambda _: None,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = loop.create_future()
        """Done when the peer is known to speak HTTP/2; ConnectionError if the connection ends before."""
        self.closed: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._max_message_bytes = max_message_bytes
        self._accept = accept
        self._buffers = buffers
        self._in_socket = 0
        """Number of bytes buffered by the socket when it last stopped accepting data; 0 afterwards."""
        self._on_open = on_open
        self._on_close = on_close
        self._why = "the connection was closed"
        self._is_closing = False
        self._heard = False
        self._is_asking = False
        self._is_doubtful = False
        """Whether an answer was late, and nothing has been received since."""
        self.stays_open = False
        """Whether a client's connection stays open while it has no streams."""
        self._ages_at = self._loop.time() + CLIENT_SECONDS
        self._timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        writer = self._writer = CorkedWriter(self._transport.write, self._transport.writelines)
        self.connection = Connection(
            writer.write, writer.write_many, self._max_message_bytes, self._accept, self._buffers
        )
        self.connection.write_soon = writer.write_soon
        self.connection.peer_names = names_in(self._transport.get_extra_info("peercert"))
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self.connection.begin()
        self._timer = self._loop.call_later(KEEPALIVE_SECONDS, self._look)
        peer = self._transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self._ages_at += peer[1] % SPREAD_SECONDS
        self._on_open(self)

    @property
    def peer_host(self) -> str:
        """Address of the peer; empty if it has none, as on a Unix socket."""
        peer = None if self._transport is None else self._transport.get_extra_info("peername")
        return str(peer[0]) if isinstance(peer, tuple) else ""

    @property
    def accepts_calls(self) -> bool:
        """Whether a client should use this connection for its next call."""
        return self.connection.accepts_streams and (self._heard or not self._is_doubtful)

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        self._heard = True
        refusals, decoded = self.connection.refusals.writes, self.connection.headers.decoded
        try:
            self._receive(data)
        except ProtocolError as error:
            self._give_up(f"the other side breaks the protocol: {error.why}")
        except Exception:
            _log.exception("bug in the handler of a stream; closing the connection")
            self._give_up("internal error; the log has the details")
        if self.connection.is_ready and not self.ready.done():
            self.ready.set_result(None)
        was_much = len(data) >= READ_BYTES or self.connection.headers.decoded - decoded >= DECODED_BYTES
        if was_much and self._accept is not None:
            self._let_others_read()
        elif self.connection.refusals.writes != refusals:
            self._read_later()

    def _receive(self, data: bytes) -> None:
        self._writer.cork()
        try:
            self.connection.receive(data)
        finally:
            self._writer.uncork()

    def _let_others_read(self) -> None:
        """Reads on in a later turn of the event loop, after other connections with as much to read."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()
            self.connection.share.buffers.turns.wait(self._transport.resume_reading)

    def _read_later(self) -> None:
        """The same after a pause, in which so many calls gather that they need a turn of their own."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()
            turns = self.connection.share.buffers.turns
            self._loop.call_later(self.connection.refusals.pause, turns.wait, self._transport.resume_reading)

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
        share = self.connection.share
        share.taken(self._in_socket)
        share.queue(size)
        self._in_socket = size

    def connection_lost(self, error: Exception | None) -> None:
        self._writer.discard()
        if error is not None:
            self._why = str(error) or type(error).__name__
        if self._timer is not None:
            self._timer.cancel()
        if not self.ready.done():
            self.ready.set_exception(ConnectionError(self._why))
            self.ready.exception()
        self.connection.lost(self._why)
        self._count_in_socket(0)
        self._on_close(self)
        if not self.closed.done():
            self.closed.set_result(None)

    def close(self, why: str = "the connection was closed") -> None:
        """Closes the socket once queued data was sent, or after CLOSE_SECONDS.

        A server lets the client close it: data that a client is still sending would otherwise reset the
        connection, and the client would lose what it has not read yet.
        """
        self._why = why
        if self._transport is not None and self._timer is not None and not self._is_closing:
            self._is_closing = True
            self._writer.uncork()
            if self._accept is None or not self._end_sending():
                self._transport.close()
            self._timer.cancel()
            self._timer = self._loop.call_later(CLOSE_SECONDS, self.abort)

    def go_away(self) -> asyncio.Future[None]:
        """Asks a client to open no more streams; see Connection.go_away. Returns a future that is done when
        no more are accepted."""
        left = self._loop.create_future()

        def done() -> None:
            if not left.done():
                left.set_result(None)

        self.closed.add_done_callback(lambda _: done())
        self.connection.on_last = done
        self.connection.go_away()
        if self.connection.is_going_away:
            done()
        return left

    def turn_away(self, why: str) -> None:
        """Closes the connection of a client for which there is no place, and says so."""
        self.connection.turn_away(why)
        self.close(why)

    def _end_sending(self) -> bool:
        """Half-closes the socket after queued data was sent. Returns False if that is not possible."""
        if self._transport is None or self._transport.is_closing() or not self._transport.can_write_eof():
            return False
        try:
            self._transport.write_eof()
        except OSError:
            return False  # The peer has closed the connection.
        # Streams may still end, or want to send what is too late now.
        self._writer.discard()
        return True

    def end(self, why: str) -> None:
        """Ends all streams, and closes the socket at once."""
        self._why = why
        self.connection.lost(why)
        self.abort()

    def abort(self) -> None:
        """Closes the socket at once."""
        if self._transport is not None:
            self._writer.uncork()
            self._transport.abort()

    def _give_up(self, why: str) -> None:
        _log.debug("closing a connection: %s", why)
        self.connection.lost(why)
        self.close(why)

    def probe(self, seconds: float = PROBE_SECONDS) -> None:
        """Checks the connection now, because an answer is late: a firewall may have dropped it silently.

        Ends it unless the peer is heard within `seconds`.
        """
        if self._timer is not None and not (self._is_doubtful or self._is_closing):
            self._timer.cancel()
            self._is_asking = self._is_doubtful = True
            self._heard = False
            self.connection.ping(_PING)
            self._timer = self._loop.call_later(seconds, self._look)

    def _look(self) -> None:
        """Sends a PING if the peer was silent, and closes the connection if it did not answer the last one.

        Also closes a connection without streams, unless it is a server's: its client may be about to make a
        call.
        """
        if why := self.connection.tick():
            self.end(why)
            return
        is_of_a_client = self._accept is not None and self.connection.is_ready
        if self.connection.is_going_away:
            # The client has had time to close the connection itself, as it does after it has read GOAWAY.
            is_of_a_client = False
        elif is_of_a_client and self._loop.time() >= self._ages_at:
            self.connection.go_away()
        elif self.stays_open:
            is_of_a_client = True
        if not self.connection.streams and not is_of_a_client:
            # Nobody may open a stream before the socket is closed.
            self.connection.lost("no stream is open")
            self.close("no stream is open")
            return
        if self._is_asking and not self._heard:
            self.end("the other side does not answer any longer")
            return
        self._is_doubtful = False
        self._is_asking = not self._heard
        if self._is_asking:
            self.connection.ping(_PING)
        self._heard = False
        seconds = PING_TIMEOUT_SECONDS if self._is_asking else KEEPALIVE_SECONDS
        self._timer = self._loop.call_later(seconds, self._look)
