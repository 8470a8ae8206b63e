"""Finds out after a stall whether a caller of the grpcio server has closed its connection.

grpcio's threads may pass a request on before they read the end of its connection, and its API hides the
sockets. So this asks the kernel, for a short while after each stall. See `ConnectionPool.stalled`.
"""

import asyncio
import struct
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from time import monotonic
from urllib.parse import unquote

from cacheservice.rpc.connection_pool import ConnectionPool

CHECK_SECONDS = 2.0
"""Time after a stall in which callers are checked. grpcio needs far less to cancel the abandoned calls."""
TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_ESTABLISHED, _LISTEN = "01", "0A"

_Endpoint = tuple[IPv4Address | IPv6Address, int]


class StallCheck:
    """Before a request begins, call `is_due`, and if so `has_closed`."""

    def __init__(self, pool: ConnectionPool) -> None:
        self.port = 0
        """The port of the server."""
        self._pool = pool
        self._listing: asyncio.Future[set[_Endpoint] | None] | None = None
        self._listed_at = 0.0
        """When `_listing` began."""

    def is_due(self) -> bool:
        self._pool.before_input()
        return self._seconds_left() > 0

    def _seconds_left(self) -> float:
        return self._pool.stalled_at + CHECK_SECONDS - monotonic()

    async def has_closed(self, peer: str) -> bool:
        """Whether the connection is known to be closed. `peer` is grpcio's name for it."""
        host, _, port = unquote(peer).partition(":")[2].rpartition(":")
        caller, asked_at = _endpoint(host.strip("[]").partition("%")[0], int(port)), monotonic()
        while self.is_due():
            listing = self._listing
            if listing is not None and not listing.done():
                await asyncio.wait((listing,), timeout=self._seconds_left())
                continue
            if listing is not None and self._listed_at > self._pool.stalled_at:
                if (connected := listing.result()) is None or caller in connected:
                    return False
                if self._listed_at > asked_at:  # An earlier listing may be older than the connection.
                    return True
            # The tables have all sockets of the machine or pod, so reading them here could be the next stall.
            self._listed_at = monotonic()
            self._listing = asyncio.get_running_loop().run_in_executor(None, connected_to, self.port)
        return False


def connected_to(port: int) -> set[_Endpoint] | None:
    """Returns the callers whose connections to a listening port are open. None if Linux does not tell."""
    connected, is_listed, suffix = set[_Endpoint](), False, f":{port:04X}"
    for table in TABLES:
        with suppress(OSError), table.open() as rows:
            for row in rows:
                _, local, remote, state, _ = row.split(maxsplit=4)
                if local.endswith(suffix) and state == _ESTABLISHED:
                    host, _, remote_port = remote.partition(":")
                    words = [int(host[start : start + 8], 16) for start in range(0, len(host), 8)]
                    connected.add(_endpoint(struct.pack(f"={len(words)}I", *words), int(remote_port, 16)))
                is_listed |= local.endswith(suffix) and state == _LISTEN
    return connected if is_listed else None


def _endpoint(host: str | bytes, port: int) -> _Endpoint:
    address = ip_address(host)
    return (isinstance(address, IPv6Address) and address.ipv4_mapped) or address, port
