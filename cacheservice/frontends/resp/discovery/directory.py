"""Chooses the nodes that a client is told about: one master, which has all keys, and a few replicas.

The master follows from the client's IP address, and every node names the same one, so a client that asks
again is not sent elsewhere. A client at a loopback address gets the node that it has asked. A node is listed
from when it joins the ring until it drains or is suspected. Jedis is told of no replicas, since it would scan
them.
"""

import asyncio
import ipaddress
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from xxhash import xxh3_64_intdigest, xxh3_128_hexdigest

from cacheservice.frontends.resp.connection import Connection
from cacheservice.util.address import split_address

MAX_NODES = 5
"""Number of nodes that a client is told about. Some clients connect to every one of them."""


class Endpoint(NamedTuple):
    """The address of a node's Redis port, or of a load balancer that several nodes announce."""

    host: str
    port: int

    @property
    def id(self) -> str:
        """Forty hexadecimal digits, as in Redis. Nodes behind one address must look like one node."""
        return xxh3_128_hexdigest(f"{self.host}:{self.port}".encode()).rjust(40, "0")


class Directory:
    """The Redis ports of the members that serve, as gossip reports them."""

    def __init__(self) -> None:
        self._own = Endpoint("", 0)
        self.serving: frozenset[Endpoint] = frozenset()
        self._reachable_from_afar: frozenset[Endpoint] = frozenset()
        self._is_loopback_meant = False
        self.changed = asyncio.Event()

    @staticmethod
    def of(connection: Connection) -> Directory:
        assert isinstance(connection.port.directory, Directory)
        return connection.port.directory

    def announce(self, address: str, *, is_configured: bool) -> None:
        """Sets this node's address. A configured one may be a load balancer on each client's machine."""
        self._own, self._is_loopback_meant = Endpoint(*split_address(address)), is_configured

    def follow(self, addresses: Iterable[str]) -> None:
        """Takes note of the HOST:PORT of each node that serves."""
        serving = frozenset(Endpoint(*split_address(each)) for each in addresses)
        if serving != self.serving:
            self.serving = serving
            self._reachable_from_afar = frozenset(filter(self._is_reachable_from_afar, serving))
            self.changed.set()

    def own(self, connection: Connection) -> Endpoint:
        """Returns this node's address for a client."""
        if self._is_reachable_from_afar(self._own) or _is_loopback(_client_host(connection)):
            return self._own
        host, port, *_ = connection.transport.get_extra_info("sockname")
        return Endpoint(_unmapped(host), port)

    def nodes_for(self, connection: Connection) -> list[Endpoint]:
        """Returns the client's master, and then its replicas.

        Some clients ask another node every second, and reconnect if the answer differs. So every node derives
        the same order from the client's address, by rendezvous hashing. A loopback address does not tell
        clients apart, and such a client uses the node that it has asked.
        """
        client, own = _client_host(connection), self.own(connection)
        is_local = _is_loopback(client)
        ranked = sorted(
            self.serving if is_local else self._reachable_from_afar,
            key=lambda each: (
                not (is_local and each == own),
                xxh3_64_intdigest(f"{client} {each.host} {each.port}".encode()),
            ),
        )
        return _hosts_in_turn(ranked)[:MAX_NODES] or [own]

    def _is_reachable_from_afar(self, endpoint: Endpoint) -> bool:
        return self._is_loopback_meant or not _is_loopback(endpoint.host)


def _hosts_in_turn(endpoints: list[Endpoint]) -> list[Endpoint]:
    """Moves each host's further workers behind the other hosts, so that a client can outlive a machine."""
    seen: Counter[str] = Counter()
    turns = {}
    for each in endpoints:
        turns[each] = seen[each.host]
        seen[each.host] += 1
    return sorted(endpoints, key=turns.__getitem__)


def _client_host(connection: Connection) -> str:
    peer = connection.transport.get_extra_info("peername")
    return _unmapped(peer[0]) if peer else "localhost"


def _unmapped(host: str) -> str:
    """A port that listens on [::] sees IPv4 addresses in this form."""
    return host.removeprefix("::ffff:")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
