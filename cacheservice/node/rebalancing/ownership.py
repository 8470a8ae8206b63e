"""Decides whether a node may serve a key: it must own the key and be up to date."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, NotReady, TooFewMembers
from cacheservice.node.cluster.peers import ClusterView, Peers
from cacheservice.node.shard.shard import Shard
from cacheservice.ring import Ring

MAX_HANDOFF_RECORDS = 10_000
MAX_RINGS = 8
MAX_UNVERIFIED_KEYS = 10_000
"""Maximum number of keys that are remembered because other nodes may have later versions."""


class Warmup:
    """Records which nodes have handed over everything that they held for this one.

    Until all of them have done so for the current ring, a key that is missing here may exist elsewhere. Of
    the keys that this node holds, only those that it has owned all the time are then certain to be up to
    date.
    """

    def __init__(self, node_id: str, view: ClusterView) -> None:
        self._node_id = node_id
        self._handoffs: dict[str, tuple[int, int]] = {}
        """By peer: the ring epoch of its last completed handoff, and this node's absence count then."""
        self._generation: int | None = None
        self._absences = 0
        self._rings: list[Ring] = []
        """All rings since this node was last up to date, oldest first; empty if any key may be outdated."""
        self._unverified: set[str] = set()
        """Keys received from nodes that may have missed writes of them."""
        self._view = view
        self.is_complete = False
        self.needs_read_repair = False
        """Whether others may have later versions of any key, because this node has restored a snapshot."""
        self.is_restoring = False
        """Whether this node restores entries while it serves, or has yet to compare them with the others'.

        Takes effect with the next change of the view.
        """
        self.view_changed(view)

    def view_changed(self, view: ClusterView) -> None:
        generation = view.membership_generations.get(self._node_id)
        if generation is not None and generation != self._generation:
            # A process that has just started holds nothing yet, so whatever it holds later is up to date.
            self._rings = [view.ring] if self._generation is None else []
            self._generation = generation
            self._absences = view.absences.get(self._node_id, 0)
        elif self._rings and self._rings[-1].epoch != view.ring.epoch:
            # After too many ring changes, any key may be outdated.
            self._rings = [*self._rings, view.ring] if len(self._rings) < MAX_RINGS else []
        self._view = view
        self._update_state()

    def handed_over(self, node_id: str, ring_epoch: int, absences: int) -> None:
        """Records that the node has handed over everything that it held for the ring of that epoch.

        `absences` is how often this node had dropped out of the cluster, as known when the handoff began.
        """
        self._handoffs.pop(node_id, None)
        self._handoffs[node_id] = (ring_epoch, absences)
        if len(self._handoffs) > MAX_HANDOFF_RECORDS:
            del self._handoffs[next(iter(self._handoffs))]
        self._update_state()

    def was_owner(self, key: str) -> bool:
        """Whether this node has owned the key since it was last up to date, and so missed no write of it."""
        return self._has_owned((key,), self._rings)

    def had_latest(self, keys: Collection[str]) -> bool:
        """Whether this node has owned all the keys until the current ring began, and missed no write."""
        return self._has_owned(keys, self._rings[:-1] or self._rings)

    def _has_owned(self, keys: Collection[str], rings: Collection[Ring]) -> bool:
        """Whether this node owns all the keys in all the rings, and none of them needs read repair."""
        return (
            bool(rings)
            and not self.needs_read_repair
            and self._unverified.isdisjoint(keys)
            and all(ring.holds(self._node_id, keys, ring.replication_factor) for ring in rings)
        )

    def mark_unverified(self, keys: Collection[str]) -> None:
        """Records that other nodes may have later versions of the keys than this node has received."""
        if not self.is_complete:
            self._unverified.update(keys)
            if len(self._unverified) > MAX_UNVERIFIED_KEYS:
                self._unverified.clear()
                self._rings = []

    def end_read_repair(self) -> None:
        """Clears `needs_read_repair`. Until the warm-up is complete, any key may still be outdated."""
        self.needs_read_repair = False
        if not self.is_complete:
            self._rings = []

    def finish_restore(self) -> None:
        """Records that the restored entries have been compared with other nodes, so the warm-up can end."""
        self.is_restoring = False
        self._update_state()

    def awaited(self) -> list[str]:
        """Returns the nodes that have not completed their handoff for the current ring."""
        return [other for other in self._view.others(self._node_id) if not self._has_handoff_from(other)]

    def _has_handoff_from(self, node_id: str) -> bool:
        epoch, absences = self._handoffs.get(node_id, (0, -1))
        return epoch == self._view.ring.epoch and absences >= self._absences

    def _update_state(self) -> None:
        others = self._view.others(self._node_id)
        self.is_complete = all(map(self._has_handoff_from, others)) and not (others and self.is_restoring)
        if self.is_complete:
            self._rings = [self._view.ring]
            self._unverified.clear()


