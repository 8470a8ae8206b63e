"""Listens for HTTP/2 connections, performs their TLS handshakes, and limits their number."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final, TypeVar

from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.dispatch import (
    UNKNOWN_CALLERS,
    CallCheck,
    CallDispatcher,
    ConnectionLimit,
    Handler,
    reserve_of,
)
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import CLOSE_SECONDS, Http2Protocol

_log = logging.getLogger(__name__)

HANDSHAKE_SECONDS = 10.0
GOAWAY_SECONDS = 1.0
"""Time for clients to learn that they must open no more streams."""
MAX_REJECTED = 16
"""Maximum number of rejected connections that stay open briefly, so that clients can read GOAWAY."""
BACKLOG = 1_024
ACCEPT_PAUSE_SECONDS = 1.0
ADDRESS_UNAVAILABLE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors that mean that the machine does not have one of a host's addresses, such as ::1 without IPv6."""

LOG_SECONDS = 10.0
"""Minimum time between two warnings that a connection was not accepted."""

Item = TypeVar("Item")


def _next_turn(call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(call)


class Server:
    """An HTTP/2 server that passes each gRPC call to the handler for its path.

    `tls` returns the TLS context for each new connection, or is None for plaintext. All connections use the
    `shared_budget`. `limit` bounds their number. `refusal` can refuse each new call.

    `account_of` returns the account of a call's caller. With it, a full server divides its connections evenly
    between the accounts that want more. Connections of the trusted account "" are never displaced.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        max_message_bytes: int,
        tls: Callable[[], ssl.SSLContext] | None = None,
        shared_budget: MemoryBudget | None = None,
        limit: ConnectionLimit | None = None,
        refusal: CallCheck | None = None,
        account_of: Callable[[Stream], str] | None = None,
    ) -> None:
        self._account_of = account_of
        self._accounts: dict[Http2Protocol, str] = {}
        """The account of each open connection: that of its first call with valid credentials."""
        self._identified_by: dict[Http2Protocol, Stream] = {}
        self._by_account: defaultdict[str, dict[Http2Protocol, None]] = defaultdict(dict)
        """The connections within the limit by account, the oldest first."""
        self._accept = CallDispatcher(handlers, limit, refusal).accept
        self._max_message_bytes = max_message_bytes
        self._tls = tls
        self._refused = HandshakeFailureLog()
        self._shared_budget = shared_budget or MemoryBudget(soon=_next_turn)
        self._limit = limit
        self._open: set[Http2Protocol] = set()
        self._over_limit: dict[Http2Protocol, None] = {}
        """Connections beyond the limit, the oldest first."""
        self._rejected: dict[Http2Protocol, None] = {}
        """Rejected connections that are being closed, the oldest first."""
        self._admitted: set[Http2Protocol] = set()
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
                if error.errno not in ADDRESS_UNAVAILABLE:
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
        """Stops listening, sends GOAWAY, and waits up to GOAWAY_SECONDS for the clients to acknowledge it.

        Calls in flight continue.
        """
        self.unbind()
        if self._handshakes:
            await asyncio.wait(self._handshakes, timeout=GOAWAY_SECONDS)
        if goaways := [protocol.go_away() for protocol in self._open]:
            await asyncio.wait(goaways, timeout=GOAWAY_SECONDS)
        for protocol in self._open:
            protocol.connection.go_away()

    def end_calls(self, refusal: CallCheck) -> None:
        """Ends each open call for which `refusal` returns trailers, and reassigns revoked connections."""
        for protocol, stream in list(self._identified_by.items()):
            self._assign(protocol, stream)
        for protocol in list(self._open):
            for stream in protocol.connection.streams:
                if reason := refusal(stream, stream.headers.get(":path", "")):
                    stream.refuse(reason)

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
        """Closes all connections; takes at most GOAWAY_SECONDS and CLOSE_SECONDS."""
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
        def identify_and_accept(stream: Stream, headers: dict[str, str]) -> None:
            stream.headers = headers
            self._identify(protocol, stream)
            self._accept(stream, headers)

        accept = self._accept if self._account_of is None else identify_and_accept
        protocol = Http2Protocol(
            self._max_message_bytes, accept, self._shared_budget, on_open=self._opened, on_close=self._closed
        )
        return protocol

    def _identify(self, protocol: Http2Protocol, stream: Stream) -> None:
        """Assigns a connection to its caller's account. One beyond the limit may then displace another."""
        if self._accounts[protocol] == UNKNOWN_CALLERS:
            self._assign(protocol, stream)
            if self._accounts[protocol] == UNKNOWN_CALLERS:
                return
        if protocol in self._over_limit:
            own = self._by_account[self._accounts[protocol]]
            largest = max((held for account, held in self._by_account.items() if account), key=len)
            if len(largest) > len(own) + 1:
                self._reject(next(iter(largest)))
                self._admit(protocol)

    def _assign(self, protocol: Http2Protocol, stream: Stream) -> None:
        """Moves a connection to the account that the credentials of one of its calls have now."""
        assert self._account_of is not None
        account = self._account_of(stream)
        if account != self._accounts[protocol]:
            was_admitted = self._vacate(protocol)
            self._accounts[protocol], self._identified_by[protocol] = account, stream
            stream.budget.charge_to("" if account == UNKNOWN_CALLERS else account)
            if was_admitted:
                self._admit(protocol)

    def _admit(self, protocol: Http2Protocol) -> None:
        """Gives a connection one of the slots within the limit."""
        self._over_limit.pop(protocol, None)
        protocol.connection.is_over_limit = False
        self._admitted.add(protocol)
        self._by_account[self._accounts[protocol]][protocol] = None

    def _vacate(self, protocol: Http2Protocol) -> bool:
        """Frees a connection's slot within the limit. Returns False if it had none."""
        if protocol not in self._admitted:
            return False
        self._admitted.remove(protocol)
        del self._by_account[self._accounts[protocol]][protocol]
        return True

    def _is_expendable(self, protocol: Http2Protocol) -> bool:
        """Whether a connection beyond the limit must yield to a newer one: it is idle, or not trusted."""
        is_untrusted = self._account_of is not None and self._accounts[protocol] != ""
        return is_untrusted or not protocol.connection.streams

    def _opened(self, protocol: Http2Protocol) -> None:
        limit = self._limit
        self._open.add(protocol)
        self._accounts[protocol] = UNKNOWN_CALLERS
        if limit is None or len(self._admitted) < limit.max_connections:
            self._admit(protocol)
            return
        self._warn("%d clients are connected, which is the limit: others are refused", limit.max_connections)
        protocol.connection.is_over_limit = True
        self._over_limit[protocol] = None
        if len(self._over_limit) > reserve_of(limit):
            self._reject(next(filter(self._is_expendable, self._over_limit), protocol))

    def _reject(self, protocol: Http2Protocol) -> None:
        self._over_limit.pop(protocol, None)
        self._vacate(protocol)
        self._rejected[protocol] = None
        protocol.reject("the node has too many connections")
        if len(self._rejected) > MAX_REJECTED:
            _pop_oldest(self._rejected).abort()

    def _closed(self, protocol: Http2Protocol) -> None:
        self._open.discard(protocol)
        self._over_limit.pop(protocol, None)
        self._rejected.pop(protocol, None)
        if self._vacate(protocol) and self._over_limit:
            self._admit(next(iter(self._over_limit)))
        self._accounts.pop(protocol, None)
        self._identified_by.pop(protocol, None)

    def _warn(self, message: str, detail: object) -> None:
        """Logs a warning, at most once per LOG_SECONDS."""
        now = asyncio.get_running_loop().time()
        if now >= self._logs_at:
            self._logs_at = now + LOG_SECONDS
            _log.warning(message, detail)

    def _listen(self, listening: socket.socket) -> None:
        asyncio.get_running_loop().add_reader(listening, self._on_readable, listening)

    def _on_readable(self, listening: socket.socket) -> None:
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
        """Accepts one connection and starts its handshake. Returns False if none is waiting."""
        try:
            accepted, caller = listening.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return False
        accepted.setblocking(False)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        task = asyncio.create_task(self._handshake(accepted, str(caller[0])))
        self._handshakes[task] = None
        task.add_done_callback(lambda _: self._handshakes.pop(task, None))
        return True

    def _limit_handshakes(self) -> None:
        """Cancels the oldest handshake if there are more than the free connection slots plus the reserve."""
        if (limit := self._limit) is not None:
            free = limit.max_connections - len(self._admitted)
            if len(self._handshakes) > free + reserve_of(limit):
                _pop_oldest(self._handshakes).cancel()

    async def _handshake(self, accepted: socket.socket, caller: str) -> None:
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
    listener = socket.create_server((address, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_all)
    listener.setblocking(False)
    return listener


PAUSE_SECONDS: Final = 60.0
"""Minimum time between two log lines about the same kind of handshake failure."""
_PROBLEMS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has no certificate",
    "WRONG_VERSION_NUMBER": "it does not use TLS",
    "HTTP_REQUEST": "it does not use TLS",
}


class HandshakeFailureLog:
    """Logs why TLS handshakes fail, each cause at most once per PAUSE_SECONDS."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._logged_at: dict[str, float] = {}
        self._suppressed: dict[str, int] = {}

    def add(self, caller: str, error: OSError) -> None:
        """Logs a failed handshake. A plain disconnect, as from a port probe, is logged at DEBUG level."""
        if not isinstance(error, ssl.SSLError):
            _log.debug("%s aborted the TLS handshake: %s", caller, error)
            return
        problem = _problem(error)
        now = self._clock()
        if now - self._logged_at.get(problem, -PAUSE_SECONDS) < PAUSE_SECONDS:
            self._suppressed[problem] = self._suppressed.get(problem, 0) + 1
            return
        self._logged_at[problem] = now
        before = self._suppressed.pop(problem, 0)
        _log.warning("refused %s: %s%s", caller, problem, f" ({before} more since then)" if before else "")


def _problem(error: ssl.SSLError) -> str:
    """Describes a handshake error. The set of descriptions is small, so they can be dictionary keys."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted: {error.verify_message}"
    reason = error.reason or "UNKNOWN"
    if "_ALERT_" in reason:
        return f"it does not accept this node's certificate: {_plain(reason.partition('_ALERT_')[2])}"
    return _PROBLEMS.get(reason, _plain(reason))


def _plain(reason: str) -> str:
    return reason.lower().replace("_", " ")
