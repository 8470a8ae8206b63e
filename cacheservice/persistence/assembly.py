"""Writes large collections to files in parts and deltas, and puts them together again in a restore."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from cacheservice.node.collections.large import Large, Summary, decode_deltas, encode_deltas, follow, large_in
from cacheservice.node.collections.parts import parts_of
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.operations import Change
from cacheservice.node.shard.rows import SnapshotRow
from cacheservice.store import version_of
from cacheservice.store.entry import dead_at

PART_BYTES = 256 * 1024
MAX_STAGED: Final = 4
"""Number of unfinished copies that are kept for a key. The others were given up."""


def part_rows(key: str, large: Large) -> Iterator[SnapshotRow]:
    """Yields the rows of a PARTS block each, which must precede the collection's entry."""
    for part in parts_of(large, PART_BYTES):
        yield key, encode_deltas(part)


class Assembly:
    """The latest contents of each large collection in the files so far.

    The store cannot serve for that: a collection may have expired since, before a later write extended it.
    """

    def __init__(self, is_journaled: Callable[[str], bool]) -> None:
        self.broken: set[str] = set()
        """The keys whose latest entry lacks its base."""
        self._is_journaled = is_journaled
        self._staged: dict[str, dict[int, Large]] = {}
        """By key and revision, what the parts have built; the latest last."""
        self._latest: dict[str, bytes] = {}
        """The entries of journaled keys, with their contents."""

    def of_parts(self) -> Assembly:
        """Returns an assembly for the rest of a snapshot, which no deltas will follow."""
        rest = Assembly(lambda _: False)
        rest._staged = {key: staged for key, staged in self._staged.items() if not self._is_journaled(key)}
        return rest

    def add_parts(self, rows: list[SnapshotRow]) -> None:
        for key, part in rows:
            deltas, by_revision = decode_deltas(part), self._staged.setdefault(key, {})
            staged = by_revision.pop(deltas[0].base, None) if deltas[0].base else Large(0)
            if staged is not None and deltas[0].revision:  # Revision 0 means that it was given up.
                staged = follow(staged, deltas).committed()
                by_revision[staged.revision] = staged
            if len(by_revision) > MAX_STAGED:
                del by_revision[next(iter(by_revision))]
            if not by_revision:
                del self._staged[key]

    def forget(self, key: str) -> None:
        self._latest.pop(key, None)
        self.broken.discard(key)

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
                if latest is None or version_of(latest) <= change.version:
                    self.forget(key)
        return completed

    def _with_contents(self, change: Change, summary: Summary) -> Change | None:
        key, staged = change.key, self._staged.get(change.key, {})
        for base in [large_in(self._latest.get(key, b"")), *staged.values(), Large(0)]:
            entry = None if base is None else summary.entry_from(base)
            large = None if entry is None else large_in(entry)
            if entry is not None and large is not None:
                staged.pop(large.base, None)
                if not staged:
                    self._staged.pop(key, None)
                if self._is_journaled(key):
                    self._latest[key] = large.committed().attached_to(entry)
                self.broken.discard(key)
                return change.with_entry(entry)
        return None

    def forget_dead(self, before: int) -> None:
        """Forgets the collections that expired before a time that the journal has reached."""
        self._latest = {key: entry for key, entry in self._latest.items() if dead_at(entry) >= before}
