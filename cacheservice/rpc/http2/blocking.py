"""A bidirectional gRPC stream on a blocking socket, for threads without an event loop."""

from __future__ import annotations

import socket
import ssl
import struct
from collections import deque
from typing import Final

from cacheservice.address import endpoint
from cacheservice.rpc.http2.calls import failure_of
from cacheservice.rpc.http2.channel import Connector
from cacheservice.rpc.http2.connection import Connection
from cacheservice.rpc.http2.frames import ProtocolError
from cacheservice.rpc.http2.headers import is_grpc_response
from cacheservice.rpc.http2.receiver import End

READ_BYTES: Final = 64 * 1024
"""Size of each socket read. Python allocates it every time, from 128 KiB on with extra system calls."""


class BlockingCall:
    """Calls the method at `path` of the server at `target`, on a connection of its own.

    Each step takes at most about `timeout` seconds. Raises OSError, also if the server breaks the protocol,
    and CallFailed if it ends the call. After any exception the call must be closed. Not thread-safe.
    """

    def __init__(self, connector: Connector, target: str, path: str, timeout: float) -> None:
        self._messages: deque[bytes] = deque()
        self._end: End | None = None
        address = endpoint(target)
        self._socket = _socket(address, timeout)
        try:
            tls, server_hostname = connector.tls_for(address)
            self._secure(tls, server_hostname, timeout)
            write = self._socket.sendall
            self._connection = Connection(
                write, lambda parts: write(b"".join(parts)), connector.max_message_bytes
            )
            self._connection.begin()
            while not self._connection.is_ready:
                self._read()
            head = connector.authorized(connector.head(path, target))
            self._stream = self._connection.open(head, self)
        except BaseException:
            self._socket.close()
            raise

    def _secure(self, tls: ssl.SSLContext | None, server_hostname: str | None, timeout: float) -> None:
        if tls is not None:
            self._socket = tls.wrap_socket(self._socket, server_hostname=server_hostname)
            return
        # The timeout of Python's sockets costs a system call more each time.
        limit = struct.pack("ll", int(timeout), int(timeout % 1 * 1_000_000))
        self._socket.settimeout(None)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)

    @property
    def is_going_away(self) -> bool:
        """Whether the server has sent GOAWAY, so that the client should reconnect."""
        return self._connection.is_going_away

    def send(self, message: bytes) -> None:
        self._stream.send(message)
        while self._stream.is_blocked:
            self._read()

    def receive(self) -> bytes:
        """Waits for the next message."""
        while not self._messages:
            if self._end is not None:
                raise failure_of(self._end) or ConnectionError("the server has ended the call")
            self._read()
        return self._messages.popleft()

    def close(self) -> None:
        self._socket.close()

    def _read(self) -> None:
        data = self._socket.recv(READ_BYTES)
        if not data:
            raise ConnectionError("the server has closed the connection")
        try:
            self._connection.receive(data)
        except ProtocolError as error:
            raise ConnectionError(f"the server breaks the protocol: {error.reason}") from error

    def headers_received(self, headers: dict[str, str]) -> None:
        if not is_grpc_response(headers):
            self._end = End(headers)

    def message_received(self, message: bytes) -> None:
        self._messages.append(message)

    def sending_ended(self) -> None:
        """Does nothing: `stream_ended` follows for a client."""

    def stream_ended(self, end: End) -> None:
        self._end = end

    def writable(self) -> None:
        """Does nothing: `send` waits until everything is sent."""


def _socket(address: tuple[str, int] | str, timeout: float) -> socket.socket:
    if isinstance(address, tuple):
        connected = socket.create_connection(address, timeout)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connected
    connected = socket.socket(socket.AF_UNIX)
    connected.settimeout(timeout)
    try:
        connected.connect(address)
    except BaseException:
        connected.close()
        raise
    return connected
