"""Lists: elements in the order in which they were pushed, such as the last pages that a user saw.

A small list has one column, `elements`: packed strings. A large one has them as the values of the tree ROWS.
"""

from collections.abc import Sequence

from mypy_extensions import mypyc_attr

from cacheservice.node.collections.edit import Cut, Edit, alters, as_splices, edit_to, growth, merged, trim_to
from cacheservice.node.collections.encoding import (
    LIST,
    check_kind,
    packed_header,
    parse_header,
)
from cacheservice.node.collections.large import Large, check_edited, read_rows
from cacheservice.node.collections.strings import PackedStrings
from cacheservice.node.collections.tree import decode_rows, encode_row, offset_of, rank_at, rows_between


@mypyc_attr(acyclic=True)
class ListView:
    """A view of a list. Elements are any bytes.

    It is immutable: a write returns an Edit, or None if nothing changes. A large list takes O(log n) to find
    a position, and raises CollectionTooLarge if an operation concerns too many elements.
    """

    __slots__ = ("size",)

    def __init__(self, size: int) -> None:
        self.size = size

    def _slice(self, start: int, stop: int) -> list[bytes]:
        raise NotImplementedError

    def _spliced(self, cuts: list[Cut], new: list[bytes]) -> Edit:
        raise NotImplementedError

    def count_within(self, start: int, max_bytes: int, *, backwards: bool = False) -> int:  # noqa: ARG002
        """Returns how many elements from `start` on, or before it, may be read with `max_bytes`.

        It is at least 1 if there is any, and all for a small list.
        """
        return start if backwards else self.size - start

    def elements(self, start: int = 0, stop: int | None = None) -> list[bytes]:
        """Returns the elements from `start` to before `stop`. O(elements returned).

        Negative numbers count from the end, as in slices; None is the end.
        """
        first, last, _ = slice(start, stop).indices(self.size)
        return self._slice(first, max(first, last))

    def positions(self, element: bytes, start: int, stop: int) -> list[int]:
        """Returns where an element occurs from `start` to before `stop`. O(stop - start)."""
        return [start + at for at, stored in enumerate(self._slice(start, stop)) if stored == element]

    def push_back(self, elements: Sequence[bytes], *, keep: int = 0) -> Edit | None:
        """Adds these elements at the end.

        If `keep` is not 0, only the last `keep` elements remain.
        """
        return self._edit([(self.size, self.size, len(elements))], list(elements), keep)

    def push_front(self, elements: Sequence[bytes], *, keep: int = 0) -> Edit | None:
        """Adds these elements at the front, the last one first.

        If `keep` is not 0, only the first `keep` elements remain.
        """
        return self._edit([(0, 0, len(elements))], _reversed(list(elements)), -keep)

    def pop_back(self, count: int = 1) -> tuple[Edit | None, list[bytes]]:
        """Removes the last `count` elements. Returns the edit and the removed elements, the last first."""
        start = max(0, self.size - count)
        return self._edit([(start, self.size, 0)], [], 0), _reversed(self._slice(start, self.size))

    def pop_front(self, count: int = 1) -> tuple[Edit | None, list[bytes]]:
        """Removes the first `count` elements. Returns the edit and the removed elements."""
        stop = min(self.size, count)
        return self._edit([(0, stop, 0)], [], 0), self._slice(0, stop)

    def splice(self, cuts: list[Cut], new: list[bytes]) -> Edit | None:
        """Replaces ranges of elements, which must not overlap, by the `new` ones."""
        return self._edit(merged(cuts), list(new), 0)

    def _edit(self, cuts: list[Cut], new: list[bytes], keep: int) -> Edit | None:
        cuts, new = trim_to(cuts, new, self.size, keep)
        return self._spliced(cuts, new) if alters(cuts) else None


@mypyc_attr(acyclic=True, free_list_len=1)
class PackedList(ListView):
    """A small list. Applying an edit copies it once, which is the only cost of a write."""

    __slots__ = ("_elements", "_packed")

    def __init__(self, packed: bytes = b"", start: int = 0) -> None:
        """Opens the list at offset `start`; it is empty if `packed` ends there. Raises WrongKind."""
        packed, columns, _, size = parse_header(packed, start, LIST)
        super().__init__(size)
        self._packed = packed
        self._elements = PackedStrings(packed, columns, size)

    def positions(self, element: bytes, start: int, stop: int) -> list[int]:
        return super().positions(element, start, stop) if self._packed.find(element) >= 0 else []

    def _slice(self, start: int, stop: int) -> list[bytes]:
        return self._elements.slice(start, stop)

    def _spliced(self, cuts: list[Cut], new: list[bytes]) -> Edit:
        size = self.size + growth(cuts)
        if not size:
            return Edit(b"", [])
        return Edit(self._packed, [packed_header(LIST, 0, size), *self._elements.spliced(cuts, new)])


@mypyc_attr(acyclic=True, free_list_len=1)
class LargeList(ListView):
    __slots__ = ("_large", "_max_bytes")

    def __init__(self, large: Large, max_bytes: int) -> None:
        """Reads are limited to `max_bytes`. Raises WrongKind."""
        check_kind(large.kind, LIST)
        super().__init__(large.rows.count)
        self._large = large
        self._max_bytes = max_bytes

    def count_within(self, start: int, max_bytes: int, *, backwards: bool = False) -> int:
        tree = self._large.rows
        if backwards:
            return max(min(1, start), start - rank_at(tree, offset_of(tree, start) - max_bytes))
        end = offset_of(tree, start) + max_bytes
        return self.size - start if end >= tree.size else max(1, rank_at(tree, end + 1) - 1 - start)

    def positions(self, element: bytes, start: int, stop: int) -> list[int]:
        rows = rows_between(self._large.rows, start, stop)
        if encode_row(b"", element) not in rows:
            return []
        return [start + at for at, stored in enumerate(decode_rows(rows)[1]) if stored == element]

    def _slice(self, start: int, stop: int) -> list[bytes]:
        return read_rows(self._large.rows, start, stop, self._max_bytes)[1]

    def _spliced(self, cuts: list[Cut], new: list[bytes]) -> Edit:
        check_edited(len(cuts))
        return edit_to(self._large.edited(as_splices(cuts, new, False), []))


def _reversed(elements: list[bytes]) -> list[bytes]:
    elements.reverse()
    return elements
