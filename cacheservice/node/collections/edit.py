"""Edits of encoded collections. Unchanged bytes are referenced by offset, so replicas need only a delta."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias, TypeVar

from mypy_extensions import mypyc_attr

from cacheservice.node.collections.large import Large
from cacheservice.node.collections.tree import Splice, encode_row, replacement

Span: TypeAlias = tuple[int, int]
"""Start and end offset of a byte range."""
Part: TypeAlias = bytes | Span
"""A piece of a new value: new bytes, or a span of the old one."""

SPAN_BYTES: Final = 12
"""Upper estimate of the wire overhead of one span and its insert, in bytes."""
_MAX_JOINED_BYTES: Final = 2048
"""Size up to which new strings become one splice."""
_MAX_COMPOSED: Final = 2048
_VIEWED_BYTES: Final = 4096
"""Size of a span from which a memoryview of it is cheaper than a copy."""


@mypyc_attr(acyclic=True, free_list_len=1)
class Edit:
    """A new value, as a list of literal bytes and ranges of the old value. No parts means deletion."""

    __slots__ = ("_old", "large", "parts")

    def __init__(self, old: bytes, parts: list[Part], large: Large | None = None) -> None:
        """The spans in `parts` are byte ranges of `old`."""
        self._old = old
        self.parts = parts
        self.large = large
        """The new contents of a large collection, of which `parts` has only the summary."""

    @property
    def size(self) -> int:
        """Size of the new value in bytes."""
        size = 0
        for part in self.parts:
            size += len(part) if isinstance(part, bytes) else part[1] - part[0]
        return size

    def value(self, head: bytes = b"") -> bytes:
        """Builds the new value, prefixed by `head`. Large spans are copied only once."""
        old = self._old
        pieces: list[bytes | memoryview] = [head]
        for part in self.parts:
            if isinstance(part, bytes):
                pieces.append(part)
            else:
                start, end = part
                pieces.append(old[start:end] if end - start < _VIEWED_BYTES else memoryview(old)[start:end])
        value = b"".join(pieces)
        return value if self.large is None else self.large.attached_to(value)

    def take_parts(self) -> list[bytes]:
        """Removes the parts, and returns the strings whose concatenation is the new value."""
        parts, self.parts = self.parts, []
        return [part if isinstance(part, bytes) else self._old[part[0] : part[1]] for part in parts]


def edit_to(large: Large) -> Edit:
    """Returns the edit that gives a key these contents."""
    return Edit(b"", [large.summary()], large) if large.rows.count else Edit(b"", [])


def composed(first: list[Part], second: list[Part]) -> list[Part] | None:
    """Returns the parts of two successive edits in terms of the original value; None if they are too many."""
    if len(first) * len(second) > _MAX_COMPOSED:
        return None
    offsets = [0]
    for part in first:
        offsets.append(offsets[-1] + (len(part) if isinstance(part, bytes) else part[1] - part[0]))
    parts: list[Part] = []
    for wanted in second:
        if isinstance(wanted, bytes):
            if wanted:
                parts.append(wanted)
        elif wanted[0] < wanted[1]:
            start, end = wanted
            low, high = bisect_right(offsets, start) - 1, bisect_left(offsets, end) - 1
            parts.append(_cut(first[low], start - offsets[low], min(end, offsets[low + 1]) - offsets[low]))
            if low < high:
                parts += first[low + 1 : high]
                parts.append(_cut(first[high], 0, end - offsets[high]))
    return parts


def _cut(part: Part, start: int, end: int) -> Part:
    return part[start:end] if isinstance(part, bytes) else (part[0] + start, part[0] + end)


class Patch:
    """A delta that turns a key's value at version `base` into its new value.

    It consists of the old value's `spans`, each with the new bytes that follow it.
    """

    __slots__ = ("base", "inserts", "spans")

    def __init__(self, base: int, spans: Sequence[Span], inserts: Sequence[bytes]) -> None:
        self.base = base
        self.spans = spans
        self.inserts = inserts

    @classmethod
    def of(cls, base: int, parts: Sequence[Part], start: int) -> Patch:
        """Builds a patch from the parts of an edit. `start` is the offset of the old value in its entry."""
        spans: list[Span] = [(0, 0)]
        inserts: list[list[bytes]] = [[]]
        for part in parts:
            if isinstance(part, bytes):
                if part:
                    inserts[-1].append(part)
            elif part[0] < part[1]:
                first, end = part[0] - start, part[1] - start
                if not inserts[-1] and spans[-1][1] in (first, 0):
                    spans[-1] = (spans[-1][0] if spans[-1][1] else first, end)
                else:
                    spans.append((first, end))
                    inserts.append([])
        return cls(base, spans, [b"".join(some) for some in inserts])

    @property
    def size(self) -> int:
        """Approximate size in a message, in bytes."""
        return SPAN_BYTES * len(self.spans) + sum(map(len, self.inserts))

    def applied(self, head: bytes, old: memoryview) -> bytes | None:
        """Returns `head` followed by the patched value; None if `old` is too short for the spans."""
        if max(self.spans, key=_end)[1] > len(old):
            return None
        parts: list[bytes | memoryview] = [head]
        for (start, end), inserted in zip(self.spans, self.inserts, strict=True):
            parts.append(old[start:end])
            parts.append(inserted)
        return b"".join(parts)


def _end(span: Span) -> int:
    return span[1]


Cut: TypeAlias = tuple[int, int, int]
"""(start, stop, count): replaces the rows from start up to but excluding stop by `count` new rows.

