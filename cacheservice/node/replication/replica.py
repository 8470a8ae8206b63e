"""A node's role as a replica: stores the entries that other nodes replicate or hand over to it."""

from collections.abc import Callable, Sequence
from itertools import groupby

from cacheservice.clock import Clock
from cacheservice.errors import NotOnDisk, NotReady
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.batches.entry_block import EntryBlock, keys_and_versions
from cacheservice.node.changes import ABSENCE, CHECK, UNRESOLVED, WRITE, Change, bytes_in, contents_in
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.observer import CommitObserver
from cacheservice.node.rebalancing.colder import LARGE_BYTES, displace_colder, oldest_in_use
from cacheservice.node.rebalancing.hints import Hints, hint_budget
from cacheservice.node.rebalancing.plan import is_next_primary
from cacheservice.node.rebalancing.spare_replicas import SpareReplicas
from cacheservice.node.replication.replicator import Replicator
from cacheservice.node.shard import group_merging, large, merging
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import DOUBT_MS
from cacheservice.store import source_version_of
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import KEYS_PER_STEP

LARGEST_OVERHEAD = 4_096
"""Upper estimate for an entry's key, tags and bookkeeping, in bytes; most take much less.

A batch with this much free space per entry is accepted without checking each entry.
"""


class Replica:
    """Stores entries from their primaries. Methods with a `term` raise NotReady in any other term."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        namespaces: Namespaces,
        budgets: Budgets,
        scheduler: Scheduler,
        clock: Clock,
        ownership: Ownership,
        agreement: Agreement,
        spare_replicas: SpareReplicas,
        has_offers: Callable[[], bool],
        replicator: Replicator,
    ) -> None:
        """`has_offers` tells whether this node has yet to offer its writes from a network partition."""
        self.fallback_keys = Hints(hint_budget(budgets, "fallback keys"))
        """Keys that this node has stored as the fallback for an excluded owner."""
        self._former_fallbacks: list[dict[str, None]] = []
        """Fallback keys whose owners may have caught up. Their entries are yet to be dropped."""
        self._former_below = 0
        """Entries of `_former_fallbacks` from this version on were written later, and stay."""
        self.observer = CommitObserver()
        self._node_id = node_id
        self._shard = shard
        self._namespaces = namespaces
        self._scheduler = scheduler
        self._clock = clock
        self._ownership = ownership
        self._agreement = agreement
        self._spare_replicas = spare_replicas
        self._has_offers = has_offers
        self._replicator = replicator
        self._refused_until = clock.now_ms()

    @property
    def refuses_in_doubt(self) -> bool:
        """Whether this node has lately refused entries that an evicted range tombstone may cover."""
        return self._clock.now_ms() < self._refused_until and self._shard.range_tombstones.has_doubts()

    @property
    def has_former_fallbacks(self) -> bool:
        """Whether entries that this node held as a fallback have yet to be dropped."""
        return len(self._former_fallbacks) > 0

    def apply_replicated(
        self, changes: Sequence[Change], sender: str, term: int, timeout_ms: int
    ) -> MaybeDeferred[list[int]]:
        """Stores a primary's writes; returns the version of each key afterwards, like `merging.merge`.

        A change that must be durable, but is not within the sender's `timeout_ms`, counts as not stored.
        """
        self._agreement.admit(sender, term)
        changes = self._without_doubts(changes)
        ownership, disk = self._ownership, self._shard.disk
        keys = [change.key for change in changes]
        if not ownership.is_stable:
            for key in keys:
                holders = ownership.holders(key)
                self._replicator.missed.written(key, holders)
                if self._node_id not in holders.owners:
                    self.fallback_keys.add(key)
            if ownership.configuration.is_moving and not ownership.configuration.is_partial:
                # Otherwise these writes would evict the entries that this node is about to serve.
                deserving = [key for key in keys if self._deserves_room(key, is_hot=True)]
                self._spare_replicas.make_room_for_batch(deserving, 2 * bytes_in(changes))
        if self._replicator.forked.is_listing:
            self._replicator.forked.received(changes)
        if self._replicator.given_up.is_listing:
            self._replicator.given_up.add(changes)
        if self._replicator.survivors.is_listing:
            self._replicator.survivors.add(changes)
        self.observer.received(sender, changes)
        self._shard.unconfirmed.release(sender, changes)
        if disk.refuses(keys):
            # A change that builds on a lost record could bring a part of its transaction to the disk.
            awaits_disk = self._namespaces.awaits_disk
            others = [change for change in changes if not awaits_disk(change.key)]
            merged = iter(self._merge_all(others, sender))
            return [NOT_DURABLE if awaits_disk(key) else next(merged) for key in keys]
        return disk.when_durable(keys, self._merge_all(changes, sender), timeout_ms, _reject_not_durable)

    def _without_doubts(self, changes: Sequence[Change]) -> Sequence[Change]:
        """Returns the changes, with an absence for each entry that an evicted range tombstone may cover.

        Raises NotReady if such an entry must not be lost. The sender tries again if it still has the entry.
        """
        shard = self._shard
        if not shard.range_tombstones.has_doubts():
            return changes
        certain = list(changes)
        for row, change in enumerate(changes):
            key, packed = change.key, change.head
            if (
                packed
                and shard.range_tombstones.is_in_doubt(key, packed)
                and not shard.holds(key, change.version)
            ):
                policy = self._namespaces.of(key)
                if policy.journal or not policy.evicts or policy.guarantee is not Guarantee.VOLATILE:
                    self._refused_until = self._clock.now_ms() + DOUBT_MS
                    raise NotReady("this node gets more invalidations than it can remember; raise max_memory")
                certain[row] = change.with_entry(None)
                certain[row].kind = ABSENCE
        return certain

    def _merge_all(self, changes: Sequence[Change], sender: str) -> list[int]:
        if any(change.group is not None for change in changes):
            runs = groupby(changes, lambda change: change.group)
            versions = [version for _, run in runs for version in self._merge_group(list(run), sender)]
        else:
            versions = self._merge(changes)
        for row, change in enumerate(changes):
            if not versions[row] and change.version > self._shard.latest_version:
                # The clocks differ too much to store this version, or to remember it.
                versions[row] = merging.reject(self._shard, change.key, self._shard.next_version())
            elif change.kind == CHECK and change.version < versions[row] < self._ownership.first_version:
                versions[row] = 0  # Makes the primary send the whole entry, to replace the one here.
        return versions

    def _merge(self, changes: Sequence[Change]) -> list[int]:
        if not self._ownership.is_stable and self._has_offers():
            return [self._merge_or_postpone(change) for change in changes]
        return merging.merge_many(self._shard, self._discard_unacknowledged(changes))

    def _merge_group(self, changes: list[Change], sender: str) -> list[int]:
        """Merges changes that have the same `GroupMark`, or none. A replica in line stores all or none."""
        mark, holders = changes[0].group, self._ownership.holders(changes[0].key)
        if mark is None or self._node_id not in holders.in_line:
            return self._merge(changes)
        if self._node_id in holders.in_sync[:-1]:
            keys = [change.key for change in changes]
            self._shard.unconfirmed.receive(sender, mark.version, keys, mark.confirmed_below)
        changes = group_merging.resolved(self._shard, changes)
        if all(change.kind != UNRESOLVED for change in changes):
            self._discard_unacknowledged(changes)
        return group_merging.merge(self._shard, changes)

    def _merge_or_postpone(self, change: Change) -> int:
        """Merges a change, unless it is old and could replace a write that this node has yet to offer.

        An old change carries a state from an earlier term, or an edit of one. It is confirmed without being
        stored, and leaves a hint, so that the key's state is sent again before this node counts as in sync.
        """
        key, packed, ownership = change.key, change.head, self._ownership
        is_durable = self._namespaces.awaits_disk(key)
        written = change.version if packed is None or is_durable else source_version_of(packed)
        is_old = change.kind != WRITE or written < ownership.first_version
        if is_old and not (ownership.is_strict(key) or self._node_id in ownership.holders(key).in_sync):
            self._replicator.hints.add(key)
            return change.version
        return merging.merge(self._shard, self._discard_unacknowledged((change,))[0])

    def _discard_unacknowledged(self, changes: Sequence[Change]) -> Sequence[Change]:
        """Discards the writes of earlier terms that the primary lacks, so that its older state can be merged.

        Such writes were never acknowledged. Returns the changes to merge. A large collection among them has
        been rebuilt already, because its base may be the discarded entry.
        """
        first_version = self._ownership.first_version
        for row, change in enumerate(changes):
            if change.version >= first_version or change.kind == CHECK:
                continue
            held = self._shard.version(change.key)
            # An absence that stands for a large collection may arrive after the collection.
            is_same = held == change.version and (
                change.kind == ABSENCE or merging.holds_value_of(self._shard, change)
            )
            if (
                change.version <= held < first_version
                and not is_same
                and not self._ownership.holders(change.key).is_merging
            ):
                resolved = large.resolved(self._shard, change)
                if resolved is not change:
                    changes = [*changes[:row], resolved, *changes[row + 1 :]]
                if resolved.kind != UNRESOLVED:
                    self._shard.discard(change.key, is_replaced=True)
        return changes

    def term_began(self, before: Configuration) -> None:
        """Drops the entries that this node held as a fallback, once their owners have caught up."""
        ownership, fallback_keys = self._ownership, self.fallback_keys
        current = ownership.configuration
        is_new_handoff = current.handoff != before.handoff
        has_recovered = not (current.lagging and before.lagging <= current.lagging)
        if ownership.joined and (is_new_handoff or (has_recovered and not fallback_keys.has_gap)):
            self._former_fallbacks.extend(fallback_keys.clear())
            self._former_below = ownership.first_version
            if is_new_handoff and self._former_fallbacks:
                ownership.stale_below = ownership.first_version  # It may have missed writes of them.
            self._drop_former_fallbacks()

    def _drop_former_fallbacks(self) -> None:
        """Drops some of the entries, and queues a step for the rest. If excluded, waits for a later term."""
        shard, buckets = self._shard, self._former_fallbacks
        for _ in range(KEYS_PER_STEP):
            if not (buckets and self._ownership.joined):
                return
            key = buckets[-1].popitem()[0]
            if not buckets[-1]:
                buckets.pop()
            holders, version = self._ownership.holders(key), shard.version(key)
            if holders.has_lagging and self._node_id not in holders.owners:
                self.fallback_keys.add(key)
            elif holders.primary and self._node_id not in holders.owners and version < self._former_below:
                shard.drop_unowned(key)
            else:  # It may be a temporary replica now. A partial handoff verifies only the listed keys.
                self._replicator.missed.written(key, holders)
        self._scheduler.call_soon("repair", self._drop_former_fallbacks)

    def versions(
        self, keys: Sequence[str], sender: str, term: int, *, are_used: bool, timeout_ms: int
    ) -> MaybeDeferred[list[int]]:
        """Returns the known version of each key; with `are_used`, the keys count as read here."""
        self._agreement.admit(sender, term)
        self._ownership.drop_stale(keys)
        if are_used:
            for key in keys:
                self._shard.store.warm(key)
        versions = self._shard.versions(keys)
        if self._ownership.configuration.is_moving and self._shard.tombstones.may_exist:
            # An absence leaves a tombstone with the removed entry's version, which must not verify a copy.
            for row, key in enumerate(keys):
                holders = self._ownership.holders(key)
                if holders.primary == self._node_id and sender not in holders.in_sync:
                    versions[row] = self._shard.stored_version(key)
        if self._ownership.configuration.merges_noeviction:
            versions = self._replicator.survivors.with_listed(keys, versions)
        if self._shard.disk.failure and all(map(self._ownership.is_primary, keys)):
            return versions  # The sender only verifies its copies, so that it can take over from this node.
        return self._shard.disk.when_durable(keys, versions, timeout_ms, _reject_not_durable, is_handoff=True)

    def accept_handoff(
        self,
        changes: Sequence[Change],
        sender: str,
        term: int,
        *,
        if_room: bool,
        sender_entries: int,
        timeout_ms: int,
    ) -> MaybeDeferred[list[int]]:
        """Stores entries from another node's handoff; returns each key's version afterwards, 0 if refused.

        With `if_room`, or if this node will not be the key's primary, an entry evicts only spare replicas.
        Its next primary also evicts colder entries; see colder.py.
        Outside a handoff, it evicts nothing with `if_room`, and otherwise spare replicas first.
        The store prepares for `sender_entries` entries.
        """
        self._agreement.admit(sender, term)
        if self._has_offers():
            raise NotReady("this node is still merging writes that it accepted during a partition")
        keys, _ = keys_and_versions(changes)
        survivors = self._replicator.survivors
        if survivors.is_due and any(map(survivors.is_merging, keys)):
            raise NotReady("this node is still dropping its outdated entries")
        if self._shard.disk.refuses(keys):
            return [NOT_DURABLE] * len(keys)
        self._shard.store.reserve(sender_entries)
        if isinstance(changes, EntryBlock) and self._needs_no_decision(changes):
            versions = merging.add_unknown(self._shard, changes, cold=if_room)
            if rest := [changes[row] for row, version in enumerate(versions) if not version]:
                merged = iter(self._accept(rest, sender, if_room=if_room))
                versions = [version or next(merged) for version in versions]
        else:
            versions = self._accept(list(changes), sender, if_room=if_room)
        return self._shard.disk.when_durable(keys, versions, timeout_ms, _reject_not_durable, is_handoff=True)

    def _needs_no_decision(self, block: EntryBlock) -> bool:
        """Whether all entries are small and have room, and none can be in doubt."""
        sizes = [len(each) for each in block.entries]
        return (
            max(sizes, default=0) < LARGE_BYTES
            and self._fits(block.keys, sum(sizes))
            and not (self._spare_replicas.are_any_refused() or self._shard.range_tombstones.has_doubts())
        )

    def _accept(self, sent: Sequence[Change], sender: str, *, if_room: bool) -> list[int]:
        changes = self._discard_unacknowledged(self._without_doubts(sent))
        current = self._ownership.configuration
        if current.is_moving:
            versions = self.restore(changes, if_room=if_room, is_drain=not current.is_in_target(sender))
            if if_room and 0 in versions:
                self._displace_for_small(changes, versions)
        else:  # Outside a handoff, only anti_entropy.py sends entries.
            versions = self.restore_if_room(changes) if if_room else self._restore_read(changes)
        if changes is not sent:  # The sender would never offer a confirmed entry again.
            versions = [
                0 if changes[row].kind == ABSENCE != sent[row].kind else each
                for row, each in enumerate(versions)
            ]
        self._shard.count_dropped_copies(versions.count(0))
        return versions

    def stage(
        self, key: str, part: bytes, sender: str, *, size: int, if_room: bool, colder_below: int
    ) -> list[int] | None:
        """Keeps a part of a large collection until all have come; see `Transport.stage`.

        Raises InvalidArgument if the part is damaged.
        """
        current, evicts = self._ownership.configuration, not if_room
        if current.is_moving and self._namespaces.awaits_disk(key):
            evicts = self._may_evict_for_durable(key, is_drain=not current.is_in_target(sender))

        def make_room() -> None:
            if current.is_moving or (evicts and self._shard.part(key).evicts):
                self._make_room(key, size, is_hot=evicts)
            if not evicts and self._may_displace(key):
                displace_colder(self._shard, key, size, colder_below, self._ownership.is_primary)

        revisions = large.stage(self._shard, key, sender, part, size, evicts=evicts, make_room=make_room)
        if revisions is None:
            self._shard.count_dropped_copies(1)
        return revisions

    def _make_room(self, key: str, size: int, *, is_hot: bool) -> None:
        if self._deserves_room(key, is_hot=is_hot):
            self._spare_replicas.make_room(key, size)

    def _deserves_room(self, key: str, *, is_hot: bool) -> bool:
        """Whether spare replicas go for the entry: it is hot, or this node will be its primary."""
        return (is_hot and self._shard.part(key).evicts) or self._is_next_primary(key)

    def _may_displace(self, key: str) -> bool:
        """Whether an entry may evict colder ones: a handoff brings the copy that will be read."""
        current, namespaces = self._ownership.configuration, self._namespaces
        if not current.is_moving or (current.is_partial and not namespaces.of(key).is_retained):
            return False  # A node that stops for a restart keeps it, and the colder ones would be lost.
        return self._is_next_primary(key) and not namespaces.awaits_disk(key)

    def _displace_for_small(self, changes: Sequence[Change], versions: list[int]) -> None:
        """Stores refused entries in place of ones that are colder than all of them. Updates `versions`."""
        shard = self._shard
        by_part: dict[str, list[int]] = {}
        for row, change in enumerate(changes):
            is_refused = change.packed is not None and not versions[row]
            if is_refused and not self._is_large(change) and self._may_displace(change.key):
                by_part.setdefault(shard.store.part_of(change.key), []).append(row)
        for rows in by_part.values():
            refused = [changes[row] for row in rows]
            key = refused[0].key
            size = sum([shard.part(key).cost(each.key, each.packed) for each in refused if each.packed])
            below = min(oldest_in_use(shard, key), *[each.version for each in refused])
            if displace_colder(shard, key, size, below, self._ownership.is_primary):
                for row in rows:
                    versions[row] = merging.accept_handoff(shard, changes[row], if_room=True, cold=True)

    def _is_large(self, change: Change) -> bool:
        return change.size >= LARGE_BYTES or self._is_staged(change.key)

    def _is_staged(self, key: str) -> bool:
        return self._shard.staging.bytes > 0 and len(self._shard.staging.all_of(key)) > 0

    def _is_next_primary(self, key: str) -> bool:
        return is_next_primary(self._node_id, self._ownership.holders(key))

    def restore(
        self, changes: Sequence[Change], *, if_room: bool = True, is_drain: bool = False
    ) -> list[int]:
        """Stores entries from a snapshot or handoff; returns each key's version afterwards, 0 if refused.

        See `accept_handoff` for `if_room`. `is_drain` means that the sender is leaving.
        """
        has_large = if_room and any(map(self._is_large, changes))
        if has_large or not self._has_room(changes) or self._spare_replicas.are_any_refused():
            return [self._accept_one(change, if_room=if_room, is_drain=is_drain) for change in changes]
        return merging.merge_many(self._shard, changes, cold=if_room)

    def restore_if_room(self, changes: Sequence[Change]) -> list[int]:
        """Stores entries while the node serves; new keys take only free memory. Returns their versions."""
        shard = self._shard
        if self._has_room(changes):
            return merging.merge_many(shard, changes, cold=True)
        return [
            merging.accept_handoff(shard, change, if_room=not shard.holds(change.key), cold=True)
            for change in changes
        ]

    def _restore_read(self, changes: Sequence[Change]) -> list[int]:
        """Stores second copies of entries that are being read, in place of spare replicas.

        Only where those are rare do they evict as writes do, or the next crash would lose all hot entries.
        """
        versions: list[int] = []
        for change in changes:
            self._make_room(change.key, change.size + contents_in((change,)), is_hot=True)
            versions.append(merging.merge(self._shard, change))
            self._shard.store.warm(change.key)
        return versions

    def _has_room(self, changes: Sequence[Change]) -> bool:
        return self._fits([change.key for change in changes], bytes_in(changes) + contents_in(changes))

    def _fits(self, keys: list[str], size: int) -> bool:
        """Whether entries with `size` bytes in all certainly fit into the store without evictions."""
        store = self._shard.store
        names = {""} if len(store.parts) == 1 else {store.part_of(key) for key in keys}
        return all(store.parts[name].has_room("", size + LARGEST_OVERHEAD * len(keys)) for name in names)

    def _may_evict_for_durable(self, key: str, *, is_drain: bool) -> bool:
        """Whether a journaled entry that arrives in a handoff may evict other entries.

        It may, unless the sender is leaving (`is_drain`) and the key is new to a journaled partition that has
        never evicted. All nodes may be stopping in turn, and that must not cost journaled entries.
        """
        shard = self._shard
        is_shared = not self._namespaces.awaits_disk(f"{shard.store.part_of(key)}:")
        return not is_drain or is_shared or shard.holds(key) or shard.part(key).stats.evictions > 0

    def _accept_one(self, change: Change, *, if_room: bool, is_drain: bool) -> int:
        key, packed, shard = change.key, change.packed, self._shard
        if self._namespaces.awaits_disk(key):
            evicts = self._may_evict_for_durable(key, is_drain=is_drain)
            return merging.accept_handoff(shard, change, if_room=not evicts)
        if packed is None or self._shard.holds(key) or self._ownership.is_strict(key):
            return merging.accept_handoff(self._shard, change, if_room=if_room)
        # Even if the change is refused, a restore must not bring back an older entry of the key.
        self._shard.tombstones.written(key, change.version)
        is_primary = self._is_next_primary(key)
        if (
            not is_primary
            and self._spare_replicas.are_refused(key)
            and not merging.is_protected(shard, change)
        ):
            return 0
        size = len(packed) + contents_in((change,))
        self._make_room(key, size, is_hot=not if_room)
        if if_room and self._is_large(change) and self._may_displace(key):
            # It must not be the next victim while colder entries stay. Staged parts have their room already.
            has_colder = displace_colder(shard, key, size, change.version, self._ownership.is_primary)
            return merging.accept_handoff(
                shard, change, if_room=not self._is_staged(key), cold=not has_colder
            )
        return merging.accept_handoff(self._shard, change, if_room=if_room or not is_primary, cold=if_room)


def _reject_not_durable(versions: list[int], not_durable: dict[int, NotOnDisk]) -> list[int]:
    """Replaces by NOT_DURABLE the versions of the entries that had to be durable, after a failed sync."""
    return [NOT_DURABLE if row in not_durable else version for row, version in enumerate(versions)]
