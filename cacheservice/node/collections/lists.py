"""Lists: elements in the order in which they were pushed, such as the last pages that a user saw.

    elements  packed strings

There is no other column.
"""

from __future__ import annotations

from collections.abc import Sequence

from cacheservice.node.collections.edit import Cut, Edit, alters, growth, merged, trim_to
from cacheservice.node.collections.encoding import ENCODING_VERSION, HEADER, LIST, parse_header
from cacheservice.node.collections.strings import PackedStrings


class PackedList:
    """A view of an encoded list. Elements are any bytes.

    It is immutable: a write returns an Edit, or None if nothing changes. Applying the edit copies the list
    once, which is the only cost of a write.
    """

    __slots__ = ("_elements", "_packed", "size")

    def __init__(self, packed: bytes = b"", start: int = 0) -> None:
        """Opens the list at offset `start`; it is empty if `packed` ends there. O(1).

        Raises WrongKind if the data is not a list.
        """
        packed, columns, _, size = parse_header(packed, start, LIST)
        self.size = size
        self._packed = packed
        self._elements = PackedStrings(packed, columns, size)

    def elements(self, start: int = 0, stop: int | None = None) -> list[bytes]:
        """Returns the elements from `start` to before `stop`. O(elements returned).

        Negative numbers count from the end, as in slices; None is the end.
        """
        first, last, _ = slice(start, stop).indices(self.size)
        return self._elements.slice(first, max(first, last))

    def push_back(self, elements: Sequence[bytes], *, keep: int = 0) -> Edit | None:
        """Adds these elements at the end.

        If `keep` is not 0, only the last `keep` elements remain.
        """
        return self._edit([(self.size, self.size, len(elements))], list(elements), keep)

    def push_front(self, elements: Sequence[bytes], *, keep: int = 0) -> Edit | None:
        """Adds these elements at the front, the last one first.

        If `keep` is not 0, only the first `keep` elements remain.
        """
        return self._edit([(0, 0, len(elements))], list(elements[::-1]), -keep)

    def pop_back(self, count: int = 1) -> tuple[Edit | None, list[bytes]]:
        """Removes the last `count` elements. Returns the edit and the removed elements, the last first."""
        start = max(0, self.size - count)
        return self._edit([(start, self.size, 0)], [], 0), self.elements(start)[::-1]

    def pop_front(self, count: int = 1) -> tuple[Edit | None, list[bytes]]:
        """Removes the first `count` elements. Returns the edit and the removed elements."""
        stop = min(self.size, count)
        return self._edit([(0, stop, 0)], [], 0), self.elements(0, stop)

    def splice(self, cuts: list[Cut], new: list[bytes]) -> Edit | None:
        """Replaces ranges of elements, which must not overlap, by the `new` ones."""
        return self._edit(merged(cuts), new, 0)

    def _edit(self, cuts: list[Cut], new: list[bytes], keep: int) -> Edit | None:
        cuts, new = trim_to(cuts, new, self.size, keep)
        if not alters(cuts):
            return None
        size = self.size + growth(cuts)
        if not size:
            return Edit(b"", [])
        return Edit(
            self._packed, [HEADER.pack(LIST, ENCODING_VERSION, 0, size), *self._elements.spliced(cuts, new)]
        )
