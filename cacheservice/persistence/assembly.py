"""Splits large collections into parts for snapshots and journals, and reassembles them in a restore.

A large collection does not fit into one row of a file. Its elements are written first, in parts. Its entry
follows, with only a summary: the revision that it is based on, and the changes since then. For example, a
snapshot has a list in three parts and an entry, and the journal has another entry with one pushed element.

The caller must pass the rows in the order of the files: parts to `add_parts`, and entries to `complete`.
"""

from collections.abc import Callable, Iterator
from typing import Final

from cacheservice.node.batches.rows import SnapshotRow
from cacheservice.node.changes import Change
from cacheservice.node.collections.large import Large, Summary, decode_deltas, encode_deltas, follow, large_in
from cacheservice.node.collections.parts import parts_of
from cacheservice.node.collections.stored import summary_start
from cacheservice.store import version_of
from cacheservice.store.entry import dead_at

PART_BYTES = 256 * 1024
MAX_STAGED: Final = 4
"""Maximum number of partly read copies of one collection. Older ones count as aborted."""


def part_rows(key: str, large: Large) -> Iterator[SnapshotRow]:
    """Yields one row for each part. Write each as a PARTS block, before the collection's entry."""
    for part in parts_of(large, PART_BYTES):
        yield key, encode_deltas(part)


class Assembly:
    """The latest contents of each large collection in the rows that have been read.

    They are kept outside the store, which would drop an expired collection although a later row of the
    journal may extend its time to live.
    """

    def __init__(self, is_journaled: Callable[[str], bool]) -> None:
        self.incomplete_keys: set[str] = set()
        """The keys whose latest entry is based on a revision that the files do not contain."""
        self._is_journaled = is_journaled
        self._staged: dict[str, dict[int, Large]] = {}
        """The collections whose parts have been read, but not their entry; by key and revision."""
        self._latest: dict[str, bytes] = {}
        """The entries of journaled keys, with their contents."""

    def for_background_restore(self) -> Assembly:
        """Returns an assembly for the keys without a journal, which are restored while the node serves."""
        rest = Assembly(lambda _: False)
        rest._staged = {key: staged for key, staged in self._staged.items() if not self._is_journaled(key)}
        return rest

    def add_parts(self, rows: list[SnapshotRow]) -> None:
        for key, part in rows:
            deltas, by_revision = decode_deltas(part), self._staged.setdefault(key, {})
            staged = by_revision.pop(deltas[0].base, None) if deltas[0].base else Large(0)
            if staged is not None and deltas[0].revision:  # Revision 0 marks an aborted copy.
                staged = follow(staged, deltas).committed()
                by_revision[staged.revision] = staged
            if len(by_revision) > MAX_STAGED:
                del by_revision[next(iter(by_revision))]
            if not by_revision:
                del self._staged[key]

    def discard(self, key: str) -> None:
        self._latest.pop(key, None)
        self.incomplete_keys.discard(key)

    def complete(self, changes: list[Change], unresolved: list[Change]) -> list[Change]:
        """Returns the changes with their elements. Those without a base revision go to `unresolved`."""
        completed: list[Change] = []
        for change in changes:
            key, packed = change.key, change.packed
            start = 0 if packed is None else summary_start(packed)
            if packed is not None and start:
                whole = self._with_contents(change, Summary(packed, start))
                (unresolved if whole is None else completed).append(whole or change)
                continue
            completed.append(change)
            if self.incomplete_keys or self._latest:
                latest = self._latest.get(key)
                if latest is None or version_of(latest) <= change.version:
                    self.discard(key)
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
                self.incomplete_keys.discard(key)
                return change.with_entry(entry)
        return None

    def discard_expired(self, before: int) -> None:
        """Frees the collections that expired before this time. The replay must have passed that time."""
        self._latest = {key: entry for key, entry in self._latest.items() if dead_at(entry) >= before}
