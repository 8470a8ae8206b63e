"""Stores the entries that other nodes replicate or hand over to this one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from cacheservice.node.cluster.peers import Peers
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.operations import Change, bytes_in
from cacheservice.node.rebalancing.ownership import Warmup
from cacheservice.node.rebalancing.spare_replicas import SpareReplicas
from cacheservice.node.replication.hints import Hints
from cacheservice.node.shard.journal import Journal
from cacheservice.node.shard.shard import Shard

LARGEST_OVERHEAD = 2_048
"""Upper estimate for an entry's key, tags and bookkeeping, in bytes; most take much less.

A batch with this much free space per entry is accepted without checking each entry.
"""


class Replica:
    """Stores entries from other nodes; calls `on_unowned` if some do not belong on this node."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        peers: Peers,
        hints: Hints,
        on_unowned: Callable[[], None],
        spare_replicas: SpareReplicas,
        warmup: Warmup,
    ) -> None:
        self._warmup = warmup
        self._node_id = node_id
        self._shard = shard
        self._peers = peers
        self._hints = hints
        self._on_unowned = on_unowned
        self._spare_replicas = spare_replicas

    def apply_replicated(
        self, changes: Sequence[Change], sender: str, ring_epoch: int, timeout_ms: int
    ) -> MaybeDeferred[list[int]]:
        """Stores another node's writes; returns the version of each key afterwards, like `Shard.merge`.

        If the sender has a different ring, the other owners get hints for changes that are new here. A change
        that must be durable, but is not within the sender's `timeout_ms`, counts as not stored.
        """
        journal = self._shard.journal
        self._check_ownership(changes)
        if ring_epoch == self._peers.view.ring.epoch:
            versions = self._shard.merge_many(changes)
        else:
            versions = self._merge_and_hint(changes, sender)
        keys = [change.key for change in changes]
        if journal is None or not journal.needs_sync(keys):
            return versions
        return journal.wait_durable(versions, timeout_ms, partial(_reject_not_durable, journal, keys))

    def _merge_and_hint(self, changes: Sequence[Change], sender: str) -> list[int]:
        view = self._peers.view
        versions: list[int] = []
        for change in changes:
            known = self._shard.version(change.key)
            versions.append(self._shard.merge(change))
            if known < change.version == versions[-1]:
                for node_id in view.owners(change.key):
                    if node_id not in (self._node_id, sender):
                        self._hints.add(node_id, change.key)
        return versions

    def versions(self, keys: Sequence[str], *, are_used: bool, timeout_ms: int) -> MaybeDeferred[list[int]]:
        """Returns the known version of each key; with `are_used`, the keys count as read here."""
        if are_used:
            for key in keys:
                self._shard.store.warm(key)
        return self._when_durable(keys, self._shard.versions(keys), timeout_ms)

    def accept_handoff(
        self,
        changes: Sequence[Change],
        *,
        if_room: bool,
        may_be_old: bool,
        sender_entries: int,
        timeout_ms: int,
    ) -> MaybeDeferred[list[int]]:
        """Stores entries from another node's handoff; returns each key's version afterwards, 0 if refused.

        With `if_room`, or if this node is not the key's primary, an entry evicts only spare replicas.
        `may_be_old` means that other nodes may have later versions. The store prepares for `sender_entries`
        entries.
        """
        self._shard.store.reserve(sender_entries)
        versions = self.restore(changes, if_room=if_room, may_be_old=may_be_old)
        return self._when_durable([change.key for change in changes], versions, timeout_ms)

    def _when_durable(
        self, keys: Sequence[str], versions: list[int], timeout_ms: int
    ) -> MaybeDeferred[list[int]]:
        """Defers `versions` until the journaled keys are durable, as the sender may then drop its entries."""
        journal = self._shard.journal
        if journal is None or not journal.request_sync(keys):
            return versions
        return journal.wait_durable(versions, timeout_ms, partial(_reject_not_durable, journal, keys))

    def replay(self, changes: Sequence[Change]) -> list[int]:
        """Applies changes from this node's journal; returns the version of each key afterwards.

        Unlike `restore`, it evicts if necessary, because an older value must not survive.
        """
        self._warmup.mark_unverified([change.key for change in changes])
        return self._shard.merge_many(changes)

    def restore(
        self, changes: Sequence[Change], *, if_room: bool = True, may_be_old: bool = True
    ) -> list[int]:
        """Stores entries from a snapshot or handoff; returns each key's version afterwards, 0 if refused.

        See `accept_handoff` for `if_room` and `may_be_old`.
        """
        if may_be_old:
            self._warmup.mark_unverified([change.key for change in changes])
        self._check_ownership(changes)
        if not self._has_room(changes) or self._spare_replicas.are_refused(""):
            return [self._accept_one(change, if_room=if_room) for change in changes]
        return self._shard.merge_many(changes, cold=if_room)

    def restore_if_room(self, changes: Sequence[Change]) -> list[int]:
        """Stores snapshot entries while the node serves; new keys take only free memory. Returns versions."""
        shard = self._shard
        if self._has_room(changes):
            return shard.merge_many(changes, cold=True)
        return [
            shard.accept_handoff(change, if_room=not shard.holds(change.key), cold=True) for change in changes
        ]

    def _has_room(self, changes: Sequence[Change]) -> bool:
        """Whether all the changes certainly fit into the store without evictions."""
        store = self._shard.store
        size = bytes_in(changes) + LARGEST_OVERHEAD * len(changes)
        return len(store.parts) == 1 and store.has_room("", size)

    def _accept_one(self, change: Change, *, if_room: bool) -> int:
        key, packed = change.key, change.packed
        if packed is None or self._shard.holds(key):
            return self._shard.accept_handoff(change, if_room=if_room)
        # Even if the change is refused, a restore must not bring back an older entry of the key.
        self._shard.tombstones.written(key, change.version)
        is_primary = self._peers.view.ring.owns(self._node_id, (key,))
        if not is_primary and self._spare_replicas.are_refused(key):
            return 0
        if is_primary or not if_room:
            self._spare_replicas.make_room(key, len(packed))
        return self._shard.accept_handoff(change, if_room=if_room or not is_primary, cold=if_room)

    def _check_ownership(self, changes: Sequence[Change]) -> None:
        """Reports entries from nodes with a different view that do not belong on this node."""
        view = self._peers.view
        if view.before is not None:
            return
        keys = [change.key for change in changes]
        if not view.ring.holds(self._node_id, keys, view.ring.replication_factor):
            self._on_unowned()


def _reject_not_durable(
    journal: Journal, keys: Sequence[str], versions: list[int], failure: str
) -> list[int]:
    """Replaces by 0 the versions of the entries that had to be durable, after a failed journal sync."""
    not_durable = journal.errors(keys, failure)
    return [0 if row in not_durable else version for row, version in enumerate(versions)]
