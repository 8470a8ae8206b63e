"""Sets: members without an order of their own, such as the followers of a user.

    members  packed strings  ascending by their bytes

There is no other column.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import compress
from random import Random

from cacheservice.node.collections.edit import Cut, Edit, growth, merged
from cacheservice.node.collections.encoding import ENCODING_VERSION, HEADER, SET, parse_header
from cacheservice.node.collections.strings import PackedStrings


class PackedSet:
    """A view of an encoded set. Members are UTF-8 text of 1 to MAX_MEMBER_BYTES.

    It is immutable: a write returns an Edit, or None if nothing changes. Applying the edit copies the set
    once. In the methods' costs, n is the number of members.
    """

    __slots__ = ("_members", "_packed", "size")

    def __init__(self, packed: bytes = b"", start: int = 0) -> None:
        """Opens the set at offset `start`; it is empty if `packed` ends there. O(1).

        Raises WrongKind if the data is not a set.
        """
        packed, columns, _, size = parse_header(packed, start, SET)
        self.size = size
        self._packed = packed
        self._members = PackedStrings(packed, columns, size)

    def contains(self, members: Collection[bytes]) -> list[bool]:
        """Returns whether each member is in the set. O(log n) for each."""
        return [row >= 0 for row in self._members.search(members)]

    def member_at(self, row: int) -> bytes:
        """Returns the member at this position in the order of bytes; 0 <= row < size. O(1)."""
        return self._members[row]

    def page(self, limit: int | None = None, after: bytes = b"") -> list[bytes]:
        """Returns up to `limit` members, ascending by their bytes, beginning after the member `after`.

        O(log n + members returned). Paging returns every member that stays in the set throughout.
        """
        [row] = self._members.search([after])
        start = ~row if row < 0 else row + 1
        stop = self.size if limit is None else min(self.size, start + limit)
        return self._members.slice(start, stop)

    def sample(self, count: int, random: Random) -> list[bytes]:
        """Returns up to `count` different members at random. O(count)."""
        rows = random.sample(range(self.size), min(count, self.size))
        return [self._members[row] for row in rows]

    def add(self, members: Collection[bytes]) -> tuple[Edit | None, int]:
        """Adds these members. Returns the edit, and how many are new. O(log n) for each."""
        wanted = sorted(set(members))
        rows = self._members.search(wanted)
        absent = [(~row, wanted[index]) for index, row in enumerate(rows) if row < 0]
        cuts = merged([(place, place, 1) for place, _ in absent])
        return self._edit(cuts, [member for _, member in absent]), len(absent)

    def remove(self, members: Collection[bytes]) -> tuple[Edit | None, int]:
        """Removes these members. Returns the edit, and how many there were. O(log n) for each."""
        rows = {row for row in self._members.search(members) if row >= 0}
        return self._edit(merged([(row, row + 1, 0) for row in rows]), []), len(rows)

    def _edit(self, cuts: list[Cut], new: list[bytes]) -> Edit | None:
        if not cuts:
            return None
        size = self.size + growth(cuts)
        if not size:
            return Edit(b"", [])
        return Edit(
            self._packed, [HEADER.pack(SET, ENCODING_VERSION, 0, size), *self._members.spliced(cuts, new)]
        )


def union(sets: Iterable[PackedSet]) -> list[bytes]:
    """Returns the members that are in any of the sets, ascending by their bytes.

    O(m log m), if the sets have m members together.
    """
    return sorted(set().union(*[stored.page() for stored in sets]))


def difference(sets: list[PackedSet]) -> list[bytes]:
    """Returns the members of the first set that no other has, ascending. Costs as much as `union`."""
    return sorted(set(sets[0].page()).difference(*[stored.page() for stored in sets[1:]]))


def intersection(sets: Collection[PackedSet]) -> list[bytes]:
    """Returns the members common to one or more sets, ascending by their bytes.

    O(log n) in each set for each member of the smallest one.
    """
    smallest, *others = sorted(sets, key=lambda stored: stored.size)
    members = smallest.page()
    for stored in others:
        members = list(compress(members, stored.contains(members)))
    return members
