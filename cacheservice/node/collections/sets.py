"""Sets: members without an order of their own, such as the followers of a user.

A small set has one column, `members`: packed strings, ascending by their bytes. A large one has its members
as the keys of the tree ROWS.
"""

from collections.abc import Collection, Iterable
from itertools import compress
from random import Random

from mypy_extensions import mypyc_attr

from cacheservice.node.collections.edit import Cut, Edit, as_splices, edit_to, growth, merged
from cacheservice.node.collections.encoding import (
    SET,
    check_kind,
    packed_header,
    parse_header,
)
from cacheservice.node.collections.large import Large, check_edited, read_rows
from cacheservice.node.collections.strings import PackedStrings
from cacheservice.node.collections.tree import find


@mypyc_attr(acyclic=True)
class SetView:
    """A view of a set. Members are UTF-8 text of 1 to MAX_MEMBER_BYTES.

    It is immutable: a write returns an Edit, or None if nothing changes. In the methods' costs, n is the
    number of members. A large set raises CollectionTooLarge if an operation concerns too many of them.
    """

    __slots__ = ("size",)

    def __init__(self, size: int) -> None:
        self.size = size

    def _search(self, members: Collection[bytes]) -> list[int]:
        """Returns the row of each member, or the complement (~) of its insertion point if it is absent."""
        raise NotImplementedError

    def members(self, start: int, stop: int) -> list[bytes]:
        """Returns the members in these rows, ascending by their bytes; 0 <= start <= stop <= size."""
        raise NotImplementedError

    def _edit(self, cuts: list[Cut], new: list[bytes]) -> Edit:
        raise NotImplementedError

    def _check_edited(self, count: int) -> None:
        """Raises CollectionTooLarge if a write of this many members would take too long."""

    def contains(self, members: Collection[bytes]) -> list[bool]:
        """Returns whether each member is in the set. O(log n) for each."""
        return [row >= 0 for row in self._search(members)]

    def member_at(self, row: int) -> bytes:
        """Returns the member at this position in the order of bytes; 0 <= row < size. O(log n)."""
        return self.members(row, row + 1)[0]

    def page(self, limit: int | None = None, after: bytes = b"") -> list[bytes]:
        """Returns up to `limit` members, ascending by their bytes, beginning after the member `after`.

        O(log n + members returned). Paging returns every member that stays in the set throughout.
        """
        [row] = self._search([after])
        start = ~row if row < 0 else row + 1
        stop = self.size if limit is None else min(self.size, start + limit)
        return self.members(start, stop)

    def sample(self, count: int, random: Random) -> list[bytes]:
        """Returns up to `count` different members at random. O(log n) for each."""
        rows = random.sample(range(self.size), min(count, self.size))
        return [self.member_at(row) for row in rows]

    def add(self, members: Iterable[bytes]) -> tuple[Edit | None, int]:
        """Adds these members. Returns the edit, and how many are new. O(log n) for each."""
        new = sorted(set(members))
        self._check_edited(len(new))
        rows = self._search(new)
        new = [new[index] for index, row in enumerate(rows) if row < 0]
        cuts = merged([(~row, ~row, 1) for row in rows if row < 0])
        return self._edit(cuts, new) if cuts else None, len(new)

    def remove(self, members: Collection[bytes]) -> tuple[Edit | None, int]:
        """Removes these members. Returns the edit, and how many there were. O(log n) for each."""
        self._check_edited(len(members))
        rows = {row for row in self._search(members) if row >= 0}
        return self._edit(merged([(row, row + 1, 0) for row in rows]), []) if rows else None, len(rows)


@mypyc_attr(acyclic=True, free_list_len=1)
class PackedSet(SetView):
    """A small set. Applying an edit copies it once."""

    __slots__ = ("_members", "_packed")

    def __init__(self, packed: bytes = b"", start: int = 0) -> None:
        """Opens the set at offset `start`; it is empty if `packed` ends there. Raises WrongKind."""
        packed, columns, _, size = parse_header(packed, start, SET)
        super().__init__(size)
        self._packed = packed
        self._members = PackedStrings(packed, columns, size)

    def _search(self, members: Collection[bytes]) -> list[int]:
        return self._members.search(members)

    def members(self, start: int, stop: int) -> list[bytes]:
        return self._members.slice(start, stop)

    def _edit(self, cuts: list[Cut], new: list[bytes]) -> Edit:
        size = self.size + growth(cuts)
        if not size:
            return Edit(b"", [])
        return Edit(self._packed, [packed_header(SET, 0, size), *self._members.spliced(cuts, new)])


@mypyc_attr(acyclic=True, free_list_len=1)
class LargeSet(SetView):
    __slots__ = ("_large", "_max_bytes")

    def __init__(self, large: Large, max_bytes: int) -> None:
        """Reads are limited to `max_bytes`. Raises WrongKind."""
        check_kind(large.kind, SET)
        super().__init__(large.rows.count)
        self._large = large
        self._max_bytes = max_bytes

    def _search(self, members: Collection[bytes]) -> list[int]:
        rows: list[int] = []
        for member in members:
            row, value = find(self._large.rows, member)
            rows.append(~row if value is None else row)
        return rows

    def members(self, start: int, stop: int) -> list[bytes]:
        return read_rows(self._large.rows, start, stop, self._max_bytes)[0]

    def _check_edited(self, count: int) -> None:
        check_edited(count)

    def _edit(self, cuts: list[Cut], new: list[bytes]) -> Edit:
        return edit_to(self._large.edited(as_splices(cuts, new, True), []))


def union(sets: Iterable[SetView]) -> list[bytes]:
    """Returns the members that are in any of the sets, ascending by their bytes.

    O(m log m), if the sets have m members together.
    """
    return sorted(set().union(*[stored.page() for stored in sets]))


def intersection(sets: Collection[SetView]) -> list[bytes]:
    """Returns the members common to one or more sets, ascending by their bytes.

    O(log n) in each set for each member of the smallest one.
    """
    smallest, *others = sorted(sets, key=lambda stored: stored.size)
    members = smallest.page()
    for stored in others:
        members = list(compress(members, stored.contains(members)))
    return members
