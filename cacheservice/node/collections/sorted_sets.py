"""Sorted sets: members with scores, such as the posts of a feed with their times.

A small sorted set has these columns:

    scores        float64 * count  ascending
    fingerprints  uint8 * count    the last byte of each member's CRC-32, by which members are found
    members       packed strings   those with equal scores ascending by their bytes

A row is an index into these columns, and so a rank: row 0 has the lowest score.

A large one has two trees. ROWS maps each member to its score, and the keys of ORDER are each score followed
by its member. Scores are encoded so that their bytes sort like the numbers.
"""

from array import array
from collections.abc import Collection, Mapping
from enum import IntEnum
from math import inf, isinf, isnan
from struct import Struct
from typing import Final, NamedTuple, TypeAlias, assert_never
from zlib import crc32

from librt.strings import BytesWriter, read_f64_be, write_f64_be
from mypy_extensions import mypyc_attr

from cacheservice.errors import CounterOverflow, FailedPrecondition
from cacheservice.limits import MAX_EDITED_ELEMENTS
from cacheservice.node.collections.edit import (
    Cut,
    Edit,
    Part,
    alters,
    edit_to,
    growth,
    merged,
    spliced,
    trim_to,
)
from cacheservice.node.collections.encoding import (
    SORTED_SET,
    check_kind,
    packed_header,
    parse_header,
)
from cacheservice.node.collections.large import Large, check_edited, read_rows
from cacheservice.node.collections.numbers import float64_at
from cacheservice.node.collections.strings import BULK_LOOKUP_THRESHOLD, PackedStrings
from cacheservice.node.collections.tree import Splice, decode_rows, encode_row, find, rows_between, updates

SCORE_BYTES: Final = 8
_pack_score: Final = Struct("=d").pack
_INVERTED: Final = bytes(range(255, -1, -1))
_AFTER_ALL: Final = b"\xff"
"""Sorts after every member, since those are UTF-8."""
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


@mypyc_attr(acyclic=True)
class SortedSetView:
    """A view of a sorted set. Members are UTF-8 text of 1 to MAX_MEMBER_BYTES; no score is NaN.

    It is immutable: a write returns an Edit, or None if nothing changes. In the methods' costs, n is the
    number of members. A large set raises CollectionTooLarge if an operation concerns too many of them.
    """

    __slots__ = ("size",)

    def __init__(self, size: int) -> None:
        self.size = size

    def scores_of(self, members: Collection[bytes]) -> list[float | None]:
        """Returns the score of each member, None if it is absent. One lookup per member."""
        raise NotImplementedError

    def score_at(self, rank: int) -> float:
        """Returns the score of the member with this rank; 0 <= rank < size."""
        raise NotImplementedError

    def member_at(self, rank: int) -> bytes:
        """Returns the member with this rank; 0 <= rank < size."""
        raise NotImplementedError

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

    def count(self, scores: ScoreRange) -> int:
        """Returns the number of members in the score range. O(log n)."""
        return len(self.ranks_between(scores))

    def ranks_between(self, scores: ScoreRange) -> range:
        """Returns the ranks of the members in the score range. O(log n)."""
        raise NotImplementedError

    def count_before(self, member: bytes) -> int:
        """Returns the number of members with lesser bytes, provided that all scores are equal. O(log n)."""
        raise NotImplementedError

    def page(self, after: bytes, limit: int) -> Scored:
        """Returns up to `limit` members that follow the member `after`, ascending by their bytes.

        Paging returns every member that stays in the set throughout, however its score changes.
        """
        raise NotImplementedError

    def add(
        self, scores: Mapping[bytes, float], rule: AddRule = AddRule.ALWAYS, *, keep: int = 0
    ) -> tuple[Edit | None, int, int]:
        """Sets the scores of members. Returns the edit, and the numbers of added and of updated members.

        A positive `keep` trims the set to that many highest scores, a negative one to the lowest. Each member
        costs one lookup, and O(log n) to find its new rank.
        """
        raise NotImplementedError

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
        raise NotImplementedError

    def remove_ranks(
        self, start: int = 0, stop: int | None = None, *, descending: bool = False
    ) -> tuple[Edit | None, int]:
        """Removes the members with ranks in [start, stop). Returns the edit and the number removed."""
        rows = self._ranks(start, stop, descending)
        return self._without(rows[::-1] if descending else rows)

    def remove_scores(self, scores: ScoreRange) -> tuple[Edit | None, int]:
        """Removes the members in the score range. Returns the edit and the number removed."""
        return self._without(self.ranks_between(scores))

    def _ranks(self, start: int, stop: int | None, descending: bool) -> range:
        rows = range(self.size)
        return (rows[::-1] if descending else rows)[start:stop]

    def _find(self, members: Collection[bytes]) -> list[int]:
        """Returns the row of each member, -1 for those that are absent."""
        raise NotImplementedError

    def _read(self, rows: range, scored: bool = True) -> Scored:
        """Returns the members in `rows` (step 1 or -1) and, if `scored`, their scores."""
        raise NotImplementedError

    def _without(self, rows: range) -> tuple[Edit | None, int]:
        raise NotImplementedError


