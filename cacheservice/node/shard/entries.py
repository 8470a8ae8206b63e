"""What a node holds of each key: an entry or a tombstone, with its version. It merges others' changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random

from cacheservice.clock import Clock, HybridLogicalClock
from cacheservice.errors import ResourceExhausted
from cacheservice.node.budgets import Budgets
from cacheservice.node.collections.edit import Patch
from cacheservice.node.operations import Change, GetOutcome, NotStored
from cacheservice.node.shard.compression import Compression
from cacheservice.node.shard.journal import Journal
from cacheservice.node.shard.leases import Leases, version_in
from cacheservice.node.shard.tombstones import Fence, Fences, Tombstones
from cacheservice.store import (
    Freshness,
    HeldEntry,
    Packed,
    PartitionedStore,
    Store,
    dead_before,
    freshness,
    is_absent,
    is_collection,
    pack,
    tags_of,
    value_of,
    value_start,
    version_of,
    versions_of,
)


class VersionedEntries:
    """The entries of a node by key and version. Each operation is a single step, which waits for nothing."""

    def __init__(
        self,
        store: Store | PartitionedStore,
        compression: Compression,
        clock: Clock,
        random: Random,
        budgets: Budgets | None = None,
    ) -> None:
        self.store = store
        self.compression = compression
        """Expands what is read from the store. Version, times and tags can be read without it."""
        self.budgets = budgets or Budgets()
        self.fences = Fences(clock, self.budgets)
        self.leases = Leases(clock, random, self.budgets)
        self.tombstones = Tombstones(clock, self.budgets)
        self.on_change: Callable[[str, int], None] | None = None
        """Called with the key and version after each write and removal here."""
        self.journal: Journal | None = None
        """Notes them, if any namespace has a journal."""
        self._clock = clock
        self._versions = HybridLogicalClock(clock)

    def merge(self, change: Change, *, cold: bool = False) -> int:
        """Applies a change made on another node, unless this one has a newer version.

        Returns the version held afterwards: that of the change, a higher one, or 0 if the entry does not fit
        or has been invalidated. The result does not depend on the order in which changes arrive: the higher
        version wins; if equal, a removal wins, then the larger value. With `cold`, an entry whose key is new
        here is the next to be evicted.
        """
        return self.merge_many((change,), cold=cold)[0]

    def merge_many(self, changes: Sequence[Change], *, cold: bool = False) -> list[int]:
        """Applies the changes in order; see `merge`."""
        now, has_fences = self._clock.now_ms(), len(self.fences) > 0
        observed = -1
        versions: list[int] = []
        for change in changes:
            if change.version > observed and self._versions.observe(change.version):
                observed = change.version
            versions.append(self._merge(change, now, has_fences, cold) if change.version <= observed else 0)
        return versions

    def _merge(self, change: Change, now: int, has_fences: bool, cold: bool) -> int:
        key, version, packed = change.key, change.version, change.packed
        current = self.store.peek(key, now)
        if has_fences and self.fences.above(key, tags_of(packed) if packed else ()) >= version:
            if current is not None and version_of(current) < version:
                # The entry here was overwritten before the newer one was invalidated.
                self.remove(key, version)
            self.tombstones.written(key, version)
            return 0
        tombstones = self.tombstones
        removed_at = tombstones.version(key) if tombstones.may_exist or tombstones.keeps else 0
        if removed_at >= version:
            return removed_at
        if current is not None and not self._wins(version, packed, current):
            return version_of(current)
        if packed is None:
            self.remove(key, version)
            return version
        if change.patch is not None:
            packed = None if current is None else _patched(change.patch, packed, current)
            if packed is None:
                # The sender then sends the whole entry.
                return 0 if current is None else version_of(current)
        try:
            self.put(key, version, packed, cold, change.held)
        except ResourceExhausted:
            # The older entry must not be served once the newer one is acknowledged elsewhere.
            self.store.delete(key)
            tombstones.written(key, version)
            if self.journal is not None:
                self.journal.wrote(key, packed)
            if self.on_change is not None:
                self.on_change(key, version)
            return 0
        return version

    def changes_in(self, found: Sequence[tuple[str, bytes]]) -> list[Change]:
        """Returns what replicas need to hold these packed entries; leaves out dead ones."""
        dead = dead_before(self._clock.now_ms() + 1)
        held = [packed for _, packed in found]
        versions = versions_of(held)
        entries = self.compression.expand_all_later(held)
        return [
            Change(item[0], versions[place], entries[place])
            for place, item in enumerate(found)
            if item[1] >= dead
        ]

    def removals(self) -> list[Change]:
        """Returns what replicas need to hold the same tombstones."""
        versions = [(key, self.tombstones.version(key)) for key in self.tombstones.keys()]  # noqa: SIM118
        return [Change(key, version, None) for key, version in versions if version]

    def change(self, key: str) -> Change | None:
        """Returns what a replica needs to hold the same for `key`; None if nothing is known about it."""
        packed = self.store.peek(key, self._clock.now_ms())
        if packed is not None:
            return Change(key, version_of(packed), self.compression.expand_later(packed))
        removed_at = self.tombstones.version(key)
        return Change(key, removed_at, None) if removed_at else None

    @property
    def latest_version(self) -> int:
        """No write, removal or invalidation that this node has seen has a higher version."""
        return self._versions.latest

    def reading(self) -> int:
        """Returns a version above all that were assigned or seen here."""
        return self._versions.next()

    @property
    def too_far_ahead(self) -> int:
        """Number of versions that showed that some node's clock is more than a minute ahead of this one's."""
        return self._versions.too_far_ahead

    def fence(self, fence: Fence) -> bool:
        """Rejects entries that the fence covers from now on; returns False if it has no effect.

        Entries that are already here must be removed by the caller.
        """
        is_new = self._versions.observe(fence.version) and self.fences.add(fence)
        if is_new and self.journal is not None:
            self.journal.fenced(fence)
        return is_new

    def version(self, key: str) -> int:
        """Returns the known version of the key, which may have been removed; 0 if nothing is known."""
        return self._held_version(key) or self.tombstones.version(key)

    def versions(self, keys: Sequence[str]) -> list[int]:
        """Calls `version` for each key; returns the results in the same order."""
        now = self._clock.now_ms()
        peek = self.store.peek
        held = versions_of([peek(key, now) for key in keys])
        return [version or self.tombstones.version(key) for key, version in zip(keys, held, strict=True)]

    def why_void(self, key: str, token: bytes, tags: Sequence[str]) -> NotStored | None:
        """Returns why a value that was loaded with this lease must not be stored, or None."""
        given = version_in(token)
        if given <= max(
            self.version(key), self.fences.above(key, tags), self.fences.forgotten_for(key, tags)
        ):
            return NotStored.LEASE_VOID if given else NotStored.LEASE_UNKNOWN
        return None if self.leases.is_held_with(key, token) else NotStored.LEASE_UNKNOWN

    def drop(self, key: str, version: int) -> bool:
        """Drops an entry that other nodes own, if it still has that version. Leaves no tombstone."""
        return self._held_version(key) == version and self.store.drop(key)

    def let_go(self, key: str, version: int) -> bool:
        """Like `drop`, for an entry that this node does not own any longer.

        Whatever happens to it from now on is not reported here, so it must not come back from the journal.
        """
        is_dropped = self.drop(key, version)
        if is_dropped and self.journal is not None:
            self.journal.let_go(key, version)
        return is_dropped

    def accept_handoff(self, change: Change, *, if_room: bool, cold: bool = False) -> int:
        """Like `merge`, but with `if_room` it returns 0 for an entry that would evict another one."""
        packed = change.packed if if_room else None
        if packed is not None and not self.store.has_room(change.key, len(packed)):
            return 0
        return self.merge(change, cold=cold)

    def holds(self, key: str, least_version: int = 0) -> bool:
        """Whether this node holds an entry with at least that version."""
        return self._held_version(key) >= max(1, least_version)

    def knows(self, key: str) -> bool:
        """Whether this node holds an entry or a tombstone for the key."""
        return self.version(key) > 0

    def bump_version(self, change: Change, version: int) -> Change | None:
        """Gives a change made here a version above `version`; returns None if it was overwritten since.

        Used when a replica holds a later version: this node missed a write, and its own write, which was made
        after that one, must not lose against it.
        """
        if self.version(change.key) != change.version:
            return None
        self._versions.observe(version)
        newer = self._versions.next()
        entry = change.entry
        if entry is None:
            self.remove(change.key, newer)
            return Change(change.key, newer, None)
        return Change(change.key, newer, self.put(change.key, newer, pack(replace(entry, version=newer))))

    def put(
        self, key: str, version: int, packed: Packed, cold: bool = False, sent: HeldEntry | None = None
    ) -> Packed | HeldEntry:
        """Stores an entry with a new version, and returns it as it is held.

        For `sent`, see Compression.press. Raises EntryTooLarge, and then has changed nothing.
        """
        compression = self.compression
        held = compression.press(key, packed, sent) if compression.is_on else packed
        self.store.set(key, held, cold)
        # The key has a value again, so its tombstone and a lease to load it are obsolete.
        if self.tombstones.may_exist:
            self.tombstones.forget(key)
        if self.tombstones.keeps:
            self.tombstones.written(key, version)
        if self.leases.may_exist:
            self.leases.settle(key)
        if self.journal is not None:
            self.journal.wrote(key, packed)
        if self.on_change is not None:
            self.on_change(key, version)
        return packed if held is packed else compression.expand_later(held)

    def remove(self, key: str, version: int) -> None:
        """Removes the entry, if there is one, at a new version."""
        self.store.delete(key)
        self.add_tombstone(key, version)
        if self.on_change is not None:
            self.on_change(key, version)

    def add_tombstone(self, key: str, version: int) -> None:
        """Records a tombstone for the key."""
        self.tombstones.add(key, version)
        if self.journal is not None:
            self.journal.removed(key, version)
        if self.leases.may_exist:
            self.leases.settle(key)

    def _held_version(self, key: str) -> int:
        """Returns the version of the entry held here; 0 if there is none."""
        packed = self.store.peek(key, self._clock.now_ms())
        return version_of(packed) if packed is not None else 0

    def _wins(self, version: int, packed: Packed | None, current: bytes) -> bool:
        """Whether a change replaces the entry that is held."""
        held = version_of(current)
        if version != held:
            return version > held
        return packed is None or value_of(packed) > value_of(self.compression.expand(current))


def _patched(patch: Patch, head: bytes, current: bytes) -> Packed | None:
    """Returns the new entry, of which `head` lacks the value; None if the patch is for another one."""
    if version_of(current) != patch.base or not is_collection(current):
        return None
    patched = patch.applied(head, memoryview(current)[value_start(current) :])
    return None if patched is None else Packed(patched)


def outcome_of(packed: bytes | None, now: int) -> GetOutcome:
    """Returns the outcome of a read for which the store has returned `packed`."""
    if packed is None:
        return GetOutcome.MISS
    found = freshness(packed, now)
    if found is Freshness.FRESH:
        return GetOutcome.ABSENT if is_absent(packed) else GetOutcome.HIT
    return GetOutcome.STALE if found is Freshness.STALE else GetOutcome.MISS


def is_there(packed: bytes, now: int) -> bool:
    """Whether an entry returned by the store counts as present for conditional operations."""
    return outcome_of(packed, now) in (GetOutcome.HIT, GetOutcome.STALE)
