"""Entries in columns, as a handoff sends most of them."""

from collections.abc import Iterator, Sequence
from typing import overload

from cacheservice.node.changes import Change
from cacheservice.store import Packed


class EntryBlock(Sequence[Change]):
    """Changes that are nothing but a key and its whole, uncompressed entry.

    A `Change` is made only for code that asks for one. The sender, the codec and a receiver with free room
    use the columns.
    """

    def __init__(self, keys: list[str], versions: list[int], entries: list[Packed]) -> None:
        self.keys = keys
        self.versions = versions
        self.entries = entries

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[Change]:
        return map(Change, self.keys, self.versions, self.entries)

    @overload
    def __getitem__(self, rows: int) -> Change: ...

    @overload
    def __getitem__(self, rows: slice) -> EntryBlock: ...

    def __getitem__(self, rows: int | slice) -> Change | EntryBlock:
        if isinstance(rows, slice):
            return EntryBlock(self.keys[rows], self.versions[rows], self.entries[rows])
        return Change(self.keys[rows], self.versions[rows], self.entries[rows])


def keys_and_versions(changes: Sequence[Change]) -> tuple[list[str], list[int]]:
    if isinstance(changes, EntryBlock):
        return changes.keys, changes.versions
    return [each.key for each in changes], [each.version for each in changes]
