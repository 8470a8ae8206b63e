"""gRPC calls on non-blocking sockets, for threads that wait in poll(2) instead of an event loop.

A signal handler may raise any exception at any point. This module lets it through, and the connection must
then be closed.
"""

import errno
import os
import select
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Any, Final

from cacheservice.rpc.deadlines import reading_in
from cacheservice.rpc.http2.calls import CallFailed, failure_of, stream_failure
from cacheservice.rpc.http2.channel import Connector, describe_error
from cacheservice.rpc.http2.connection import Connection
from cacheservice.rpc.http2.frames import ProtocolError
from cacheservice.rpc.http2.headers import is_grpc_response
from cacheservice.rpc.http2.protocol import NO_LINGER, PING
from cacheservice.rpc.http2.receiver import End
from cacheservice.rpc.tls import RECORD_BYTES
from cacheservice.util.address import endpoint
from cacheservice.util.greenlets import new_poll
from cacheservice.util.interruptions import raise_if_interrupted
from cacheservice.util.threads import try_start_thread

READ_BYTES: Final = 64 * 1024
"""Size of each socket read. Python allocates it every time, from 128 KiB on with extra system calls."""

_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Poller:
    """Waits for several sockets. Under gevent, other greenlets run in the meantime."""

    def __init__(self) -> None:
        self._poll: Any = new_poll()
        self._callbacks: dict[int, Callable[[], None]] = {}

    def watch(self, descriptor: int, events: int, callback: Callable[[], None]) -> None:
        self._callbacks[descriptor] = callback
        self._poll.register(descriptor, events)

    def unwatch(self, descriptor: int) -> None:
        if self._callbacks.pop(descriptor, None) is not None:
            with suppress(KeyError):
                self._poll.unregister(descriptor)

    def wait(self, seconds: float) -> list[Callable[[], None]]:
        """Returns the callbacks of the sockets that are ready within `seconds`. It changes no state."""
        events: list[tuple[int, int]] = self._poll.poll(ceil(seconds * 1_000) if seconds > 0 else 0)
        return [self._callbacks[descriptor] for descriptor, _ in events if descriptor in self._callbacks]

    def wait_for_only(self, descriptor: int, milliseconds: int) -> bool:
        """Waits like `wait`, and returns whether this socket and no other is ready."""
        events: list[tuple[int, int]] = self._poll.poll(milliseconds)
        return len(events) == 1 and events[0][0] == descriptor


