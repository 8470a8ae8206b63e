"""Reads one key at random moments without waiting for replies (an open loop), and times each read.

A read lasts from its `send` to the kernel's timestamp on its reply. That leaves out the time which the probe
takes to wake up and to parse, and so it speaks both protocols itself.
"""

import gc
import random
import select
import socket
import ssl
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from multiprocessing.connection import Connection

from cacheservice.v1.cache_pb2 import GetRequest

HOST = "127.0.0.1"
VALUE = b"p" * 100
SO_TIMESTAMPNS = 35

Read = tuple[float, bool]
"""Its duration in milliseconds, and whether it has returned VALUE."""


class Caller:
    """One connection. Subclasses make the requests, and parse the replies."""

    name = ""

    def __init__(self, port: int, key: str, rate: float, tls: ssl.SSLContext | None) -> None:
        self.socket = socket.create_connection((HOST, port), timeout=120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        self.reads: list[Read] = []
        self.sent_ns: list[int] = []
        self.due = time.monotonic()
        """When to send the next read; infinite once the server has asked for a new connection."""
        self.reconnect = lambda: type(self)(port, key, rate, tls)
        self._key = key
        self._rate = rate
        self._unparsed = b""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        # An SSLSocket would hide the kernel's timestamps.
        self._tls = tls.wrap_bio(self._incoming, self._outgoing, server_hostname=HOST) if tls else None
        while self._tls and not self._tls.version():
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                self.socket.sendall(self._outgoing.read())
                self._incoming.write(self.socket.recv(1 << 16))

    def fileno(self) -> int:
        return self.socket.fileno()

    def send(self) -> None:
        data = self._encrypted(self._request(len(self.sent_ns)))
        self.sent_ns.append(time.time_ns())
        self.socket.sendall(data)
        self.due = max(self.due, time.monotonic() - 0.002) + random.expovariate(self._rate)

    def receive(self) -> None:
        data, stamps, _, _ = self.socket.recvmsg(1 << 16, 64)
        if not data:
            raise ConnectionError(f"the server has closed the connection of the {self.name} caller")
        seconds, nanoseconds = struct.unpack("ll", stamps[0][2]) if stamps else (0, time.time_ns())
        self._unparsed += self._decrypted(data)
        for number, is_hit in self._replies():
            self.reads.append(((seconds * 10**9 + nanoseconds - self.sent_ns[number]) / 1e6, is_hit))

    def _encrypted(self, data: bytes) -> bytes:
        if self._tls is None:
            return data
        self._tls.write(data)
        return self._outgoing.read()

    def _decrypted(self, data: bytes) -> bytes:
        if self._tls is None:
            return data
        self._incoming.write(data)
        plain = b""
        with suppress(ssl.SSLWantReadError):
            while part := self._tls.read(1 << 16):
                plain += part
        return plain

    def _request(self, number: int) -> bytes:
        raise NotImplementedError

    def _replies(self) -> Iterator[tuple[int, bool]]:
        """Takes the complete replies from `_unparsed`: the number of the request, and whether it has hit."""
        raise NotImplementedError


class RedisCaller(Caller):
    name = "redis"

    def _request(self, number: int) -> bytes:  # noqa: ARG002
        return b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(self._key), self._key.encode())

    def _replies(self) -> Iterator[tuple[int, bool]]:
        *lines, self._unparsed = self._unparsed.split(b"\r\n")
        for line in lines:
            if line != b"$%d" % len(VALUE):
                yield len(self.reads), line == VALUE


DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4
GET_HEADERS = {
    b":method": b"POST",
    b":scheme": b"http",
    b":path": b"/cacheservice.v1.CacheService/Get",
    b":authority": HOST.encode(),
    b"content-type": b"application/grpc",
    b"te": b"trailers",
}
FIRST_BLOCK = b"".join(b"\x40%c%b%c%b" % (len(n), n, len(v), v) for n, v in GET_HEADERS.items())
"""Adds the headers to HPACK's dynamic table (RFC 7541), as gRPC's libraries do in their first call."""
LATER_BLOCK = bytes(0x80 | index for index in range(61 + len(GET_HEADERS), 61, -1))


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


class GrpcCaller(Caller):
    """Makes the unary `Get` calls of a generated stub."""

    name = "grpc"

    def __init__(self, port: int, key: str, rate: float, tls: ssl.SSLContext | None) -> None:
        super().__init__(port, key, rate, tls)
        message = GetRequest(key=key).SerializeToString()
        self._message = struct.pack(">BI", 0, len(message)) + message
        self._hits: set[int] = set()
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0)
        self.socket.sendall(self._encrypted(preface + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))))

    def _request(self, number: int) -> bytes:
        headers = frame(HEADERS, END_HEADERS, 2 * number + 1, LATER_BLOCK if number else FIRST_BLOCK)
        return headers + frame(DATA, END_STREAM, 2 * number + 1, self._message)

    def _replies(self) -> Iterator[tuple[int, bool]]:
        while len(self._unparsed) >= 9 + (length := int.from_bytes(self._unparsed[:3])):
            kind, flags, stream = struct.unpack_from(">BBI", self._unparsed, 3)
            payload, self._unparsed = self._unparsed[9 : 9 + length], self._unparsed[9 + length :]
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.socket.sendall(self._encrypted(frame(kind, ACK, 0, payload if kind == PING else b"")))
            elif kind == GOAWAY:
                self.due = inf  # The connection has reached its maximum age.
            elif kind == DATA and VALUE in payload:
                self._hits.add(stream)
            elif kind == RST_STREAM or (kind == HEADERS and flags & END_STREAM):
                yield stream // 2, stream in self._hits


def probe(callers: list[Caller], parent: Connection) -> None:
    """Reads until the parent sends anything, and then sends it the reads of each caller, by its name."""
    gc.disable()
    sending, is_over = list(callers), False
    while (waiting := [each for each in callers if len(each.reads) < len(each.sent_ns)]) or not is_over:
        due = min(sending, key=lambda caller: caller.due)
        if is_over:
            ready = select.select(waiting, [], [])[0]
        else:
            ready = select.select([*waiting, parent], [], [], max(0, due.due - time.monotonic()))[0]
            is_over = parent in ready
        for caller in waiting:
            if caller in ready:
                caller.receive()
        if not ready:
            due.send()
        for index, caller in enumerate(sending):
            if caller.due == inf:
                sending[index] = caller.reconnect()
                callers.append(sending[index])
    reads: dict[str, list[Read]] = {}
    for caller in callers:
        reads.setdefault(caller.name, []).extend(caller.reads)
    parent.send(reads)
