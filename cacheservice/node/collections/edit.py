"""Changes of a value: what stays is named by its place, so that replicas need not be sent all of it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias, TypeVar

Span: TypeAlias = tuple[int, int]
"""Where some bytes start, and where they end."""
Part: TypeAlias = bytes | Span
"""A piece of a new value: new bytes, or a span of the old one."""

SPAN_BYTES: Final = 12
"""Upper estimate of what a span, and the new bytes behind it, take up in a message beside their contents."""


class Edit:
    """A new value in parts. Without parts, the old one is to be removed."""

    __slots__ = ("_old", "parts")

    def __init__(self, old: bytes, parts: list[Part]) -> None:
        """The spans are places in `old`."""
        self._old = old
        self.parts = parts

    @property
    def size(self) -> int:
        """Size of the new value in bytes."""
        return sum([len(part) if isinstance(part, bytes) else part[1] - part[0] for part in self.parts])

    def value(self, *first: bytes) -> bytes:
        """Returns `first` and the new value, of which each byte is copied once."""
        view = memoryview(self._old)
        rest = [part if isinstance(part, bytes) else view[part[0] : part[1]] for part in self.parts]
        return b"".join([*first, *rest])


class Patch:
    """Makes a new value of the one that a key had at the version `base`.

    It consists of the old value's `spans`, each with the new bytes that follow it.
    """

    __slots__ = ("base", "inserts", "spans")

    def __init__(self, base: int, spans: Sequence[Span], inserts: Sequence[bytes]) -> None:
        self.base = base
        self.spans = spans
        self.inserts = inserts

    @classmethod
    def of(cls, base: int, parts: Sequence[Part], start: int) -> Patch:
        """Creates it from the parts of a new value, in which the old one starts at `start`."""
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
        """Returns `head` and the new value. None if the old one is too short for the spans."""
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
"""A start, a stop and a number: the rows from start to before stop give way to so many new ones.

The cuts of a change are in ascending order and do not overlap. All columns of a collection get the same ones.
"""

NewRow = TypeVar("NewRow")


def spliced(column: Span, width: int, cuts: list[Cut], new: bytes) -> list[Part]:
    """Returns the parts of the changed column. Its rows, and those in `new`, have `width` bytes each."""
    first, end = column
    parts: list[Part] = []
    row = used = 0
    for start, stop, added in cuts:
        parts.append((first + row * width, first + start * width))
        parts.append(new[used * width : (used + added) * width])
        used += added
        row = stop
    parts.append((first + row * width, end))
    return parts


def merged(cuts: list[Cut]) -> list[Cut]:
    """Returns cuts that do not overlap in ascending order, and those that touch as one."""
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
    """Returns whether any row goes or comes."""
    return any(start < stop or added for start, stop, added in cuts)


def growth(cuts: list[Cut]) -> int:
    """Returns how many rows more a column has after the change."""
    return sum([added - stop + start for start, stop, added in cuts])


def keeping(cuts: list[Cut], new: list[NewRow], size: int, keep: int) -> tuple[list[Cut], list[NewRow]]:
    """Returns the change of a column of `size` rows such that no more than `keep` remain: the last ones.

    If `keep` is negative, the first -keep ones remain; if it is 0, all.
    """
    excess = size + growth(cuts) - abs(keep)
    if not keep or excess <= 0:
        return cuts, new
    if keep > 0:
        cuts, dropped = _without_first(cuts, excess)
        return cuts, new[dropped:]
    cuts, dropped = _without_first(_mirrored(cuts, size), excess)
    return _mirrored(cuts, size), new[: len(new) - dropped]


def _without_first(cuts: list[Cut], excess: int) -> tuple[list[Cut], int]:
    """Removes the first `excess` rows that the change would leave; returns how many of these are new ones."""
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
    """The cuts as seen from the last row."""
    return [(size - stop, size - start, added) for start, stop, added in reversed(cuts)]
