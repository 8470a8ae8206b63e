"""Accepts the connections of the Redis port, and stops them gracefully."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import cast

from cacheservice.frontends.resp import (  # noqa: F401 (they register their commands)
    blocking,
    introspection,
    keyspace,
    pubsub,
    scripts,
    session,
    transactions,
)
from cacheservice.frontends.resp.clients import Clients
from cacheservice.frontends.resp.connection import Connection, Port
from cacheservice.frontends.resp.discovery import cluster  # noqa: F401 (it registers its commands)
from cacheservice.frontends.resp.discovery.directory import Directory
from cacheservice.frontends.resp.discovery.sentinel import Sentinel
from cacheservice.frontends.resp.registry import LOCAL_NAMES
from cacheservice.frontends.resp.stampede import StampedeGuard
from cacheservice.frontends.resp.tracking import TrackingTable
from cacheservice.rpc.acceptor import Acceptor
from cacheservice.rpc.refused_handshakes import RefusedHandshakes
from cacheservice.rpc.server import MemoryBudget
from cacheservice.rpc.tls import drop_if_abandoned
from cacheservice.server.config import Settings
from cacheservice.server.gateway import Gateway
from cacheservice.server.requests.script_cache import ScriptCache
from cacheservice.server.telemetry.databases import DatabaseSizes
from cacheservice.server.telemetry.redis_stats import RedisStats
from cacheservice.util.address import is_wildcard, join_address, split_address
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.sockets import limit_receive_buffer

KEEPALIVE_SECONDS = 300
"""Idle time after which TCP probes a client, as in Redis."""


class RedisListener(Acceptor):
    """The Redis port of a node. Call `bind`, then `serve`, and finally `stop`."""

    def __init__(
        self,
        settings: Settings,
        tls: Callable[[], ssl.SSLContext] | None,
        budget: MemoryBudget,
        stats: RedisStats,
        scheduler: Scheduler,
        refused: RefusedHandshakes,
    ) -> None:
        super().__init__(tls, scheduler, refused)
        self._ticker = scheduler.ticker
        self._settings = settings
        self._stats = stats
        stats.refusals.local_names = LOCAL_NAMES
        self.clients = Clients(settings.connection_limit, budget, stats, lambda: self._pool.limit_of(self))
        self.directory = Directory()
        self._open: dict[Connection, asyncio.Future[None]] = {}

    def announce(self, node_address: str, port: int) -> str:
        """Returns the HOST:PORT that clients are told for the bound `port`; "" if the port is closed."""
        listen, configured = self._settings.redis_listen, self._settings.redis_advertise
        if listen is None:
            return ""
        host, _ = split_address(listen)
        if is_wildcard(host):
            host, _ = split_address(node_address)
        address = configured or join_address(host, port)
        self.directory.announce(address, is_configured=configured is not None)
        return address

    def serve(self, gateway: Gateway, databases: DatabaseSizes, script_cache: ScriptCache) -> None:
        self.port = Port(
            gateway, self._settings, self._stats, self.clients, databases, script_cache, self._pool
        )
        if self._listening:
            self.port.tracking_table = TrackingTable(self.port)
            self.port.revise_misses = StampedeGuard(self.port).revise if gateway.any_load_wait else None
            self.port.directory = self.directory
            self.port.sentinel = sentinel = Sentinel(self.port, self.directory)
            self.port.spawn(sentinel.run())
            self.port.spawn(self._tick())
            self.start()

    async def stop(self, grace: float) -> None:
        """Answers the commands that have arrived, for up to `grace` seconds, and closes all connections."""
        await self.stop_accepting()
        for connection in self._open:
            connection.finish()
        if closed := list(self._open.values()):
            await asyncio.wait(closed, timeout=grace)
            for connection in list(self._open):
                connection.abort()
            await asyncio.wait(closed)
        for task in self.port.tasks:
            task.cancel()
        await asyncio.gather(*self.port.tasks, return_exceptions=True)

    def count_open(self) -> int:
        return super().count_open() + len(self._open)

    def count_admitted(self) -> int:
        return self.clients.count_admitted()

    def drop_abandoned(self) -> None:
        super().drop_abandoned()
        for connection in list(self._open):
            drop_if_abandoned(connection.transport, partial(self.clients.drop, connection, "stall"))

    async def _tick(self) -> None:
        while True:
            await self._ticker.tick(1_000)
            if self.port.passwords is not None:
                self.port.passwords.reload_if_changed()
            self.clients.tick()

    def _protocol(self) -> asyncio.Protocol:
        return _Protocol(self.port, self._open)

    def _max_handshakes(self) -> float:
        return self.clients.room() + self.clients.limit - self.clients.current_limit()


class _Protocol(asyncio.Protocol):
    """Passes a transport's events to a Connection, which is compiled and cannot inherit from Protocol."""

    def __init__(self, port: Port, open_connections: dict[Connection, asyncio.Future[None]]) -> None:
        self._port = port
        self._open = open_connections

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        with suppress(OSError, AttributeError):  # The client may be gone, and macOS has no TCP_KEEPIDLE.
            tcp = transport.get_extra_info("socket")
            limit_receive_buffer(tcp)
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
        self._connection = Connection(self._port, cast("asyncio.Transport", transport))
        self._open[self._connection] = asyncio.get_running_loop().create_future()
        self._connection.connection_made()

    def data_received(self, data: bytes) -> None:
        self._connection.data_received(data)

    def eof_received(self) -> bool:
        self._connection.finish()
        return True

    def pause_writing(self) -> None:
        self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._connection.resume_writing()

    def connection_lost(self, _: Exception | None) -> None:
        if hasattr(self, "_connection"):  # The handshake may have been cancelled.
            self._connection.connection_lost()
            self._open.pop(self._connection).set_result(None)
