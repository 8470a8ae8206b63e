"""Sorted sets: members with scores, such as the posts of a feed with their times.

    scores        float64 * count  ascending
    fingerprints  uint8 * count    the last byte of each member's CRC-32, by which members are found
    members       packed strings   those with equal scores ascending by their bytes

A row is an index into these columns, and so a rank: row 0 has the lowest score.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Mapping
from enum import IntEnum
from math import inf, isinf, isnan
from struct import Struct
from typing import Final, NamedTuple, TypeAlias
from zlib import crc32

from cacheservice.errors import CounterOverflow, FailedPrecondition
from cacheservice.node.collections.edit import Cut, Edit, Part, alters, growth, merged, spliced, trim_to
from cacheservice.node.collections.encoding import ENCODING_VERSION, HEADER, SORTED_SET, parse_header
from cacheservice.node.collections.numbers import float64_at
from cacheservice.node.collections.strings import BULK_LOOKUP_THRESHOLD, PackedStrings

SCORE_BYTES: Final = 8
_pack_score: Final = Struct("=d").pack
_MAX_WHOLE: Final = 2.0**64
"""Integer scores below this are counts, ids or times, whose sums must be exact."""

Scored: TypeAlias = tuple[list[bytes], list[float]]
"""Members, and the score of each."""


class AddRule(IntEnum):
    """Condition under which `add` writes a member's score."""

    ALWAYS = 0
    IF_ABSENT = 1
    IF_PRESENT = 2
    IF_GREATER = 3
    """If the new score is greater than the current one, or the member is absent."""
    IF_LESS = 4
    """If the new score is less than the current one, or the member is absent."""


class ScoreRange(NamedTuple):
    """An interval of scores from `low` to `high`; each bound is inclusive by default."""

    low: float = -inf
    high: float = inf
    without_low: bool = False
    without_high: bool = False