@mypyc_attr(acyclic=True, free_list_len=1)
class PackedSortedSet(SortedSetView):
    """A small sorted set. Applying an edit copies it once.

    A member lookup is O(n) with a small constant, as it scans one-byte fingerprints: 1 us among 1,000
    members.
    """

    __slots__ = ("_fingerprints", "_members", "_packed", "_scores")

    def __init__(self, packed: bytes = b"", start: int = 0) -> None:
        """Opens the sorted set at offset `start`; it is empty if `packed` ends there. Raises WrongKind."""
        packed, scores, _, size = parse_header(packed, start, SORTED_SET)
        fingerprints = scores + SCORE_BYTES * size
        super().__init__(size)
        self._packed = packed
        self._scores = scores
        self._fingerprints = fingerprints
        self._members = PackedStrings(packed, fingerprints + size, size)

    def scores_of(self, members: Collection[bytes]) -> list[float | None]:
        return [None if row < 0 else self.score_at(row) for row in self._find(members)]

    def score_at(self, rank: int) -> float:
        return float64_at(self._packed, self._scores + SCORE_BYTES * rank)

    def member_at(self, rank: int) -> bytes:
        return self._members[rank]

    def ranks_between(self, scores: ScoreRange) -> range:
        start = self._bisect(scores.low, 0, after_equal=scores.without_low)
        return range(start, self._bisect(scores.high, start, after_equal=not scores.without_high))

    def count_before(self, member: bytes) -> int:
        return self._members.place(member, 0, self.size)

    def page(self, after: bytes, limit: int) -> Scored:
        members, scores = self.by_rank()
        rows = sorted([(member, scores[row]) for row, member in enumerate(members) if member > after])[:limit]
        return [row[0] for row in rows], [row[1] for row in rows]

    def add(
        self, scores: Mapping[bytes, float], rule: AddRule = AddRule.ALWAYS, *, keep: int = 0
    ) -> tuple[Edit | None, int, int]:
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

    def remove(self, members: Collection[bytes]) -> tuple[Edit | None, int]:
        rows = {row for row in self._find(members) if row >= 0}
        return self._edit(merged([(row, row + 1, 0) for row in rows]), []), len(rows)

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
        parts: list[Part] = [packed_header(SORTED_SET, 0, size)]
        parts += spliced((self._scores, middle), SCORE_BYTES, cuts, scores)
        parts += spliced(
            (middle, middle + old), 1, cuts, bytes([fingerprint_of(member) for member in members])
        )
        parts += self._members.spliced(cuts, members)
        return Edit(self._packed, parts)

    def _find(self, members: Collection[bytes]) -> list[int]:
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

    def _read(self, rows: range, scored: bool = True) -> Scored:
        if not rows:
            return [], []  # Its start may be beyond its stop, and mypyc 2.4.1 raises for such a slice.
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


