"""Keeps a read-modify-write from carrying an entry's contents past an invalidation.

A range tombstone gets its version before it arrives here. A touch or an edit in between would give old
contents a higher version, and so save them. Therefore the new entry keeps the version that it derives from,
its *source version*, and range tombstones are compared with that. An entry gets one in three cases:

- An invalidation was announced, and covers the source. If it fails and its range tombstone still arrives
  later, that spares the edits that were made after the announcement had expired.
- A gradual flush covers the source. If the key's own moment in the flush has passed, the source version is
  that of the flush, and the entry is removed when the flush ends.
- The network may be partitioned, and the key is volatile. The other side announces nothing.
"""

from collections.abc import Sequence
from typing import Final

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.errors import NotReady
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.tombstones.filtered import FilterIndex
from cacheservice.node.tombstones.tombstones import (
    RANGE_TOMBSTONE_MS,
    RangeKind,
    RangeTombstone,
    RangeTombstones,
    plain_kind,
    range_tombstone_bytes,
    spares,
)
from cacheservice.store import Entry, PartitionedStore, Store, source_version_of, tags_of

JOIN_MS: Final = 5_000
"""How long after a node has joined it may turn out to come from the other side of a partition."""
MAX_ANNOUNCED_BYTES: Final = 16 << 20
"""Maximum memory of the announced range tombstones that a node keeps. It refuses further ones."""
_REMEMBERED_VERSIONS: Final = RANGE_TOMBSTONE_MS << LOGICAL_BITS


class Announcements:
    """The range tombstones that are on their way, each with this node's version when it was announced."""

    def __init__(self, clock: Clock, namespaces: Namespaces, budgets: Budgets) -> None:
        self._clock = clock
        self._namespaces = namespaces
        self._by_pattern: dict[str, list[tuple[RangeTombstone, int, str]]] = {}
        """Each range tombstone with the time at which its announcement expires, and its caller's account."""
        self._budget = budgets.add_held("announced invalidations", MAX_ANNOUNCED_BYTES)
        self._prefix_lengths: set[int] = set()
        self._filtered: FilterIndex[str] = FilterIndex(namespaces)

    def add(self, tombstones: Sequence[RangeTombstone], version: int, within_ms: int, account: str) -> None:
        """Expects the range tombstones for that long. Raises NotReady if there is no room for them."""
        until = self._clock.now_ms() + min(within_ms, RANGE_TOMBSTONE_MS)
        size = sum([range_tombstone_bytes(tombstone) for tombstone in tombstones])
        if size > max(0, self._budget.room(account)):
            raise NotReady("not invalidated: too many other tags and prefixes are being invalidated")
        self._budget.charge(account, size)
        for kind, pattern, _ in tombstones:
            self._by_pattern.setdefault(pattern, []).append(
                (RangeTombstone(kind, pattern, version), until, account)
            )
            self._filtered.add(pattern, pattern)
            if plain_kind(kind) is RangeKind.PREFIX:
                self._prefix_lengths.add(len(pattern))

    def arrived(self, tombstone: RangeTombstone) -> None:
        """Forgets the announcements whose entries the range tombstone removes."""
        rows = self._by_pattern.get(tombstone.pattern, [])
        self._keep(
            tombstone.pattern,
            [row for row in rows if row[0].kind is not tombstone.kind or row[0].version > tombstone.version],
        )

    def of_tenants(self) -> list[str]:
        """Returns the announced patterns of tenants."""
        return self._filtered.tenants.items()

    def prune(self) -> None:
        """Forgets the expired announcements."""
        now = self._clock.now_ms()
        for pattern, rows in list(self._by_pattern.items()):
            self._keep(pattern, [row for row in rows if now < row[1]])

    def _keep(self, pattern: str, rows: list[tuple[RangeTombstone, int, str]]) -> None:
        before = self._by_pattern.pop(pattern, [])
        if len(rows) != len(before):
            for tombstone, _, account in before:
                self._budget.charge(account, -range_tombstone_bytes(tombstone))
            for tombstone, _, account in rows:
                self._budget.charge(account, range_tombstone_bytes(tombstone))
        if rows:
            self._by_pattern[pattern] = rows
        elif before:
            self._filtered.remove(pattern, pattern)
        if not self._by_pattern:
            self._prefix_lengths.clear()

    def cover(self, key: str, tags: tuple[str, ...], source_version: int, now: int) -> bool:
        """Whether an invalidation in progress must remove such an entry."""
        if not self._by_pattern:
            return False
        names = [(RangeKind.TAG, tag) for tag in tags]
        names += [(RangeKind.PREFIX, key[:length]) for length in self._prefix_lengths]
        names += [(RangeKind.PREFIX, pattern) for pattern in self._filtered.covering(key)]
        return any(
            plain_kind(tombstone.kind) is kind and not spares(tombstone.kind, key, self._namespaces)
            for kind, pattern in names
            for tombstone, until, _ in self._by_pattern.get(pattern, [])
            if now < until and source_version <= tombstone.version
        )