class PackedSortedSet:
    """A view of an encoded sorted set. Members are UTF-8 text of 1 to MAX_MEMBER_BYTES; no score is NaN.

    It is immutable: a write returns an Edit, or None if nothing changes. Applying the edit copies the set
    once.

    In the methods' costs, n is the number of members. A member lookup is O(n) with a small constant, as it
    scans one-byte fingerprints: 1 us among 1,000 members, and 15 us among 20,000.
    """

    __slots__ = ("_fingerprints", "_members", "_packed", "_scores", "size")

    def __init__(self, packed: bytes = b"", start: int = 0) -> None:
        """Opens the sorted set at offset `start`; it is empty if `packed` ends there. O(1).

        Raises WrongKind if the data is not a sorted set.
        """
        packed, scores, _, size = parse_header(packed, start, SORTED_SET)
        fingerprints = scores + SCORE_BYTES * size
        self.size = size
        self._packed = packed
        self._scores = scores
        self._fingerprints = fingerprints
        self._members = PackedStrings(packed, fingerprints + size, size)

    def scores_of(self, members: Collection[bytes]) -> list[float | None]:
        """Returns the score of each member, None if it is absent. One lookup per member."""
        return [None if row < 0 else self.score_at(row) for row in self._find(members)]

    def score_at(self, rank: int) -> float:
        """Returns the score of the member with this rank; 0 <= rank < size. O(1)."""
        return float64_at(self._packed, self._scores + SCORE_BYTES * rank)

    def member_at(self, rank: int) -> bytes:
        """Returns the member with this rank; 0 <= rank < size. O(1)."""
        return self._members[rank]

    def ranks_of(self, members: Collection[bytes], *, descending: bool = False) -> list[int | None]:
        """Returns the rank of each member, None if it is absent. One lookup per member.

        Rank 0 has the lowest score or, if `descending`, the highest.
        """
        last = self.size - 1
        return [None if row < 0 else last - row if descending else row for row in self._find(members)]

    def by_rank(
        self, start: int = 0, stop: int | None = None, *, descending: bool = False, scored: bool = True
    ) -> Scored:
        """Returns the members with ranks from `start` to before `stop`, in this order. O(members returned).

        Negative ranks count from the end, as in slices; None is the end. Scores come only if `scored`.
        """
        return self._read(self._ranks(start, stop, descending), scored)

    def by_score(
        self, scores: ScoreRange, offset: int = 0, limit: int | None = None, *, descending: bool = False
    ) -> Scored:
        """Returns up to `limit` members in the score range, skipping the first `offset`.

        O(log n + members returned).
        """
        rows = self.ranks_between(scores)
        stop = None if limit is None else offset + limit
        return self._read((rows[::-1] if descending else rows)[offset:stop])

    def count(self, scores: ScoreRange) -> int:
        """Returns the number of members in the score range. O(log n)."""
        return len(self.ranks_between(scores))

    def ranks_between(self, scores: ScoreRange) -> range:
        """Returns the ranks of the members in the score range. O(log n)."""
        start = self._bisect(scores.low, 0, after_equal=scores.without_low)
        return range(start, self._bisect(scores.high, start, after_equal=not scores.without_high))

    def count_before(self, member: bytes) -> int:
        """Returns the number of members with lesser bytes, provided that all scores are equal. O(log n)."""
        return self._members.place(member, 0, self.size)

    def add(
        self, scores: Mapping[bytes, float], rule: AddRule = AddRule.ALWAYS, *, keep: int = 0
    ) -> tuple[Edit | None, int, int]:
        """Sets the scores of members. Returns the edit, and the numbers of added and of updated members.

        A positive `keep` trims the set to that many highest scores, a negative one to the lowest. Each member
        costs one lookup, and O(log n) to find its new rank.
        """
        new: list[tuple[float, bytes]] = []
        cuts: list[Cut] = []
        rows = self._find(scores)
        for index, member in enumerate(scores):
            row, score = rows[index], scores[member]
            if _is_written(rule, None if row < 0 else self.score_at(row), score):
                new.append((score + 0.0, member))  # -0.0 becomes 0.0
                if row >= 0:
                    cuts.append((row, row + 1, 0))
        moved = len(cuts)
        new.sort()
        for score, member in new:
            place = self._place(score, member)
            cuts.append((place, place, 1))
        return self._edit(*trim_to(merged(cuts), new, self.size, keep)), len(new) - moved, moved

    def increment(self, deltas: Mapping[bytes, float], *, keep: int = 0) -> tuple[Edit | None, list[float]]:
        """Adds to the scores of members, or to 0 if they are absent. Returns the edit and the sums.

        `keep` and the cost are as for `add`, but each member is found twice. Raises FailedPrecondition if an
        infinite score would meet its opposite, and CounterOverflow if a double cannot hold a sum.
        """
        old = self.scores_of(deltas)
        scores = {member: _sum(old[index] or 0.0, deltas[member]) for index, member in enumerate(deltas)}
        return self.add(scores, keep=keep)[0], list(scores.values())

    def remove(self, members: Collection[bytes]) -> tuple[Edit | None, int]:
        """Removes the members. Returns the edit, and how many existed. One lookup per member."""
        rows = {row for row in self._find(members) if row >= 0}
        return self._edit(merged([(row, row + 1, 0) for row in rows]), []), len(rows)

    def remove_ranks(
        self, start: int = 0, stop: int | None = None, *, descending: bool = False
    ) -> tuple[Edit | None, int]:
        """Removes the members with ranks in [start, stop). Returns the edit and the number removed. O(1)."""
        rows = self._ranks(start, stop, descending)
        return self._without(rows[::-1] if descending else rows)

    def remove_scores(self, scores: ScoreRange) -> tuple[Edit | None, int]:
        """Removes the members in the score range. Returns the edit and the number removed. O(log n)."""
        return self._without(self.ranks_between(scores))

    def _without(self, rows: range) -> tuple[Edit | None, int]:
        return self._edit([(rows.start, rows.stop, 0)] if rows else [], []), len(rows)

    def _edit(self, cuts: list[Cut], new: list[tuple[float, bytes]]) -> Edit | None:
        if not alters(cuts):
            return None
        old, size = self.size, self.size + growth(cuts)
        if not size:
            return Edit(b"", [])
        members = [member for _, member in new]
        scores = b"".join([_pack_score(score) for score, _ in new])
        middle = self._fingerprints
        parts: list[Part] = [HEADER.pack(SORTED_SET, ENCODING_VERSION, 0, size)]
        parts += spliced((self._scores, middle), SCORE_BYTES, cuts, scores)
        parts += spliced(
            (middle, middle + old), 1, cuts, bytes([fingerprint_of(member) for member in members])
        )
        parts += self._members.spliced(cuts, members)
        return Edit(self._packed, parts)

    def _find(self, members: Collection[bytes]) -> list[int]:
        """Returns the row of each member, -1 for those that are absent."""
        if len(members) >= BULK_LOOKUP_THRESHOLD:
            rows = dict(zip(self._members.slice(0, self.size), range(self.size), strict=True))
            return [rows.get(member, -1) for member in members]
        return [self._row_of(member) for member in members]

    def _row_of(self, member: bytes) -> int:
        packed, members, start = self._packed, self._members, self._fingerprints
        fingerprint = fingerprint_of(member)
        place = packed.find(fingerprint, start, start + self.size)
        while place >= 0 and members[place - start] != member:
            place = packed.find(fingerprint, place + 1, start + self.size)
        return place - start if place >= 0 else -1

    def _place(self, score: float, member: bytes) -> int:
        """Returns the row before which the member belongs."""
        first = self._bisect(score, 0, after_equal=False)
        if first == self.size or self.score_at(first) != score:
            return first
        return self._members.place(member, first, self._bisect(score, first, after_equal=True))

    def _bisect(self, score: float, low: int, *, after_equal: bool) -> int:
        """Returns the insertion point of `score` in the rows from `low` on, before or after equal scores."""
        high = self.size
        while low < high:
            middle = (low + high) // 2
            found = self.score_at(middle)
            if found < score or (after_equal and found == score):
                low = middle + 1
            else:
                high = middle
        return low

    def _ranks(self, start: int, stop: int | None, descending: bool) -> range:
        rows = range(self.size)
        return (rows[::-1] if descending else rows)[start:stop]

    def _read(self, rows: range, scored: bool = True) -> Scored:
        """Returns the members in `rows` (step 1 or -1) and, if `scored`, their scores."""
        if not rows:
            return [], []  # Its start may be beyond its stop; see findings/mypyc-reversed-slice.sh.
        start, stop, descending = rows.start, rows.stop, rows.step < 0
        if descending:
            start, stop = stop + 1, start + 1
        members = self._members.slice(start, stop)
        first, end = self._scores + SCORE_BYTES * start, self._scores + SCORE_BYTES * stop
        scores = array("d", self._packed[first:end]).tolist() if scored else []
        if descending:
            members.reverse()
            scores.reverse()
        return members, scores


def _sum(score: float, delta: float) -> float:
    """Adds two scores. Raises if the sum is NaN, overflows, or is an integer sum that would be rounded."""
    total = score + delta
    if isnan(total):
        raise FailedPrecondition("the sum of an infinite score and its opposite is not a number")
    overflows = isinf(total) and not (isinf(score) or isinf(delta))
    if overflows or (_is_whole(score) and _is_whole(delta) and int(score) + int(delta) != int(total)):
        raise CounterOverflow(f"a score is a double, which cannot hold the sum of {score!r} and {delta!r}")
    return total


def _is_whole(number: float) -> bool:
    return abs(number) < _MAX_WHOLE and number.is_integer()


def _is_written(rule: AddRule, old: float | None, new: float) -> bool:
    """Whether a member with the score `old`, or None if it is absent, gets the score `new`."""
    if old is None:
        return rule is not AddRule.IF_PRESENT
    if rule is AddRule.IF_GREATER:
        return new > old
    if rule is AddRule.IF_LESS:
        return new < old
    return rule is not AddRule.IF_ABSENT and new != old


def fingerprint_of(member: bytes) -> int:
    return crc32(member) & 0xFF
