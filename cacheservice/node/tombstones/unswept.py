"""Hides the entries that range tombstones cover from every access, until a sweep has removed them.

So an invalidation holds at once, however large the store is. Without a sweep, the store checks nothing.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from cacheservice.key_filters import prefix_of, tenant_in
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.filtered import FilterIndex
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone, group_of, plain_kind, spares
from cacheservice.store import Store, source_version_of, tags_of


class Listeners(Protocol):
    """Those who hear of the entries that an invalidation hides or removes; see `ChangeFeed`."""

    on_removal: list[Callable[[str], None]]

    def hidden(self, tombstones: list[RangeTombstone]) -> None: ...

    def invalidated(self, tombstone: RangeTombstone) -> None: ...


class Sweep:
    """The removal of the entries that some range tombstones cover. These have one kind and version."""

    def __init__(
        self, tombstones: list[RangeTombstone], counts: Callable[[str, RangeTombstone], bool]
    ) -> None:
        """`counts` gets each removed key with its range tombstone, and says whether it adds to `removed`."""
        self.tombstones = tombstones
        self.counts = counts
        self.removed: dict[str, int] = {}
        """By tag or prefix."""
        self.is_published = False
        """Whether the change feed has been told that the entries are gone."""


class _Row:
    def __init__(self, tombstone: RangeTombstone, sweep: Sweep) -> None:
        self.tombstone = tombstone
        self.version = tombstone.version
        self.sweep = sweep


class Unswept:
    """The range tombstones whose entries the store may still hold. Unlike their table, it drops none."""

    def __init__(self, parts: list[Store], namespaces: Namespaces, changes: Listeners) -> None:
        self.is_empty = True
        self.unpublished = 0
        """Number of sweeps whose keys the change feed gets one by one."""
        self._parts = parts
        self._namespaces = namespaces
        self._changes = changes
        self._groups: dict[tuple[int, RangeKind], dict[str, _Row]] = {}
        """The highest range tombstone of each pattern, by `group_of`."""
        self._by_length: list[tuple[int, dict[str, _Row]]] = []
        """The same without their kinds, which is faster to go through."""
        self._filtered: FilterIndex[_Row] = FilterIndex(namespaces)
        self._hidden: dict[Callable[[str, bytes], bool], Callable[[str], None]] = {}
        for part in parts:
            part.on_invalid = self._removed

    def begin(self, sweep: Sweep) -> None:
        self.unpublished += 1
        for tombstone in sweep.tombstones:
            rows = self._groups.setdefault(group_of(tombstone.kind, tombstone.pattern), {})
            earlier = rows.get(tombstone.pattern)
            if earlier is None or earlier.version < tombstone.version:
                row = rows[tombstone.pattern] = _Row(tombstone, sweep)
                if plain_kind(tombstone.kind) is RangeKind.PREFIX:
                    self._filtered.add(tombstone.pattern, row)
                    if earlier is not None:
                        self._filtered.remove(tombstone.pattern, earlier)
        self._update_store()

    def end(self, sweep: Sweep) -> None:
        """Must be called once the store has none of the sweep's entries."""
        for tombstone in sweep.tombstones:
            if self.sweep_of(tombstone) is sweep:
                group = group_of(tombstone.kind, tombstone.pattern)
                row = self._groups[group].pop(tombstone.pattern)
                if plain_kind(tombstone.kind) is RangeKind.PREFIX:
                    self._filtered.remove(tombstone.pattern, row)
                if not self._groups[group]:
                    del self._groups[group]
        self._update_store()
        if not sweep.is_published:
            self._publish(sweep)

    def hide(self, is_outdated: Callable[[str, bytes], bool], on_removed: Callable[[str], None]) -> None:
        """Also hides the entries that pass a test, until `stop_hiding`. The caller sweeps them."""
        self._hidden[is_outdated] = on_removed
        self._update_store()

    def stop_hiding(self, is_outdated: Callable[[str, bytes], bool]) -> None:
        del self._hidden[is_outdated]
        self._update_store()

    def publish_early(self, sweeps: list[Sweep]) -> None:
        """Tells the change feed of unpublished sweeps now, so that copies of their entries go too."""
        self._changes.hidden([each for sweep in sweeps for each in _plain(sweep)])
        for sweep in sweeps:
            self._publish(sweep)

    def _publish(self, sweep: Sweep) -> None:
        sweep.is_published = True
        self.unpublished -= 1
        for tombstone in _plain(sweep):
            self._changes.invalidated(tombstone)

    def sweep_of(self, tombstone: RangeTombstone) -> Sweep | None:
        """Returns the sweep with the highest version for the same tag or prefix, if one is running."""
        row = self._groups.get(group_of(tombstone.kind, tombstone.pattern), {}).get(tombstone.pattern)
        return None if row is None else row.sweep

    def above(self, key: str, tags: Sequence[str]) -> int:
        """Like `RangeTombstones.above`."""
        row = self._highest(key, tags)
        return 0 if row is None else row.version

    def _highest(self, key: str, tags: Sequence[str]) -> _Row | None:
        highest: _Row | None = None
        for length, rows in self._by_length:
            if length >= 0:
                highest = self._higher(highest, rows.get(key[:length]), key)
            else:
                for tag in tags:
                    highest = self._higher(highest, rows.get(tag), key)
        if not self._filtered.is_empty:
            for row in self._filtered.covering(key):
                highest = self._higher(highest, row, key)
        return highest

    def _higher(self, highest: _Row | None, row: _Row | None, key: str) -> _Row | None:
        if row is None or (highest is not None and highest.version >= row.version):
            return highest
        return highest if spares(row.tombstone.kind, key, self._namespaces) else row

    def _update_store(self) -> None:
        self._by_length = [(length, rows) for (length, _), rows in self._groups.items()]
        self.is_empty = not (self._groups or self._hidden)
        for part in self._parts:
            part.is_invalid = None if self.is_empty else self._covers

    def _covers(self, key: str, packed: bytes) -> bool:
        row = self._highest(key, tags_of(packed))
        if row is not None and source_version_of(packed) <= row.version:
            return True
        return len(self._hidden) > 0 and any(is_outdated(key, packed) for is_outdated in self._hidden)

    def _removed(self, key: str, packed: bytes) -> None:
        row = self._highest(key, tags_of(packed))
        if row is not None and source_version_of(packed) <= row.version:
            sweep, pattern = row.sweep, row.tombstone.pattern
            sweep.removed[pattern] = sweep.removed.get(pattern, 0) + sweep.counts(key, row.tombstone)
            if sweep.is_published:
                return
        else:
            for on_removed in self._hidden.values():
                on_removed(key)
        for notify in self._changes.on_removal:
            notify(key)


def _plain(sweep: Sweep) -> list[RangeTombstone]:
    """Returns the tags, the patterns of tenants, and other whole prefixes: listeners hold only copies."""
    kind = plain_kind(sweep.tombstones[0].kind)
    return [
        RangeTombstone(
            kind, pattern if kind is RangeKind.TAG or tenant_in(pattern) else prefix_of(pattern), version
        )
        for _, pattern, version in sweep.tombstones
    ]
