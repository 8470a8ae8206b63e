"""Writes large collections to files in parts and deltas, and puts them together again in a restore."""

from __future__ import annotations

from collections.abc import Iterator

from cacheservice.node.collections.large import Large, Summary, decode_deltas, encode_deltas, follow, large_in
from cacheservice.node.collections.parts import parts_of
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.operations import Change
from cacheservice.node.shard.rows import SnapshotRow

PART_BYTES = 256 * 1024


def part_rows(key: str, large: Large) -> Iterator[SnapshotRow]:
    """Yields the rows of a PARTS block each, which must precede the collection's entry."""
    for part in parts_of(large, PART_BYTES):
        yield key, encode_deltas(part)


class Assembly:
    """The latest contents of each large collection in the files so far.

    The store cannot serve for that: a collection may have expired since, before a later write extended it.
    """

    def __init__(self) -> None:
        self.broken: set[str] = set()
        """The keys whose latest entry lacks its base."""
        self._staged: dict[str, Large] = {}
        self._latest: dict[str, tuple[int, Large]] = {}
        """The version and contents of each key."""

    def add_parts(self, rows: list[SnapshotRow]) -> None:
        for key, part in rows:
            deltas = decode_deltas(part)
            staged = self._staged.get(key) if deltas[0].base else Large(0)
            if staged is not None:
                self._staged[key] = follow(staged, deltas).committed()

    def forget(self, key: str) -> None:
        self._latest.pop(key, None)
        self.broken.discard(key)

    def forget_entries(self) -> None:
        """Keeps only the parts whose entries are still to come. Call it when no deltas will follow."""
        self._latest.clear()

    def complete(self, changes: list[Change], unresolved: list[Change]) -> list[Change]:
        """Gives large collections their contents. Moves those whose base is missing to `unresolved`."""
        completed: list[Change] = []
        for change in changes:
            key, packed = change.key, change.packed
            start = 0 if packed is None else summary_start(packed)
            if packed is not None and start:
                whole = self._with_contents(change, Summary(packed, start))
                (unresolved if whole is None else completed).append(whole or change)
                continue
            completed.append(change)
            if self.broken or self._latest:
                latest = self._latest.get(key)
                if latest is None or latest[0] <= change.version:
                    self.forget(key)
        return completed

    def _with_contents(self, change: Change, summary: Summary) -> Change | None:
        key, latest = change.key, self._latest.get(change.key)
        staged = self._staged.get(key)
        for base in [None if latest is None else latest[1], staged, Large(0)]:
            entry = None if base is None else summary.entry_from(base)
            large = None if entry is None else large_in(entry)
            if entry is not None and large is not None:
                if base is staged:
                    del self._staged[key]
                large = large.committed()
                self._latest[key] = change.version, large
                self.broken.discard(key)
                return change.with_entry(large.attached_to(entry))
        return None
