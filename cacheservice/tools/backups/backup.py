"""Reads all entries of a cluster for a backup, or fails if it cannot be sure to have all."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import IO

from cacheservice.client import Client
from cacheservice.client.scan import PAGE_SIZE
from cacheservice.clock import Clock
from cacheservice.tools.backups.file import BackupPage, BackupWriter, Header
from cacheservice.tools.importers.copier import answered
from cacheservice.tools.importers.source import Position
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import cluster_pb2

SETTLE_SECONDS = 30.0
"""How long a backup waits for nodes that are joining, warming, leaving or suspected."""

_LOOK_SECONDS = 0.2
_SETTLED = (cluster_pb2.MEMBER_STATE_ALIVE, cluster_pb2.MEMBER_STATE_LEFT, cluster_pb2.MEMBER_STATE_DEAD)


class IncompleteBackup(Exception):
    """Entries may be missing, so the backup was not finished."""


class Pace:
    """Spreads entries over time."""

    def __init__(self, rate: int | None) -> None:
        """`rate` is the maximum number of entries a second; None for no limit."""
        self.batch_size = PAGE_SIZE if rate is None else max(1, min(PAGE_SIZE, rate // 10))
        self._seconds_each = 0.0 if rate is None else 1 / rate
        self._next_at = 0.0

    async def wait(self, entries: int) -> None:
        """Waits until that many entries are due."""
        now = time.monotonic()
        due = max(now, self._next_at)
        self._next_at = due + entries * self._seconds_each
        await asyncio.sleep(due - now)


class Backup:
    """One backup. Entries that are written or removed meanwhile may or may not be in it; all others are."""

    position: Position | None = None
    """A backup cannot be resumed."""

    def __init__(
        self, client: Client, file: IO[bytes], clock: Clock, prefix: str = "", rate: int | None = None
    ) -> None:
        self.tally = KeyTally()
        self.size = 0
        """Size of the finished file in bytes."""
        self._client = client
        self._file = file
        self._clock = clock
        self._prefix = prefix
        self._pace = Pace(rate)
        self._is_stopped = False

    def stop(self) -> None:
        """Lets `run` raise IncompleteBackup."""
        self._is_stopped = True

    async def run(self, on_page: Callable[[], None] = lambda: None) -> None:
        """Writes the file. Raises IncompleteBackup, CacheServiceError or OSError before its footer."""
        before = await self._settled_topology()
        header = Header(cluster_id=before.cluster_id, prefix=self._prefix, began_ms=self._clock.wall_ms())
        writer = BackupWriter(self._file, header)
        request = pb.ScanRequest(prefix=self._prefix, page_size=self._pace.batch_size, include_values=True)
        while True:
            await self._pace.wait(request.page_size)
            self._check_stopped()
            # Taken before the call, so that no entry lives longer than it would have.
            wall_ms = self._clock.wall_ms()
            page = await answered(partial(self._client.scan_page, request))
            if page.unreachable:
                raise IncompleteBackup(f"the entries of {', '.join(page.unreachable)} could not all be read")
            await asyncio.to_thread(writer.add, BackupPage(wall_ms, page.entries))
            self.tally.imported = writer.entries
            on_page()
            request.page_token = page.next_page_token
            if not request.page_token:
                break
        # A node that was restarted before its turn would have listed only a part of its entries.
        if changed := _serving(before) - _serving(await answered(self._client.nodes.topology)):
            names = ", ".join(sorted(node_id for node_id, _, _ in changed))
            raise IncompleteBackup(f"{names} stopped, restarted or did not answer during the backup")
        writer.finish()
        self.size = writer.size

    async def _settled_topology(self) -> cluster_pb2.Topology:
        """Waits until each node has all its entries. A node that is warming lists only those it has."""
        give_up_at = time.monotonic() + SETTLE_SECONDS
        while True:
            topology = await self._client.nodes.topology()
            unsettled = [member for member in topology.members if member.state not in _SETTLED]
            if not unsettled:
                return topology
            if time.monotonic() >= give_up_at:
                raise IncompleteBackup(", ".join(map(_state_of, unsettled)))
            self._check_stopped()
            await asyncio.sleep(_LOOK_SECONDS)

    def _check_stopped(self) -> None:
        if self._is_stopped:
            raise IncompleteBackup("it was stopped")


def _state_of(member: cluster_pb2.Member) -> str:
    state = cluster_pb2.MemberState.Name(member.state).removeprefix("MEMBER_STATE_").lower()
    return f"{member.node_id} is {state}"


def _serving(topology: cluster_pb2.Topology) -> set[tuple[str, int, int]]:
    """Returns what identifies the processes that serve, and changes if one may have missed writes."""
    return {
        (member.node_id, member.epoch, member.absences)
        for member in topology.members
        if member.state == cluster_pb2.MEMBER_STATE_ALIVE
    }