SUSPENSION_MS = 1_000
"""Time without activity after which a node assumes that it was suspended.

It may then have missed writes for which other nodes have hints.
"""
READ_REPAIR_AFTER_PAUSE_MS = 5_000
"""How long a node uses read repair after a suspension, while other nodes send it the writes it missed."""
REFUSE_MS = 500
"""How long a node refuses writes after a suspension.

Requests that it reads then were sent while it was suspended, and their callers have long since turned to
another owner.
"""


class Ownership:
    """Decides which keys this node may serve without consulting other nodes.

    That depends on the ring, on completed handoffs, and on whether the process was suspended.
    """

    def __init__(
        self,
        node_id: str,
        min_members: int,
        shard: Shard,
        clock: Clock,
        peers: Peers,
        warmup: Warmup,
    ) -> None:
        self.lacks_fences = True
        """Whether this node may have missed invalidations."""
        self._node_id = node_id
        self._min_members = min_members
        self._shard = shard
        self._clock = clock
        self._peers = peers
        self._warmup = warmup
        self._active_at = clock.now_ms()
        self._read_repair_until = 0
        self._refuses_until = 0

    @property
    def has_replicas(self) -> bool:
        """Whether any key has other holders than this node."""
        view = self._peers.view
        return (
            view.ring.replication_factor > 1 and view.ring.failure_domain_count > 1
        ) or view.before is not None

    def ring_epoch(self) -> int:
        return self._peers.view.ring.epoch

    def owns(self, keys: Collection[str]) -> bool:
        """Whether this node is the primary of all the keys, and certainly up to date."""
        ring = self._peers.view.ring
        if len(ring.members) < 2:
            is_owner = bool(ring.members) and ring.members[0].node_id == self._node_id
        else:
            is_owner = ring.owns(self._node_id, keys)
        return is_owner and self.is_up_to_date_for(keys)

    def may_write(self, keys: Collection[str]) -> bool:
        """Whether this node is the primary of all the keys, certainly up to date, and accepts writes."""
        return self.owns(keys) and self.refusal() is None

    def is_up_to_date_for(self, keys: Iterable[str]) -> bool:
        """Whether no other node can have newer versions of the keys."""
        if self.is_up_to_date():
            return True
        return all(self.knows(key) for key in keys)

    def refusal(self) -> CacheServiceError | None:
        """Returns the reason why this node currently refuses writes; None if it accepts them."""
        if self.note_activity() < self._refuses_until and len(self._peers.view.ring.members) > 1:
            return NotReady("this node was suspended and is still catching up; try another node")
        members, required = len(self._peers.view.ring.members), self._min_members
        if members < required:
            return TooFewMembers(
                f"writes need {required} nodes in the ring (min_members), this node knows of {members}",
                members=str(members),
                min_members=str(required),
            )
        return None

    def is_up_to_date(self) -> bool:
        """Whether no other node can have a newer version of any key that this node owns."""
        return self.note_activity() >= self._read_repair_until and self._warmup.is_complete

    def note_activity(self) -> int:
        """Detects whether the process was suspended, and returns the current time. Must be called often."""
        now = self._clock.now_ms()
        if now - self._active_at > SUSPENSION_MS:
            self._read_repair_until = now + READ_REPAIR_AFTER_PAUSE_MS
            self._refuses_until = now + REFUSE_MS
            self.lacks_fences = True
        self._active_at = now
        return now

    def knows(self, key: str) -> bool:
        """Whether this node certainly missed no write of the key, even before all handoffs are complete."""
        return (
            self._active_at >= self._read_repair_until
            and self._shard.knows(key)
            and self._warmup.was_owner(key)
        )
