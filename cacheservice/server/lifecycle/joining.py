"""Holds a starting node back until it may serve, and says what it waits for."""

import asyncio
import logging
from dataclasses import dataclass

from cacheservice.errors import format_names
from cacheservice.membership import Membership
from cacheservice.node.node import Node
from cacheservice.persistence.snapshot import Snapshots
from cacheservice.server.config import Settings
from cacheservice.server.diagnostics.readiness import Health
from cacheservice.server.lifecycle.founding import reason_to_wait
from cacheservice.server.peers.gossip import Gossip
from cacheservice.server.requests.admission import Admission

_log = logging.getLogger(__name__)

_REFUSED_PAUSE_SECONDS = 1.0


@dataclass(slots=True)
class Joining:
    """The way of one node into its cluster. `has_siblings` is whether it is one of several workers."""

    settings: Settings
    has_siblings: bool
    node: Node
    membership: Membership
    gossip: Gossip
    snapshots: Snapshots
    health: Health
    admission: Admission

    async def wait(self) -> None:
        """Waits up to join_timeout_seconds for another member, and restores the node's files.

        As long as the seeds' names cannot be resolved, it waits for that: during a DNS failure it would
        otherwise serve as a separate cluster next to the existing one. It does not serve while other nodes
        refuse it either, or while it waits for its seeds; see `reason_to_wait`. Raises UnusableFiles.
        """
        settings = self.settings
        own = self.membership.local.address
        seconds, others = settings.join_timeout_seconds, any(seed != own for seed in settings.seeds)
        has_seeds = others or self.has_siblings
        patient_until = self.node.clock.now_ms() + round(seconds * 1_000)
        if has_seeds:
            await self.gossip.joined(seconds, others=others)
        while await self._must_wait_to_join(patient_until):
            pass
        await self.gossip.until_id_is_unique()
        await self.snapshots.restore(self.node, lambda: self.membership.members)
        while settings.data_dir and await self._must_wait_to_join(patient_until):
            pass  # A partition may have begun during the restore.
        await self.gossip.until_id_is_unique()
        if has_seeds and not await self.gossip.joined(0, others=others):
            _log.warning(
                "no seed answered; serving alone until one does%s", self.gossip.describe_seed_errors()
            )

    async def _must_wait_to_join(self, patient_until: int) -> bool:
        """Whether other nodes refuse this one, or are missing. If so, reports the reason and pauses."""
        refusal = await self.gossip.refusal()
        # Waiting for other pods is part of a normal start, and logged errors raise an alert.
        level = logging.ERROR if refusal else logging.WARNING
        is_patient = self.node.clock.now_ms() < patient_until
        refusal = refusal or await reason_to_wait(
            self.settings, self.node, self.gossip, is_patient=is_patient
        )
        refusal = await self.gossip.pod_names.named(refusal)
        if refusal and refusal != self.health.reason:
            _log.log(level, "not ready: %s%s", refusal, self.gossip.describe_seed_errors())
            self.admission.closed_because = refusal
        self.health.reason = refusal
        if refusal:
            await asyncio.sleep(_REFUSED_PAUSE_SECONDS)
        return bool(refusal)

    def describe(self) -> str | None:
        """Describes what the starting node waits for, for `Facts.starting`; None once its start is over."""
        if self.admission.is_open:
            return None
        awaited = self.snapshots.restorer.awaited
        if self.health.reason or awaited is None:
            return self.health.reason
        others = set(awaited) - {self.settings.node_id}
        waits = f", and waits for {format_names(others)}" if others else ""
        return f"it restores its files{waits}. Wait: it then serves by itself"
