"""Warns in the log when the cluster holds fewer copies of each entry than the replication factor."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from cacheservice.membership import Member, Phase
from cacheservice.ring import Ring
from cacheservice.server.config import Settings

_log = logging.getLogger(__name__)

START_SECONDS = 10.0
"""Time after a node has entered the ring during which other nodes may still be starting."""


class MissingReplicasLog:
    """Logs one warning for each change in the number of missing replicas, and one line when none is missing.

    It is silent while this node is outside the ring, while the cluster is starting, and for a node that is
    meant to be alone. `seeds` returns the addresses of the seeds, without this node's.
    """

    def __init__(self, settings: Settings, seeds: Callable[[], Collection[str]]) -> None:
        self._node_id = settings.node_id
        self._seeds = seeds
        has_seeds = any(seed not in (settings.listen, settings.advertise) for seed in settings.seeds)
        self._is_standalone = not has_seeds and "replication_factor" not in settings.model_fields_set
        self._is_starting = True
        self._start_timer: asyncio.TimerHandle | None = None
        self._ring = Ring(())
        self._members: Collection[Member] = ()
        self._reported = 0

    def update(self, ring: Ring, members: Collection[Member]) -> None:
        """Logs any change in the number of missing replicas. Call it after every membership change."""
        self._ring, self._members = ring, members
        self._is_standalone &= len(members) == 1
        if self._is_standalone or all(member.node_id != self._node_id for member in ring.members):
            return
        if self._start_timer is None:
            self._start_timer = asyncio.get_running_loop().call_later(START_SECONDS, self._end_start)
        self._is_starting &= ring.replicas_missing > 0
        if ring.replicas_missing == self._reported or (self._is_starting and self._expects_members()):
            return
        self._reported = ring.replicas_missing
        if ring.replicas_missing:
            _log.warning("%s", ring.describe_missing_replicas())
        else:
            _log.info(
                "all entries can be fully replicated again: replication_factor is %d", ring.replication_factor
            )

    def close(self) -> None:
        if self._start_timer is not None:
            self._start_timer.cancel()

    def _end_start(self) -> None:
        self._is_starting = False
        self.update(self._ring, self._members)

    def _expects_members(self) -> bool:
        """Whether the ring has too few nodes, or a seed or a member has yet to enter it."""
        reachable = [member for member in self._members if member.is_reachable]
        return (
            len(self._ring.members) < self._ring.replication_factor
            or any(member.phase is Phase.JOINING for member in reachable)
            or not {member.address for member in reachable}.issuperset(self._seeds())
        )
