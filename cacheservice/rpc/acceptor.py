"""Listens on a TCP port, and performs the TLS handshakes of new connections, between the other work."""

import asyncio
import errno
import logging
import socket
import ssl
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import IntEnum
from functools import partial
from ipaddress import ip_address
from typing import Any, TypeVar

from cacheservice.limits import HANDSHAKE_SECONDS
from cacheservice.rpc.connection_pool import PORT_PART, ConnectionPool
from cacheservice.rpc.refused_handshakes import RefusedHandshakes, check_expiry
from cacheservice.rpc.tls import TlsTransport, drop_if_abandoned
from cacheservice.util.certificates import PEER_PROTOCOL
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.sockets import has_backlog, has_hung_up

_log = logging.getLogger(__name__)

BACKLOG = 4_096
TLS_ACCEPTS = 32
"""TLS connections to accept in one iteration of the event loop. In the backlog, peers cannot go first."""
HELLO_BYTES = 4_096
"""Size of the part of a ClientHello that is searched for PEER_PROTOCOL."""
UNSENT_BYTES = 128 << 10
"""Bytes that the kernel takes of a connection beyond those on their way. By default it would hold 4 MiB for
each client that does not read, which count towards the pod's limit and towards no budget."""
TCP_NOTSENT_LOWAT = 25
"""Linux's number of that option. Some builds of Python, such as conda-forge's, do not name it."""
ACCEPT_PAUSE_SECONDS = 1.0
ADDRESS_UNAVAILABLE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors that mean that the machine does not have one of a host's addresses, such as ::1 without IPv6."""

LOG_SECONDS = 10.0
"""Minimum time between two warnings that a connection was not accepted."""

WAITING_PART = 8
"""So many sockets whose handshakes have not begun take the memory of one connection."""

Item = TypeVar("Item")


class Rank(IntEnum):
    """The order in which handshakes get their turn."""

    PEER = 0
    BEGUN = 1
    NEW = 2


class HandshakeQueue:
    """Decides which TLS handshake takes the next step of the scheduler's job "handshake".

    Within a rank the newest goes first, because the oldest are about to give up (Maurer, "Fail at Scale",
    2015).
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._waiting: list[dict[asyncio.Future[Any], Callable[[], object]]] = [{} for _ in Rank]
        self._is_scheduled = False

    async def run(self, rank: Rank, step: Callable[[], Item]) -> Item:
        """Calls `step` when this handshake is next. Returns its result, or raises its error."""
        outcome: asyncio.Future[Item] = asyncio.get_running_loop().create_future()
        self._waiting[rank][outcome] = step
        self._schedule()
        try:
            return await outcome
        finally:
            self._waiting[rank].pop(outcome, None)
            del outcome  # An error's traceback would otherwise keep OpenSSL's buffers in a cycle.

    def _schedule(self) -> None:
        if not self._is_scheduled and any(self._waiting):
            self._is_scheduled = True
            self._scheduler.call_soon("handshake", self._next)

    def _next(self) -> None:
        self._is_scheduled = False
        if waiting := next(filter(None, self._waiting), None):
            outcome, step = waiting.popitem()
            self._schedule()
            if not outcome.cancelled():
                try:
                    outcome.set_result(step())
                except Exception as error:
                    outcome.set_exception(error.with_traceback(None))


async def _readable(accepted: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable: asyncio.Future[None] = loop.create_future()
    loop.add_reader(accepted, _resolve, readable)
    try:
        await readable
    finally:
        loop.remove_reader(accepted)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class _Opening(asyncio.Protocol):
    """Is a connection's protocol until the event loop has made its transport, which takes a turn or two."""

    def __init__(self, on_made: Callable[[asyncio.BaseTransport], None]) -> None:
        self._on_made = on_made

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._on_made(transport)