class SourceVersions:
    """Decides the `Entry.source_version` of a primary's writes."""

    def __init__(
        self,
        store: Store | PartitionedStore,
        clock: Clock,
        tombstones: RangeTombstones,
        namespaces: Namespaces,
        budgets: Budgets,
    ) -> None:
        self.announcements = Announcements(clock, namespaces, budgets)
        self.is_split = False
        """Whether there may be a partition whose sides have not been merged."""
        self._store = store
        self._clock = clock
        self._range_tombstones = tombstones
        self._namespaces = namespaces
        self._joining_until = clock.now_ms()
        self._since = 0
        """While `_records_all`, the version at which that began."""

    def term_began(self, first_version: int, *, is_split: bool, has_new_member: bool) -> None:
        now = self._clock.now_ms()
        if not self._records_all(now):
            self._since = first_version
        self.is_split = is_split
        if has_new_member:
            self._joining_until = now + JOIN_MS

    def split_ended(self) -> None:
        """Notes that no other side of a partition can exist any longer."""
        self.is_split = False

    def _records_all(self, now: int) -> bool:
        return self.is_split or now < self._joining_until

    def is_known(self, entry: Entry) -> bool:
        """Whether a volatile entry was written while source versions were recorded for all edits."""
        return self._records_all(self._clock.now_ms()) and entry.version >= self._since

    def inherit(self, key: str, entry: Entry, source: int, now: int) -> None:
        """Sets the source version of a new entry. `source` is the lowest that its write has read, or 0."""
        entry.source_version = 0
        flush = self._range_tombstones.flushed_by(key, entry.tags, source) if source else 0
        if source and (
            flush
            or (self._records_all(now) and self._namespaces.of(key).guarantee is Guarantee.VOLATILE)
            or self.announcements.cover(key, entry.tags, source, now)
        ):
            floor = self._above_past_invalidations(key, entry, now)
            if flush:
                is_due = self._range_tombstones.above(key, entry.tags) >= flush - 1
                floor = min(floor, flush if is_due else flush - 1)
            source_version = max(source, floor)
            entry.source_version = source_version if source_version < entry.version else 0

    def _above_past_invalidations(self, key: str, entry: Entry, now: int) -> int:
        """Returns a source version that no past range tombstone covers.

        A source with another key or other tags may be older.
        """
        # Another node, or a disk, may still have range tombstones that this node has dropped or never had.
        unknown = max(
            self._range_tombstones.forgotten_for(key, entry.tags), entry.version - _REMEMBERED_VERSIONS
        )
        replaced = self._store.peek(key, now)
        if replaced is not None and tags_of(replaced) == entry.tags:
            unknown = min(unknown, source_version_of(replaced) - 1)  # It has survived them.
        return max(unknown, self._range_tombstones.above(key, entry.tags)) + 1
