"""Builds and edits packed strings."""

from cacheservice.node.collections.edit import Cut, Edit
from cacheservice.node.collections.strings import PackedStrings

NO_STRINGS = bytes(8)


def packed(rows: list[bytes]) -> bytes:
    return changed(b"", [], [(0, 0, len(rows))], rows)


def changed(old: bytes, held: list[bytes], cuts: list[Cut], new: list[bytes]) -> bytes:
    buffer = old or NO_STRINGS
    return Edit(buffer, PackedStrings(buffer, 0, len(held)).spliced(cuts, new)).value()
