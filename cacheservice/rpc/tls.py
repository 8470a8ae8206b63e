"""TLS on the event loop's connections.

The event loop's own TLS performs each step of a handshake as soon as its data arrives. When a thousand
clients reconnect, that stops a node for seconds. Here, the acceptor decides when each step runs.
A message also costs less here, and an idle connection has no buffers.

Nodes that ask for certificates resume no TLS 1.3 sessions. A TLS 1.2 session lasts for two hours, and is
refused once the caller's certificate has expired.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from cacheservice.rpc.sockets import descriptor_of, write_now
from cacheservice.util.sockets import has_hung_up, has_input

SHUTDOWN_SECONDS: Final = 1.0
"""Time for a peer to close its side after ours, before the socket is closed regardless."""
RECORD_BYTES: Final = 16_384
"""Maximum plaintext of one TLS record."""
PIECE_BYTES: Final = 65_536
"""Maximum bytes to pass through OpenSSL at once. Its buffers keep their largest size until they are freed."""

_BUFFERS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[ssl.MemoryBIO, ssl.MemoryBIO]]] = (
    WeakKeyDictionary()
)
"""The buffers for incoming and outgoing records, which all connections of an event loop share.

A connection must leave both empty before it returns, raises, or calls its protocol or transport. OpenSSL
keeps an incomplete record elsewhere, and frees that memory by itself.
"""


def write_in_pieces(transport: Any, parts: list[bytes | memoryview]) -> None:
    """Writes to a TLS transport, at most PIECE_BYTES at a time."""
    piece: list[bytes | memoryview] = []
    room = PIECE_BYTES
    for part in parts:
        rest = memoryview(part)
        while len(rest) > room:
            piece.append(rest[:room])
            transport.write(b"".join(piece))
            if transport.is_closing():
                return
            piece = []
            rest = rest[room:]
            room = PIECE_BYTES
        piece.append(rest)
        room -= len(rest)
    transport.write(b"".join(piece))


def drop_if_abandoned(transport: Any, drop: Callable[[], None]) -> None:
    """Calls `drop` if the peer has closed the connection, even behind input that has not been read.

    The transport may be of either kind. `drop` must abort it.
    """
    if transport.is_closing():
        return
    if has_hung_up(transport.get_extra_info("socket")):
        drop()
    elif isinstance(transport, TlsTransport):
        transport.drop_at_close_notify(drop)


def _after_loss(_: Any) -> Any:
    raise ssl.SSLError("the connection was lost")


class TlsTransport:
    """One side of a TLS connection: a protocol to the TCP transport, and a transport to ours.

    A server calls `shake_hands` until `is_established`, then `serve`, and gives the object to the event loop.
    A client, which names the server that it expects, calls `connect`.
    """

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        self.is_established = False
        buffers = _BUFFERS.setdefault(asyncio.get_running_loop(), (ssl.MemoryBIO(), ssl.MemoryBIO()))
        self._incoming, self._outgoing = buffers
        self._tls: Any = context.wrap_bio(self._incoming, self._outgoing, server_name is None, server_name)
        # SSLObject's own methods only pass their arguments on, but are interpreted.
        native: Any = getattr(self._tls, "_sslobj", self._tls)
        self._read: Callable[[int], bytes] = native.read
        self._encrypt: Callable[[Any], int] = native.write
        self._feed: Callable[[bytes], int] = self._incoming.write
        self._take_records: Callable[[], bytes] = self._outgoing.read
        self._descriptor = -1
        self._has_partial_record = True
        """Whether OpenSSL may hold the beginning of a record."""
        self._protocol: Any = None
        self._tcp: Any = None
        self._is_closing = False
        self._has_input_ended = False
        self._has_close_notify = False
        self._drop: Callable[[], None] | None = None
        """Set by `drop_at_close_notify`, until the socket has been read empty."""
        self._error: Exception | None = None
        self._timer: asyncio.TimerHandle | None = None

    def shake_hands(self, readable: socket.socket) -> bytes:
        """Performs one step of the handshake, and returns the bytes to send. Raises OSError.

        What follows the handshake stays in the socket.
        """
        received = readable.recv(RECORD_BYTES, socket.MSG_PEEK)
        if not received:
            raise ConnectionAbortedError("it has hung up")
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
            self.is_established = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            with suppress(OSError):
                readable.recv(RECORD_BYTES)  # Otherwise the close would reset the connection.
                readable.send(self._outgoing.read())  # The alert tells the caller why.
            raise
        finally:
            unread, reply = self._empty_buffers()
        readable.recv(len(received) - len(unread))
        return reply

    def _empty_buffers(self) -> tuple[bytes, bytes]:
        """Removes and returns the input that OpenSSL has not read, and its output."""
        return self._incoming.read(), self._outgoing.read()

    def serve(self, protocol: asyncio.BaseProtocol) -> Any:
        """Sets the protocol that gets the plaintext. Returns the protocol for the TCP transport."""
        self._protocol = protocol
        return self

    def connect(self, tcp: Any, protocol: asyncio.BaseProtocol) -> None:
        """Takes over a TCP transport, and begins a client's handshake.

        The protocol gets `connection_made` when that has succeeded, and otherwise only `connection_lost`.
        """
        self._tcp = tcp
        tcp.set_protocol(self.serve(protocol))
        self._continue_connecting(b"")

    def _continue_connecting(self, data: bytes) -> None:
        self._feed(data)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError as error:
            self._fail(error)
        except BaseException:
            self._empty_buffers()
            raise
        else:
            self.is_established = True
            unread = self._incoming.read()
            self._flush()
            self.connection_made(self._tcp)
            self.data_received(unread)

    # What the TCP transport calls.

    def connection_made(self, tcp: asyncio.BaseTransport) -> None:
        self._tcp = tcp
        self._descriptor = descriptor_of(tcp)
        self._protocol.connection_made(self)

    def data_received(self, data: bytes) -> None:
        if self._is_closing or self._has_input_ended:
            return
        if not self.is_established:
            self._continue_connecting(data)
            return
        parts: list[bytes] = []
        is_open = True
        try:
            for start in range(0, len(data), PIECE_BYTES):
                self._feed(data if len(data) <= PIECE_BYTES else data[start : start + PIECE_BYTES])
                is_open = is_open and self._decrypt(parts)
        except ssl.SSLError as error:
            self._fail(error)
            return
        except BaseException:  # Such as KeyboardInterrupt, which the other connections may outlive.
            self._empty_buffers()
            raise
        if self._has_partial_record or not is_open or self._outgoing.pending:
            self._flush()
        self._has_close_notify = not is_open
        if self._drop is not None:
            self.drop_at_close_notify(self._drop)
            if self._is_closing:
                return
        if parts:
            self._protocol.data_received(parts[0] if len(parts) == 1 else b"".join(parts))
        if not is_open:
            self.eof_received()

    def drop_at_close_notify(self, drop: Callable[[], None]) -> None:
        """Calls `drop` if close_notify has arrived: now, or instead of passing on the read that has it.

        A peer may wait for our close_notify before it closes its socket, as asyncio does for 30 s.
        """
        self._drop = None
        if self._has_close_notify:
            drop()
        elif has_input(self._tcp.get_extra_info("socket")):
            self._drop = drop

    def _decrypt(self, parts: list[bytes]) -> bool:
        """Appends the plaintext of each complete record. Returns False at the peer's close_notify."""
        try:
            while (pending := self._incoming.pending) > 0:
                # Python allocates the whole size first, and plaintext is shorter than its record.
                part = self._read(
                    RECORD_BYTES if self._has_partial_record or pending > RECORD_BYTES else pending
                )
                self._has_partial_record = False
                if not part:
                    return False
                parts.append(part)
        except ssl.SSLWantReadError:
            self._has_partial_record = True
        return True

    def eof_received(self) -> bool:
        """Handles close_notify or a FIN. Our protocol may keep the connection open, to finish writing."""
        is_first, self._has_input_ended = not self._has_input_ended, True
        if self._is_closing or not self.is_established:
            self._tcp.close()
        elif is_first and not self._protocol.eof_received():
            self.close()
        return True

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._is_closing = True
        if self._timer is not None:
            self._timer.cancel()
        protocol, self._protocol = self._protocol, None
        # A protocol in a cycle keeps this object until a full garbage collection. OpenSSL's state goes now.
        self._tls = None
        self._drop = None
        self._read, self._encrypt = _after_loss, _after_loss
        protocol.connection_lost(error or self._error)

    # What our protocol calls.

    def write(self, data: bytes | bytearray | memoryview, is_urgent: bool = False) -> None:
        """Encrypts and sends the data; if it `is_urgent`, as `write_now` does."""
        if len(data) > PIECE_BYTES:
            write_in_pieces(self, [memoryview(data)])
            return
        if not data or self.is_closing():
            return
        try:
            self._encrypt(data)
            records = self._take_records()
        except ssl.SSLError as error:
            self._fail(error)
        except BaseException:
            self._empty_buffers()
            raise
        else:
            write_now(self._tcp, self._descriptor if is_urgent else -1, records)

    def _flush(self) -> None:
        """Sends what OpenSSL has produced by itself, such as an alert, and drops what it has not read."""
        _, records = self._empty_buffers()
        if records and not self._tcp.is_closing():
            self._tcp.write(records)

    def close(self) -> None:
        """Sends close_notify, and discards input until the peer closes too.

        Closing a socket with unread input would reset it, and the peer would lose what it has not read.
        """
        if self.is_closing():
            return
        self._is_closing = True
        try:
            with suppress(ssl.SSLError):
                self._tls.unwrap()
        finally:
            self._flush()
        if self._has_input_ended:
            self._tcp.close()
        else:
            self._tcp.resume_reading()
        self._timer = asyncio.get_running_loop().call_later(SHUTDOWN_SECONDS, self.abort)

    def abort(self) -> None:
        self._is_closing = True
        self._tcp.abort()

    def _fail(self, error: ssl.SSLError) -> None:
        self._error = error.with_traceback(None)
        self._flush()
        self.abort()

    def is_closing(self) -> bool:
        return self._is_closing or bool(self._tcp.is_closing())

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        if not self.is_closing():
            self._tcp.pause_reading()

    def resume_reading(self) -> None:
        if not self.is_closing():
            self._tcp.resume_reading()

    def set_write_buffer_limits(self, high: int) -> None:
        self._tcp.set_write_buffer_limits(high=high)

    def get_write_buffer_size(self) -> int:
        return int(self._tcp.get_write_buffer_size())

    def get_extra_info(self, name: str) -> Any:
        if self._tls is None:
            return self._tcp.get_extra_info(name)
        if name == "peercert":
            return self._tls.getpeercert()
        return self._tls.context if name == "sslcontext" else self._tcp.get_extra_info(name)
