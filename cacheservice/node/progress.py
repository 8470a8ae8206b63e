"""Tells the other members how far this node is with bringing itself and them up to date.

The next term depends on these reports; see succession/succession.py.
"""

from collections.abc import Callable
from dataclasses import dataclass

from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.messages import Progress
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.invalidation.coordination import Invalidations
from cacheservice.node.observer import ClusterObserver
from cacheservice.node.rebalancing.estimate import Estimator
from cacheservice.node.rebalancing.handoff import Handoff
from cacheservice.node.replication.orphans import Orphans
from cacheservice.node.replication.reconciliation import Reconciliation
from cacheservice.node.replication.replica import Replica
from cacheservice.node.replication.replicator import Replicator
from cacheservice.node.returning.fingerprints import MAX_FINGERPRINTS
from cacheservice.node.returning.given_up_writes import first_list
from cacheservice.node.shard.disk.disk import Disk


@dataclass(frozen=True)
class ProgressReporter:
    """Reads the parts of a node, and changes none."""

    node_id: str
    disk: Disk
    ownership: Ownership
    agreement: Agreement
    replicator: Replicator
    replica: Replica
    handoff: Handoff
    estimator: Estimator
    reconciliation: Reconciliation
    orphans: Orphans
    invalidations: Invalidations
    observer: Callable[[], ClusterObserver]
    replacement_ms: Callable[[], int]

    def report(self) -> Progress:
        replicator, flusher = self.replicator, self.invalidations.flusher
        is_between_terms = self.agreement.vote.promised != self.ownership.term
        missed = self._missed() if is_between_terms else None
        is_unfit = bool(self.disk.failure) or self.disk.is_slow
        return Progress(
            not flusher.is_behind,
            # The end of a handoff looks for a key's hints only on its present owners.
            0 if replicator.hints.has_inherited else self.handoff.completed,
            self.has_dropped_hints(),
            self.reconciliation.has_gap,
            has_failing_disk=is_unfit and not self.reconciliation.is_pending,
            unsent_to=self.observer().unsent_to(),
            flushes=flusher.report(),
            lacks_room=replicator.refusals.lacks_room,
            estimate=self.estimator.own,
            replacement_ms=self.replacement_ms(),
            scanned=self.orphans.scanned,
            hint_recipients=frozenset(self._hint_recipients()),
            has_backlog=self._has_backlog(),
            copied=self.handoff.copied,
            dropped_noeviction_writes=replicator.survivors.has_gap,
            discarded_list=replicator.given_up.discarded(),
            written=replicator.given_up.written() if is_between_terms else b"",
            missed=missed,
            delayed_ms=0 if missed is None else self.agreement.absences.delayed_ms(),
        )

    def has_missed_writes(self) -> bool:
        """Whether this node or another may lack writes or invalidations that this one must attend to."""
        return bool(self._hint_recipients()) or self._has_backlog() or self.invalidations.flusher.is_behind

    def has_dropped_hints(self) -> bool:
        replicator = self.replicator
        return replicator.hints.has_gap or replicator.missed.ends_delay or self.replica.fallback_keys.has_gap

    def _missed(self) -> bytes | None:
        """Returns `Progress.missed`. That takes time, so it is left out while all other nodes seem well."""
        current, keys = self.ownership.configuration, self.replicator.missed.keys
        seems_well = current.is_whole and current.members.isdisjoint(self.agreement.unreachable)
        if seems_well or not current.delays_rebalancing:
            return None
        if self.has_dropped_hints() or len(keys) > MAX_FINGERPRINTS:
            return None
        return first_list(keys, self.orphans.scanned)

    def _hint_recipients(self) -> set[str]:
        found = self.replicator.hint_recipients() | self.invalidations.catch_up.hint_recipients()
        if (
            self.orphans.due
            # The disk may lack range tombstones from the time in which this node was excluded.
            or self.invalidations.is_syncing
            or (self.disk.failure and self.ownership.stale_below and not self.ownership.is_well)
        ):
            found.add(self.node_id)
        return found

    def _has_backlog(self) -> bool:
        return (
            (self.ownership.configuration.rebalancing_delay is not None and self.replica.has_former_fallbacks)
            or self.reconciliation.is_pending
            or self.observer().has_backlog
            or self.invalidations.sender.has_backlog
        )