@mypyc_attr(acyclic=True, free_list_len=1)
class LargeSortedSet(SortedSetView):
    """A large sorted set. A member lookup is O(log n), and so is the removal of each member of a range."""

    __slots__ = ("_found", "_large", "_max_bytes", "_sought")

    def __init__(self, large: Large, max_bytes: int) -> None:
        """Reads are limited to `max_bytes`. Raises WrongKind."""
        check_kind(large.kind, SORTED_SET)
        super().__init__(large.rows.count)
        self._sought: bytes | None = None
        self._found: tuple[int, bytes | None] = (0, None)
        self._large = large
        self._max_bytes = max_bytes

    def scores_of(self, members: Collection[bytes]) -> list[float | None]:
        found = [self._row_of(member)[1] for member in members]
        return [None if score is None else decode_score(score) for score in found]

    def _row_of(self, member: bytes) -> tuple[int, bytes | None]:
        """Returns the result of `find`, and keeps the last: an increment reads a score, then writes it."""
        if member is not self._sought:
            self._sought, self._found = member, find(self._large.rows, member)
        return self._found

    def score_at(self, rank: int) -> float:
        return self._read(range(rank, rank + 1))[1][0]

    def member_at(self, rank: int) -> bytes:
        return self._read(range(rank, rank + 1), False)[0][0]

    def ranks_between(self, scores: ScoreRange) -> range:
        low, high = encode_score(scores.low), encode_score(scores.high)
        start = find(self._large.order, low + _AFTER_ALL if scores.without_low else low)[0]
        stop = find(self._large.order, high if scores.without_high else high + _AFTER_ALL)[0]
        return range(start, max(start, stop))

    def count_before(self, member: bytes) -> int:
        return find(self._large.rows, member)[0]

    def page(self, after: bytes, limit: int) -> Scored:
        start = find(self._large.rows, after + b"\0")[0]
        members, scores = read_rows(self._large.rows, start, min(self.size, start + limit), self._max_bytes)
        return members, [decode_score(score) for score in scores]

    def add(
        self, scores: Mapping[bytes, float], rule: AddRule = AddRule.ALWAYS, *, keep: int = 0
    ) -> tuple[Edit | None, int, int]:
        check_edited(len(scores))
        large = self._large
        rows: list[Splice] = []
        order: dict[bytes, bytes | None] = {}
        moved = 0
        for member in sorted(scores):
            row, old = self._row_of(member)
            if _is_written(rule, None if old is None else decode_score(old), scores[member]):
                new = encode_score(scores[member])
                rows.append((row, row if old is None else row + 1, encode_row(member, new)))
                order[new + member] = b""
                if old is not None:
                    order[old + member] = None
                    moved += 1
        if rows:
            large = large.edited(rows, updates(large.order, order))
        excess = large.rows.count - abs(keep)
        if keep and excess > 0:
            large = (
                _without_ranks(large, 0, excess)
                if keep > 0
                else _without_ranks(large, -keep, large.rows.count)
            )
            if (
                not moved
                and excess == len(rows)
                and all(find(large.order, each)[1] is None for each in order)
            ):
                large = self._large  # Exactly the new members were trimmed.
        return None if large is self._large else edit_to(large), len(rows) - moved, moved

    def remove(self, members: Collection[bytes]) -> tuple[Edit | None, int]:
        check_edited(len(members))
        large = self._large
        rows: list[Splice] = []
        order: dict[bytes, bytes | None] = {}
        for member in sorted(set(members)):
            row, old = find(large.rows, member)
            if old is not None:
                rows.append((row, row + 1, b""))
                order[old + member] = None
        if not rows:
            return None, 0
        return edit_to(large.edited(_in_runs(rows), _in_runs(updates(large.order, order)))), len(rows)

    def _without(self, rows: range) -> tuple[Edit | None, int]:
        return edit_to(_without_ranks(self._large, rows.start, rows.stop)) if rows else None, len(rows)

    def _find(self, members: Collection[bytes]) -> list[int]:
        ranks: list[int] = []
        for member in members:
            score = find(self._large.rows, member)[1]
            ranks.append(-1 if score is None else find(self._large.order, score + member)[0])
        return ranks

    def _read(self, rows: range, scored: bool = True) -> Scored:
        if not rows:
            return [], []
        start, stop = (rows.stop + 1, rows.start + 1) if rows.step < 0 else (rows.start, rows.stop)
        keys = read_rows(self._large.order, start, stop, self._max_bytes)[0]
        if rows.step < 0:
            keys.reverse()
        return [key[SCORE_BYTES:] for key in keys], [decode_score(key) for key in keys] if scored else []


def _in_runs(removals: list[Splice]) -> list[Splice]:
    """Joins the removals of adjacent rows, such as a queue's due jobs. A run costs little more than a row."""
    return [(start, stop, b"") for start, stop, _ in merged([(each[0], each[1], 0) for each in removals])]


def _without_ranks(large: Large, start: int, stop: int) -> Large:
    """Removes a range of members one by one or, if few remain, lists those anew."""
    order, count = large.order, large.order.count
    if count - (stop - start) < min(stop - start, MAX_EDITED_ELEMENTS):
        kept = decode_rows(rows_between(order, 0, start) + rows_between(order, stop, count))[0]
        members = sorted([(key[SCORE_BYTES:], key[:SCORE_BYTES]) for key in kept])
        rows = [(0, count, b"".join([encode_row(member, score) for member, score in members]))]
    else:
        check_edited(stop - start)
        removed = decode_rows(rows_between(order, start, stop))[0]
        rows = updates(large.rows, {key[SCORE_BYTES:]: None for key in removed})
    return large.edited(rows, [(start, stop, b"")])


def encode_score(score: float) -> bytes:
    """Returns eight bytes that sort like the scores. -0.0 becomes 0.0."""
    out = BytesWriter()
    write_f64_be(out, score if score < 0.0 else -abs(score))  # The sign bit is set in both cases.
    return out.getvalue().translate(_INVERTED) if score < 0.0 else out.getvalue()


def decode_score(key: bytes) -> float:
    """Returns the score that `key` begins with."""
    return -read_f64_be(key, 0) if key[0] & 0x80 else read_f64_be(key[:SCORE_BYTES].translate(_INVERTED), 0)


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
    if rule is AddRule.ALWAYS or rule is AddRule.IF_PRESENT:
        return new != old
    if rule is AddRule.IF_ABSENT:
        return False
    assert_never(rule)


def fingerprint_of(member: bytes) -> int:
    return crc32(member) & 0xFF
