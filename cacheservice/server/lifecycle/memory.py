"""Keeps the memory of a node's whole process within its limit, and lends what is unused to entries."""

from collections.abc import Awaitable, Callable
from functools import partial

from cacheservice.node.node import Node
from cacheservice.persistence.snapshot import Snapshots
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.server.config import Settings
from cacheservice.server.process.background import enforce_memory_limit, guard_pod_memory, lend_pod_memory
from cacheservice.server.process.control_group import limiting_group
from cacheservice.server.process.lowered_limit import LoweredLimit
from cacheservice.server.process.memory import (
    ConnectionLoan,
    ConnectionMemory,
    MemoryLimiter,
    NodeBuffers,
    resident_bytes,
)
from cacheservice.server.process.pod_limiter import PodLimiter
from cacheservice.server.process.sizing import SnapshotRoom, connection_reserve, pod_memory
from cacheservice.store.table import PADDING
from cacheservice.util.sockets import RECEIVE_BUFFER_BYTES
from cacheservice.v1.admin_pb2 import Problem

Loop = tuple[str, Callable[[], Awaitable[None]]]
"""Work that runs until the node stops, and its name in the log."""


class ProcessMemory:
    """The memory of one node's connections, and after `limit` that of its process."""

    def __init__(self, settings: Settings, node: Node, buffers: NodeBuffers, pool: ConnectionPool) -> None:
        self._settings = settings
        self._node = node
        self._buffers = buffers
        self._pool = pool
        each_bytes, reserve = settings.idle_connection_bytes, connection_reserve(settings)
        self.loan = ConnectionLoan(node.budgets, pool, each_bytes, reserve)
        self.borrows = reserve < settings.all_connections_bytes
        """Whether connections may need the `loan`."""
        self._connections = ConnectionMemory(each_bytes, reserve)
        self._limiter: MemoryLimiter | PodLimiter | None = None

    def limit(self, snapshots: Snapshots, workers: int, *, lends: bool) -> list[Loop]:
        """Returns the loops that keep the limit; see `NodeServer.limit_process_memory`."""
        settings, account = self._settings, self._node.shard.memory
        can_lend = resident_bytes() > 0 and any(part.evicts for part in account.parts)
        lowered = LoweredLimit(settings, workers, account)
        following = ("memory limit", lowered.follow)
        if lends and settings.memory_limit is not None and can_lend:
            return [following, *self._lend(snapshots, workers, lowered)]
        started = resident_bytes() - sum(part.bytes for part in account.parts)
        self._limiter = MemoryLimiter(account, settings.region_bytes, self._connections, started)
        enforcing = partial(enforce_memory_limit, self._limiter, self._buffers, self._node.scheduler)
        return [following, ("memory", enforcing)]

    def _lend(self, snapshots: Snapshots, workers: int, lowered: LoweredLimit) -> list[Loop]:
        settings, account, volume = self._settings, self._node.shard.memory, None
        loops: list[Loop] = []
        if settings.data_dir is not None:
            has_journal = bool(self._node.namespaces.strictest_journal())
            volume = SnapshotRoom(settings, snapshots.usable_bytes, has_journal=has_journal)
            loops.append(("volume", volume.watch))
        PADDING.is_on = True
        self._limiter = limiter = PodLimiter(
            account,
            pod_memory(settings, limiting_group(), workers, volume)._replace(
                lowered_bytes=lambda: lowered.bytes
            ),
            self._node.clock,
            resident_bytes,
            lambda: self._buffers.used,
            region_bytes=settings.region_bytes,
            connections=self._connections,
            receive_buffers=lambda: self._pool.count_clients() * RECEIVE_BUFFER_BYTES,
            lazy_free=self._node.shard.lazy_free.maintain,
        )
        lending = partial(lend_pod_memory, limiter, self._node.scheduler)
        guarding = partial(guard_pod_memory, limiter, account.parts)
        return [*loops, ("memory", lending), ("memory", guarding)]

    def warnings(self) -> list[Problem]:
        node_id, limiter = self._settings.node_id, self._limiter
        return [
            *(limiter.warnings(node_id, resident_bytes(), self._buffers.used) if limiter else ()),
            *self.loan.warnings(node_id),
        ]