class PolledConnection:
    """A client's HTTP/2 connection to `target`. No method blocks. Not thread-safe.

    The first `advance` starts to connect. Whenever it can continue, `poller` returns `on_ready`, which must
    call `advance` again.
    """

    def __init__(
        self, connector: Connector, target: str, poller: Poller, on_ready: Callable[[], None]
    ) -> None:
        self.http2 = Connection(self._write, self._write_many, connector.max_message_bytes)
        self.steps = 0
        """Number of times that the connection has advanced."""
        self.has_reached = False
        """Whether the TCP connection was established, so that the server has work with this one."""
        self._connector = connector
        self._address = endpoint(target)
        self._poller = poller
        self._on_ready = on_ready
        self._socket: Any = None
        self._is_secure = False
        self._descriptor = -1
        self._step: Callable[[], None] = self._resolve
        self._resolver: threading.Thread | None = None
        self._candidates: list[tuple[int, Any]] = []
        """The families and socket addresses that have not been tried."""
        self._error: Exception | None = None
        """Why the last attempt to resolve or connect has failed."""
        self._unsent: deque[bytes | memoryview] = deque()

    def advance(self) -> None:
        """Continues to connect, send and receive. Raises ConnectionError; the caller must then `close`."""
        self.steps += 1
        try:
            self._step()
        except _WOULD_BLOCK:
            return
        except OSError as error:
            raise_if_interrupted(error)
            if error.errno is None:
                raise
            raise ConnectionError(describe_error(error)) from error
        except ProtocolError as broken:
            raise ConnectionError(f"the peer breaks the protocol: {broken.reason}") from broken

    def is_only_one_ready(self, milliseconds: int) -> bool:
        """Waits for any socket of the poller, and returns whether it is this one alone."""
        return self._poller.wait_for_only(self._descriptor, milliseconds)

    def ping(self) -> None:
        self.http2.ping(PING)

    def close(self) -> None:
        """Closes the socket without sending anything, so a forked child can close its copy."""
        self._step = _closed
        self._close_socket()

    def _close_socket(self) -> None:
        self._poller.unwatch(self._descriptor)
        self._descriptor = -1
        if self._socket is not None:
            self._socket.close()

    def _await(self, events: int, step: Callable[[], None]) -> None:
        self._step, self._descriptor = step, self._socket.fileno()
        self._poller.watch(self._descriptor, events, self._on_ready)

    def _resolve(self) -> None:
        """Looks a name up in a short-lived thread, because getaddrinfo(3) has no timeout."""
        address = self._address
        if isinstance(address, str):
            self._candidates = [(socket.AF_UNIX, address)]
        elif family := _family_of(address[0]):
            self._candidates = [(family, address)]
        else:
            self._socket, signal = socket.socketpair()
            self._await(select.POLLIN, self._connect)
            look_up = partial(self._look_up, address[0], address[1], signal)
            self._resolver = try_start_thread(look_up, "cacheservice resolver")
            if self._resolver is None:
                look_up()
            return
        self._connect()

    def _look_up(self, host: str, port: int, signal: Any) -> None:
        try:
            found: list[Any] = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            self._candidates = [(each[0], each[4]) for each in found]
        except (OSError, UnicodeError) as error:
            self._error = error
        finally:
            with signal, suppress(OSError):
                signal.send(b"!")

    def _connect(self) -> None:
        if self._resolver is not None:
            self._resolver.join()
        while self._candidates:
            self._close_socket()
            family, address = self._candidates.pop(0)
            try:
                self._open_socket(family, address)
            except OSError as error:
                raise_if_interrupted(error)
                if error.errno is None:
                    raise
                self._error = error
            else:
                self._await(select.POLLOUT, self._secure)
                return
        raise ConnectionError(describe_error(self._error or OSError("the host has no address")))

    def _open_socket(self, family: int, address: Any) -> None:
        self._socket = socket.socket(family)
        self._socket.setblocking(False)
        if family != socket.AF_UNIX:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
        if (code := self._socket.connect_ex(address)) not in (0, errno.EINPROGRESS):
            raise OSError(code, os.strerror(code))

    def _secure(self) -> None:
        if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._error = OSError(code, os.strerror(code))
            self._connect()
            return
        self.has_reached = True
        tls, name = self._connector.tls_for(self._address)
        if tls is None:
            self._begin()
        else:
            self._socket = tls.wrap_socket(self._socket, server_hostname=name, do_handshake_on_connect=False)
            self._is_secure = True
            self._shake_hands()

    def _shake_hands(self) -> None:
        try:
            self._socket.do_handshake()
        except ssl.SSLWantReadError:
            self._await(select.POLLIN, self._shake_hands)
        except ssl.SSLWantWriteError:
            self._await(select.POLLOUT, self._shake_hands)
        else:
            self._begin()

    def _begin(self) -> None:
        self._await(select.POLLIN, self._receive)
        self.http2.begin()

    def _native_tls(self) -> Any:
        """Returns what an open SSLSocket wraps, or None. Its own methods are interpreted."""
        return getattr(self._socket, "_sslobj", None) if self._is_secure else None

    def _receive(self) -> None:
        tls = self._native_tls()
        try:
            data: bytes = self._socket.recv(READ_BYTES) if tls is None else tls.read(RECORD_BYTES)
        except ssl.SSLEOFError:
            data = b""
        if not data:
            raise ConnectionError("the connection was closed")
        self.http2.receive(data)

    def _receive_and_send(self) -> None:
        with suppress(*_WOULD_BLOCK):
            self._receive()
        self._send()
        self._await(select.POLLIN, self._receive)
        self.http2.paused(False)

    def _send(self) -> None:
        while self._unsent:
            data = self._unsent[0]
            sent: int = self._socket.send(data)
            if sent < len(data):
                self._unsent[0] = memoryview(data)[sent:]
            else:
                self._unsent.popleft()

    def _write_many(self, parts: list[bytes | memoryview]) -> None:
        self._write(b"".join(parts))

    def _write(self, data: bytes) -> None:
        """Sends or queues the data. A broken connection is reported by the next `advance`."""
        if self.http2.is_paused or self._descriptor < 0:
            self._unsent.append(data)
            return
        sent = 0
        try:
            tls = self._native_tls()
            sent = self._socket.send(data) if tls is None else tls.write(data)
        except OSError as error:
            raise_if_interrupted(error)
            if error.errno is None:
                raise
        if sent < len(data):
            self._unsent.append(memoryview(data)[sent:] if sent else data)
            self._await(select.POLLIN | select.POLLOUT, self._receive_and_send)
            self.http2.paused(True)


class PolledCall:
    """A call on a connection that is ready: a bidirectional stream, or a unary call if it has a `request`.

    It only collects events. Its owner looks at them after each `PolledConnection.advance`.
    """

    def __init__(self, connection: PolledConnection, head: bytes, request: bytes | None = None) -> None:
        self.messages: list[bytes] = []
        self.is_accepted = False
        """Whether the server has sent its response headers."""
        self.clock_ms = 0
        """The server's clock in these headers; 0 if it reports none."""
        self.is_unblocked = False
        """Set when the stream takes messages again."""
        self.is_ended = False
        self.failure: CallFailed | None = None
        self._is_unary = request is not None
        self.stream = connection.http2.open(head, self, request)

    def headers_received(self, headers: dict[str, str]) -> None:
        if is_grpc_response(headers):
            self.is_accepted, self.clock_ms = True, reading_in(headers)
        else:
            self.stream_ended(End(headers))

    def message_received(self, message: bytes) -> None:
        if not self.is_ended:
            self.messages.append(message)

    def sending_ended(self) -> None:
        """Does nothing: `stream_ended` follows for a client."""

    def stream_ended(self, end: End) -> None:
        if not self.is_ended:
            self.is_ended = True
            self.failure = failure_of(end) if self._is_unary else stream_failure(end, self.is_accepted)

    def writable(self) -> None:
        self.is_unblocked = True


def _closed() -> None:
    raise ConnectionError("the client was closed")


def _family_of(host: str) -> int:
    """Returns the address family of a numeric host, and 0 for a name."""
    if ":" in host:
        return socket.AF_INET6
    parts = host.split(".")
    is_numeric = len(parts) == 4 and all(part.isdecimal() and int(part) < 256 for part in parts)
    return socket.AF_INET if is_numeric else 0
