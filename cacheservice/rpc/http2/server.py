"""Listens for HTTP/2 connections, performs their TLS handshakes, and limits their number."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final, TypeVar

from cacheservice.rpc.http2.dispatch import CallCheck, CallDispatcher, ConnectionLimit, Handler, reserve_of
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import CLOSE_SECONDS, Http2Protocol

_log = logging.getLogger(__name__)

HANDSHAKE_SECONDS = 10.0
TELL_SECONDS = 1.0
"""Time for clients to learn that they must open no more streams."""
MAX_TURNED_AWAY = 16
"""Number of connections without a place that get time to read why. The oldest of more is closed at once."""
BACKLOG = 1_024
ACCEPT_PAUSE_SECONDS = 1.0
NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors that mean that the machine does not have one of a host's addresses, such as ::1 without IPv6."""

LOG_SECONDS = 10.0
"""Minimum time between two warnings that a connection was not accepted."""

Item = TypeVar("Item")


def _next_turn(call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(call)


class Server:
    """Serves the methods in `handlers`, by path.

    `tls` returns the TLS context for each new connection, or is None for plaintext. All connections share the
    `buffers`. Without a `limit`, any number of them is accepted. `refusal` judges each new call.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        max_message_bytes: int,
        tls: Callable[[], ssl.SSLContext] | None = None,
        buffers: MemoryBudget | None = None,
        limit: ConnectionLimit | None = None,
        refusal: CallCheck | None = None,
    ) -> None:
        self._accept = CallDispatcher(handlers, limit, refusal).accept
        self._max_message_bytes = max_message_bytes
        self._tls = tls
        self._refused = RefusedCallers()
        self._buffers = buffers or MemoryBudget(soon=_next_turn)
        self._limit = limit
        self._open: set[Http2Protocol] = set()
        self._further: dict[Http2Protocol, None] = {}
        """Connections beyond the limit, the oldest first."""
        self._turned_away: dict[Http2Protocol, None] = {}
        """Connections that are being closed because they have no place, the oldest first."""
        self._placed: set[Http2Protocol] = set()
        """Connections within the limit."""
        self._logs_at = 0.0
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._listening: list[socket.socket] = []
        self._pauses: dict[socket.socket, asyncio.TimerHandle] = {}
        self._is_going_away = False

    def bind(self, host: str, port: int) -> int:
        """Listens at all addresses of the host, and returns the port; for port 0, any free one is chosen.

        Connections wait until `start` is called. Raises OSError if the address cannot be used.
        """
        missing: OSError | None = None
        for family, address in _addresses(host, port):
            try:
                listening = _listening(family, address, port)
            except OSError as error:
                if error.errno not in NOT_HERE:
                    raise
                missing = error
            else:
                self._listening.append(listening)
                port = int(listening.getsockname()[1])
        if missing is not None and not self._listening:
            raise missing
        return port

    def start(self) -> None:
        """Starts to accept connections, beginning with those that are already waiting."""
        for listening in self._listening:
            self._listen(listening)

    async def go_away(self) -> None:
        """Stops accepting connections, and then new calls, once clients know or after TELL_SECONDS.

        Calls in progress continue.
        """
        self.unbind()
        if self._handshakes:
            await asyncio.wait(self._handshakes, timeout=TELL_SECONDS)
        if telling := [protocol.go_away() for protocol in self._open]:
            await asyncio.wait(telling, timeout=TELL_SECONDS)
        for protocol in self._open:
            protocol.connection.go_away()

    def end_calls(self, refusal: CallCheck) -> None:
        """Ends the open calls that are refused by now."""
        for protocol in list(self._open):
            for stream in protocol.connection.streams:
                if why := refusal(stream, stream.headers.get(":path", "")):
                    stream.refuse(why)

    def unbind(self) -> None:
        """Stops listening. Accepts the connections that are waiting first, because they would be reset."""
        self._is_going_away = True
        for pause in self._pauses.values():
            pause.cancel()
        for listening in self._listening:
            asyncio.get_running_loop().remove_reader(listening)
            with suppress(OSError):
                while self._accept_connection(listening):
                    pass
            listening.close()
        self._listening.clear()

    async def close(self) -> None:
        """Closes all connections; takes at most TELL_SECONDS and CLOSE_SECONDS."""
        if not self._is_going_away:
            await self.go_away()
        for task in self._handshakes:
            task.cancel()
        protocols = list(self._open)
        for protocol in protocols:
            protocol.close()
        ending = [*(protocol.closed for protocol in protocols), *self._handshakes]
        await asyncio.gather(*ending, return_exceptions=True)

    def _protocol(self) -> Http2Protocol:
        return Http2Protocol(
            self._max_message_bytes,
            self._accept,
            self._buffers,
            on_open=self._opened,
            on_close=self._closed,
        )

    def _opened(self, protocol: Http2Protocol) -> None:
        limit = self._limit
        self._open.add(protocol)
        if limit is None or len(self._placed) < limit.most:
            self._placed.add(protocol)
            return
        self._warn("%d clients are connected, which are the most: others are refused", limit.most)
        protocol.connection.is_further = True
        self._further[protocol] = None
        if len(self._further) > reserve_of(limit):
            # Nodes keep calls open, so theirs is hardly the oldest without one.
            idle = (other for other in self._further if not other.connection.streams)
            self._turn_away(next(idle, protocol))

    def _turn_away(self, protocol: Http2Protocol) -> None:
        del self._further[protocol]
        self._turned_away[protocol] = None
        protocol.turn_away("the node has too many connections")
        if len(self._turned_away) > MAX_TURNED_AWAY:
            _pop_oldest(self._turned_away).abort()

    def _closed(self, protocol: Http2Protocol) -> None:
        self._open.discard(protocol)
        self._further.pop(protocol, None)
        self._turned_away.pop(protocol, None)
        if protocol in self._placed:
            self._placed.remove(protocol)
            if self._further:
                other = _pop_oldest(self._further)
                other.connection.is_further = False
                self._placed.add(other)

    def _warn(self, message: str, detail: object) -> None:
        """Logs a warning, unless there was one lately."""
        now = asyncio.get_running_loop().time()
        if now >= self._logs_at:
            self._logs_at = now + LOG_SECONDS
            _log.warning(message, detail)

    def _listen(self, listening: socket.socket) -> None:
        asyncio.get_running_loop().add_reader(listening, self._connection_waits, listening)

    def _connection_waits(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            self._accept_connection(listening)
            self._limit_handshakes()
        except OSError as error:
            # For example, too many files are open.
            self._warn("cannot accept a connection: %s", error)
            loop.remove_reader(listening)
            self._pauses[listening] = loop.call_later(ACCEPT_PAUSE_SECONDS, self._listen, listening)

    def _accept_connection(self, listening: socket.socket) -> bool:
        """Returns False if no connection is waiting."""
        try:
            accepted, caller = listening.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return False
        accepted.setblocking(False)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        task = asyncio.create_task(self._shake_hands(accepted, str(caller[0])))
        self._handshakes[task] = None
        task.add_done_callback(lambda _: self._handshakes.pop(task, None))
        return True

    def _limit_handshakes(self) -> None:
        """Gives up the oldest handshake if there are more than the free places and a reserve."""
        if (limit := self._limit) is not None:
            free = limit.most - len(self._placed)
            if len(self._handshakes) > free + reserve_of(limit):
                _pop_oldest(self._handshakes).cancel()

    async def _shake_hands(self, accepted: socket.socket, caller: str) -> None:
        """Sets up a connection, over TLS with the current certificates."""
        loop = asyncio.get_running_loop()
        options: dict[str, Any] = {}
        if self._tls is not None:
            options = {
                "ssl": self._tls(),
                "ssl_handshake_timeout": HANDSHAKE_SECONDS,
                "ssl_shutdown_timeout": CLOSE_SECONDS,
            }
        try:
            await loop.connect_accepted_socket(self._protocol, accepted, **options)
        except OSError as error:
            self._refused.add(caller, error)


def _pop_oldest(items: dict[Item, None]) -> Item:
    oldest = next(iter(items))
    del items[oldest]
    return oldest


def _addresses(host: str, port: int) -> list[tuple[socket.AddressFamily, str]]:
    """Returns the distinct addresses of the host."""
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return list(dict.fromkeys((family, str(address[0])) for family, *_, address in found))


def _listening(family: socket.AddressFamily, address: str, port: int) -> socket.socket:
    """Opens a listening socket. As in grpcio, the IPv6 wildcard address also accepts IPv4."""
    is_all = family == socket.AF_INET6 and ip_address(address).is_unspecified
    made = socket.create_server((address, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_all)
    made.setblocking(False)
    return made


PAUSE_SECONDS: Final = 60.0
"""How long the same problem is not logged again, however many callers have it."""
_PROBLEMS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has no certificate",
    "WRONG_VERSION_NUMBER": "it does not use TLS",
    "HTTP_REQUEST": "it does not use TLS",
}


class RefusedCallers:
    """Logs each kind of problem at most once per PAUSE_SECONDS, with the latest caller that has it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._told: dict[str, float] = {}
        self._silent: dict[str, int] = {}

    def add(self, caller: str, error: OSError) -> None:
        """Logs the error of a handshake. Callers that only hang up, such as probes of a port, are no news."""
        if not isinstance(error, ssl.SSLError):
            _log.debug("%s ended its handshake: %s", caller, error)
            return
        problem = _problem(error)
        now = self._clock()
        if now - self._told.get(problem, -PAUSE_SECONDS) < PAUSE_SECONDS:
            self._silent[problem] = self._silent.get(problem, 0) + 1
            return
        self._told[problem] = now
        before = self._silent.pop(problem, 0)
        _log.warning("refused %s: %s%s", caller, problem, f" ({before} more since then)" if before else "")


def _problem(error: ssl.SSLError) -> str:
    """One of few texts, so that it can be remembered."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted: {error.verify_message}"
    reason = error.reason or "UNKNOWN"
    if "_ALERT_" in reason:
        return f"it does not accept this node's certificate: {_plain(reason.partition('_ALERT_')[2])}"
    return _PROBLEMS.get(reason, _plain(reason))


def _plain(reason: str) -> str:
    return reason.lower().replace("_", " ")