class Acceptor(ABC):
    """The base of a server. `tls` returns the TLS context for each new connection; None means plaintext.

    Handshakes are a job of `scheduler`. By default the server makes its own, which suits a server that is
    alone on its event loop. The same holds for `refused`.
    """

    def __init__(
        self,
        tls: Callable[[], ssl.SSLContext] | None,
        scheduler: Scheduler | None = None,
        refused: RefusedHandshakes | None = None,
    ) -> None:
        self._tls = tls
        self._refused = refused or RefusedHandshakes()
        self._logs_at = 0.0
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._queue = HandshakeQueue(scheduler or Scheduler(time.thread_time_ns))
        self._listening: list[socket.socket] = []
        self._pauses: dict[socket.socket, asyncio.TimerHandle] = {}
        self._is_going_away = False
        self._pool = ConnectionPool()
        self._begun: dict[asyncio.Task[None], None] = {}
        """The handshakes that have a TLS session."""
        self._of_peers: set[asyncio.Task[None]] = set()
        """The handshakes whose callers claim to be nodes."""
        self._stalled_backlogs: set[socket.socket] = set()
        """The listening sockets whose backlogs have not been empty since the last stall."""

    def share(self, pool: ConnectionPool) -> None:
        """Makes the port admit only the clients for which the pool has room."""
        self._pool = pool
        pool.ports.append(self)

    def count_open(self) -> int:
        """Returns the number of connections that take memory, admitted or not."""
        return len(self._begun) + max(0, len(self._handshakes) - len(self._begun)) // WAITING_PART

    def count_admitted(self) -> int:
        return 0

    def count_peers(self) -> int:
        return 0

    def admit_waiting(self) -> None:  # noqa: B027
        """Admits the connections beyond the limit for which there is room now, if the port keeps any."""

    def drop_abandoned(self) -> None:
        """See `ConnectionPool.stalled`. Connections that are not open yet are checked when they open."""
        self._stalled_backlogs = {each for each in self._listening if has_backlog(each)}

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

    def unbind(self) -> None:
        """Stops listening. Accepts the connections that are waiting first, because they would be reset."""
        self._is_going_away = True
        for pause in self._pauses.values():
            pause.cancel()
        for listening in list(self._listening):
            asyncio.get_running_loop().remove_reader(listening)
            with suppress(OSError):
                while self._accept_connection(listening):
                    pass
            self._listening.remove(listening)
            listening.close()

    async def stop_accepting(self) -> None:
        """Stops listening and abandons the TLS handshakes. Once it returns, no further connection appears."""
        self.unbind()
        for handshake in self._handshakes:
            self._abandon(handshake)
        await asyncio.gather(*self._handshakes, return_exceptions=True)

    @abstractmethod
    def _protocol(self) -> asyncio.BaseProtocol:
        """Returns the protocol for a new connection."""

    @abstractmethod
    def _max_handshakes(self) -> float:
        """Returns how many handshakes may be in progress now. Beyond that, the oldest is cancelled."""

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
            for _ in range(1 if self._tls is None else TLS_ACCEPTS):
                if not self._accept_connection(listening):
                    break
                if len(self._handshakes) > self._max_handshakes() or self._lacks_memory():
                    self._displace(self._handshakes)
                    break  # Otherwise a burst would displace all handshakes before any could end.
        except OSError as error:
            # For example, too many files are open.
            self._warn("cannot accept a connection: %s", error)
            loop.remove_reader(listening)
            self._pauses[listening] = loop.call_later(ACCEPT_PAUSE_SECONDS, self._listen, listening)

    def _displace(self, among: Iterable[asyncio.Task[None]]) -> None:
        """Abandons the oldest of the handshakes. Anyone can claim to be a peer, so only half are spared."""
        spared = self._of_peers if 2 * len(self._of_peers) <= len(self._handshakes) else set()
        if oldest := next((each for each in among if each not in spared), None):
            self._forget(oldest)
            self._abandon(oldest)

    def _forget(self, handshake: asyncio.Task[None]) -> None:
        self._handshakes.pop(handshake, None)
        self._begun.pop(handshake, None)
        self._of_peers.discard(handshake)

    def _lacks_memory(self) -> bool:
        count, pool = Acceptor.count_open(self), self._pool
        # Peers need a handshake too, so a full pool still allows some.
        return count > TLS_ACCEPTS + pool.capacity // PORT_PART and pool.count_open() > pool.capacity

    def _accept_connection(self, listening: socket.socket) -> bool:
        """Accepts one connection and starts its handshake. Returns False if none is waiting."""
        self._pool.before_input()
        is_stalled = listening in self._stalled_backlogs
        last_stall = None if is_stalled else self._pool.stalled_at
        try:
            accepted, caller = listening.accept()
        except BlockingIOError, ConnectionAbortedError:
            return False
        finally:
            if is_stalled and not has_backlog(listening):
                self._stalled_backlogs.remove(listening)
        self._pool.accepted += 1
        accepted.setblocking(False)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if sys.platform == "linux":
            with suppress(OSError):  # A sandbox may lack the option.
                accepted.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES)
        task = asyncio.create_task(self._handshake(accepted, str(caller[0]), last_stall))
        self._handshakes[task] = None
        task.add_done_callback(self._forget)
        return True

    def _abandon(self, handshake: asyncio.Task[None]) -> None:
        """Cancels a TLS handshake. A plaintext one ends by itself, and its protocol may be in use."""
        if self._tls is not None:
            # A task that is cancelled before its first step would not close its socket.
            asyncio.get_running_loop().call_soon(handshake.cancel)

    async def _handshake(self, accepted: socket.socket, caller: str, last_stall: float | None) -> None:
        """Sets up a connection, over TLS with the current certificates.

        `last_stall` is the pool's `stalled_at`, or None if the connection may be older than that.
        """
        loop = asyncio.get_running_loop()
        try:
            tls = None if self._tls is None else await self._shake_hands(accepted, self._tls)
            opening = _Opening(partial(self._open_connection, tls, last_stall))
            await loop.connect_accepted_socket(lambda: opening, accepted)
        except OSError as error:
            self._refused.add(caller, error)

    def _open_connection(self, tls: TlsTransport | None, last_stall: float | None, tcp: Any) -> None:
        """Gives a connection its protocol. Only from then on does `drop_abandoned` find it."""
        if tcp.is_closing():
            return  # The handshake was cancelled.
        protocol = self._protocol() if tls is None else tls.serve(self._protocol())
        tcp.set_protocol(protocol)
        protocol.connection_made(tcp)
        if last_stall != self._pool.stalled_at:
            transport = tcp if tls is None else tls
            drop_if_abandoned(transport, transport.abort)

    async def _shake_hands(
        self, accepted: socket.socket, context: Callable[[], ssl.SSLContext]
    ) -> TlsTransport:
        """Performs each step of a TLS handshake in its turn. Closes the socket if that fails."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                await _readable(accepted)
                is_peer = PEER_PROTOCOL.encode() in accepted.recv(HELLO_BYTES, socket.MSG_PEEK)
                if is_peer:
                    self._of_peers.add(task)
                begin = partial(_begin_handshake, accepted, context)
                tls, reply = await self._queue.run(Rank.PEER if is_peer else Rank.NEW, begin)
            self._begun[task] = None
            if self._lacks_memory():
                self._displace(self._begun)
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                while True:
                    await loop.sock_sendall(accepted, reply)
                    if tls.is_established:
                        _end_handshake(accepted, tls)
                        return tls
                    await _readable(accepted)
                    step = partial(tls.shake_hands, accepted)
                    reply = await self._queue.run(Rank.PEER if is_peer else Rank.BEGUN, step)
        except BaseException:
            accepted.close()
            raise


def _begin_handshake(
    accepted: socket.socket, context: Callable[[], ssl.SSLContext]
) -> tuple[TlsTransport, bytes]:
    """Performs the first step of a handshake, and returns the bytes to send. Raises OSError."""
    if has_hung_up(accepted):
        raise ConnectionAbortedError("it has hung up")
    tls = TlsTransport(context())
    return tls, tls.shake_hands(accepted)


def _end_handshake(accepted: socket.socket, tls: TlsTransport) -> None:
    """Raises OSError if the caller has resumed the session of a certificate that has expired since."""
    if certificate := tls.get_extra_info("peercert"):
        check_expiry(ssl.cert_time_to_seconds(certificate["notAfter"]))
    if sys.platform == "linux":
        # No session ticket carries the ACK, for which a caller with Nagle's algorithm would wait 40 ms.
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)


def pop_oldest(items: dict[Item, None]) -> Item:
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