The cuts of a change are in ascending order and do not overlap. All columns of a collection get the same ones.
"""

NewRow = TypeVar("NewRow")


def spliced(column: Span, width: int, cuts: list[Cut], new: bytes) -> list[Part]:
    """Replaces row ranges of a column of `width`-byte rows by rows from `new`; returns the edit's parts."""
    first, end = column
    parts: list[Part] = []
    row = used = 0
    for start, stop, added in cuts:
        if row < start:
            parts.append((first + row * width, first + start * width))
        if added:
            parts.append(new[used * width : (used + added) * width])
        used += added
        row = stop
    parts.append((first + row * width, end))
    return parts


def as_splices(cuts: list[Cut], new: list[bytes], are_keys: bool) -> list[Splice]:
    """Returns cuts as the splices of a tree, whose new rows have only a key or only a value.

    It may empty the strings in `new`, so that their memory can be reused for the rows.
    """
    splices: list[Splice] = []
    used = 0
    for start, stop, added in cuts:
        if added == 1:
            splices.append((start, stop, _row(new[used], are_keys)))
            new[used] = b""
        elif added and sum(map(len, new[used : used + added])) > _MAX_JOINED_BYTES:
            splices += replacement(start, stop, take_rows(new, used, used + added, are_keys))
        elif start < stop or added:
            splices.append(
                (start, stop, b"".join([_row(each, are_keys) for each in new[used : used + added]]))
            )
        used += added
    return splices


def take_rows(new: list[bytes], start: int, stop: int, are_keys: bool) -> Iterator[bytes]:
    """Yields a row for each string of a range, and empties the string."""
    for index in range(start, stop):
        yield _row(new[index], are_keys)
        new[index] = b""


def _row(string: bytes, is_key: bool) -> bytes:
    return encode_row(string, b"") if is_key else encode_row(b"", string)


def merged(cuts: list[Cut]) -> list[Cut]:
    """Sorts non-overlapping row replacements, and merges adjacent ones."""
    if len(cuts) < 2:
        return cuts
    found: list[Cut] = []
    end = -1
    for start, stop, added in sorted(cuts):
        if start == end:
            first, _, before = found[-1]
            found[-1] = (first, stop, before + added)
        else:
            found.append((start, stop, added))
        end = stop
    return found


def alters(cuts: list[Cut]) -> bool:
    """Whether a collection's row replacements remove or insert any row."""
    return any(start < stop or added for start, stop, added in cuts)


def growth(cuts: list[Cut]) -> int:
    """Returns the number of rows that the cuts insert minus the number that they remove."""
    return sum(added - stop + start for start, stop, added in cuts)


def trim_to(cuts: list[Cut], new: list[NewRow], size: int, keep: int) -> tuple[list[Cut], list[NewRow]]:
    """Extends a change to a column of `size` rows so that only the last `keep` rows remain.

    Returns the new cuts and rows to insert. A negative `keep` keeps the first -keep rows; 0 keeps all.
    """
    excess = size + growth(cuts) - abs(keep) if keep else 0
    if excess <= 0:
        return cuts, new
    if keep > 0:
        cuts, dropped = _without_first(cuts, excess)
        return cuts, new[dropped:]
    cuts, dropped = _without_first(_mirrored(cuts, size), excess)
    return _mirrored(cuts, size), new[: len(new) - dropped]


def _without_first(cuts: list[Cut], excess: int) -> tuple[list[Cut], int]:
    """Extends an edit so that it also drops the first `excess` rows of its result.

    Each cut replaces a range of rows by added ones. Returns the cuts, and the number of added rows dropped.
    """
    row = dropped = 0
    for index, (start, stop, added) in enumerate(cuts):
        if excess <= start - row:
            return [(0, row + excess, 0), *cuts[index:]], dropped
        excess -= start - row
        if excess < added:
            return [(0, stop, added - excess), *cuts[index + 1 :]], dropped + excess
        excess -= added
        dropped += added
        row = stop
    return [(0, row + excess, 0)], dropped


def _mirrored(cuts: list[Cut], size: int) -> list[Cut]:
    """Returns the equivalent cuts for a column of `size` rows in reverse order."""
    return [(size - stop, size - start, added) for start, stop, added in reversed(cuts)]
