"""Serves HTTP/2 connections, and limits their number.

Connections take turns, so a client with a few calls does not wait for one with thousands. Handshakes get
about a third of a busy node's time. Those of other nodes go first, then those that have begun, and then the
client that came last, since the earliest may be about to give up. At the limit, a new connection replaces the
oldest one of the application that has most, if that has at least two more.
"""

import asyncio
import math
import ssl
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial

from cacheservice.rpc.acceptor import Acceptor, pop_oldest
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
from cacheservice.rpc.http2.protocol import Http2Protocol
from cacheservice.rpc.refused_handshakes import RefusedHandshakes
from cacheservice.util.scheduler import Scheduler

GOAWAY_SECONDS = 1.0
"""Time for clients to learn that they must open no more streams."""
MAX_REJECTED = 16
"""Maximum number of rejected connections that stay open briefly, so that clients can read GOAWAY."""


def _next_turn(call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(call)


class Server(Acceptor):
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
        scheduler: Scheduler | None = None,
        refused: RefusedHandshakes | None = None,
    ) -> None:
        super().__init__(tls, scheduler, refused)
        self._account_of = account_of
        self._accounts: dict[Http2Protocol, str] = {}
        """The account of each open connection: that of its first call with valid credentials."""
        self._identified_by: dict[Http2Protocol, Stream] = {}
        self._by_account: defaultdict[str, dict[Http2Protocol, None]] = defaultdict(dict)
        """The connections within the limit by account, the oldest first."""
        self._dispatcher = CallDispatcher(handlers, limit, refusal)
        self._accept = self._dispatcher.accept
        self._max_message_bytes = max_message_bytes
        self._shared_budget = shared_budget or MemoryBudget(soon=_next_turn)
        self._limit = limit
        self._open: set[Http2Protocol] = set()
        self._over_limit: dict[Http2Protocol, None] = {}
        """Connections beyond the limit, the oldest first."""
        self._rejected: dict[Http2Protocol, None] = {}
        """Rejected connections that are being closed, the oldest first."""
        self._admitted: set[Http2Protocol] = set()
        """Connections within the limit."""
        self._unused: set[Http2Protocol] = set()
        """Connections that have made no call yet."""
        self._peers: set[Http2Protocol] = set()
        """Connections of other nodes, which are neither within the limit nor beyond it."""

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
            self._check_next_call(protocol)
            for stream in protocol.connection.streams:
                if reason := refusal(stream, stream.headers.get(":path", "")):
                    stream.refuse(reason)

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

    def count_open(self) -> int:
        return super().count_open() + len(self._open)

    def count_admitted(self) -> int:
        return len(self._admitted)

    def count_peers(self) -> int:
        return len(self._peers)

    def admit_waiting(self) -> None:
        while self._over_limit and not self._is_full():
            self._admit(next(iter(self._over_limit)))

    def drop_abandoned(self) -> None:
        super().drop_abandoned()
        for protocol in self._open - self._peers:  # Requests of nodes have terms and deadlines.
            protocol.end_if_abandoned()

    def _protocol(self) -> Http2Protocol:
        return Http2Protocol(
            self._max_message_bytes,
            self._accept,
            self._shared_budget,
            on_open=self._opened,
            on_close=self._closed,
            is_full=self._is_full,
            before_input=self._pool.before_input,
        )

    def _is_full(self) -> bool:
        limit = self._limit
        return limit is not None and len(self._admitted) >= min(
            limit.max_connections, self._pool.limit_of(self)
        )

    def _identify(self, protocol: Http2Protocol, stream: Stream) -> None:
        """Assigns a connection to its caller's account. One beyond the limit may then displace another."""
        if self._account_of is not None and self._accounts[protocol] == UNKNOWN_CALLERS:
            self._assign(protocol, stream)
        self._classify(protocol, stream)
        path = stream.headers.get(":path", "")
        is_of_node = self._limit is None or path.startswith(self._limit.node_paths)
        if not is_of_node:
            protocol.limit_receive_buffer()
        if protocol in self._peers or (self._account_of and self._accounts[protocol] == UNKNOWN_CALLERS):
            return
        if self._account_of is not None and protocol in self._over_limit:
            own = self._by_account[self._accounts[protocol]]
            largest = max((held for account, held in self._by_account.items() if account), key=len)
            if len(largest) > len(own) + 1:
                self._reject(next(iter(largest)))
                self._admit(protocol)
        elif not is_of_node or self._limit is None:  # Otherwise a later call may be a client's.
            protocol.connection.identify = None

    def _classify(self, protocol: Http2Protocol, stream: Stream) -> None:
        """Exempts a connection from the limit for as long as all its calls are those of a node."""
        paths = () if self._limit is None else self._limit.peer_paths
        is_peer = self._is_trusted(protocol) and stream.headers.get(":path", "").startswith(paths)
        if is_peer and protocol in self._unused and len(self._peers) < self._pool.max_peers:
            self._peers.add(protocol)
            self._over_limit.pop(protocol, None)
            protocol.connection.is_over_limit = False
            if self._vacate(protocol):
                self.admit_waiting()
        elif protocol in self._peers and not is_peer:
            self._peers.remove(protocol)
            self._place(protocol)
        self._unused.discard(protocol)

    def _is_trusted(self, protocol: Http2Protocol) -> bool:
        return self._account_of is None or self._accounts[protocol] == ""

    def _check_next_call(self, protocol: Http2Protocol) -> None:
        """Makes a connection forget what it knows about its caller."""
        protocol.connection.headers.forget()
        protocol.connection.identify = partial(self._identify, protocol)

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
        return not (self._is_trusted(protocol) and protocol.connection.streams)

    def _opened(self, protocol: Http2Protocol) -> None:
        self._unused.add(protocol)
        self._open.add(protocol)
        self._accounts[protocol] = UNKNOWN_CALLERS
        self._check_next_call(protocol)
        self._place(protocol)

    def _place(self, protocol: Http2Protocol) -> None:
        """Admits a connection, or else keeps it beyond the limit if there is room."""
        limit = self._limit
        if limit is None or not self._is_full():
            self._admit(protocol)
            return
        self._warn("%d clients are connected, which is the limit: others are refused", len(self._admitted))
        self._dispatcher.lacks_memory = len(self._admitted) < limit.max_connections
        protocol.connection.is_over_limit = True
        self._over_limit[protocol] = None
        reserve = reserve_of(len(self._admitted))
        if len(self._over_limit) > self._room(limit):
            self._reject(next(filter(self._is_expendable, self._over_limit), protocol))
        elif len(self._over_limit) > reserve:
            # Only memory is short, which never turns away a peer, however many there are.
            clients = [each for each in self._over_limit if self._is_expendable(each) or each.is_idle()]
            if len(clients) > reserve:
                self._reject(clients[0])

    def _reject(self, protocol: Http2Protocol) -> None:
        self._over_limit.pop(protocol, None)
        self._vacate(protocol)
        self._rejected[protocol] = None
        protocol.reject("the node has too many connections")
        if len(self._rejected) > MAX_REJECTED:
            pop_oldest(self._rejected).abort()

    def _closed(self, protocol: Http2Protocol) -> None:
        for connections in (self._open, self._unused, self._peers):
            connections.discard(protocol)
        self._over_limit.pop(protocol, None)
        self._rejected.pop(protocol, None)
        if self._vacate(protocol):
            self.admit_waiting()
        self._accounts.pop(protocol, None)
        self._identified_by.pop(protocol, None)

    def _max_handshakes(self) -> float:
        return math.inf if self._limit is None else self._room(self._limit)

    def _room(self, limit: ConnectionLimit) -> int:
        """Returns how many connections may be open beside the admitted ones."""
        return limit.max_connections - len(self._admitted) + reserve_of(limit.max_connections)
