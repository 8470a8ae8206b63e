"""Unions, intersections and differences of sets and sorted sets.

One that would read too many members is refused. The others work in pages, and give up
when the transaction's CPU time is used up.
"""

from typing import Final

from cacheservice.limits import MAX_ELEMENTS_AT_ONCE
from cacheservice.node.collections.edit import edit_to
from cacheservice.node.collections.encoding import SET, SORTED_SET
from cacheservice.node.collections.large import Large, too_much_to_read
from cacheservice.node.collections.sets import PackedSet, SetView
from cacheservice.node.collections.sorted_sets import PackedSortedSet, SortedSetView, encode_score
from cacheservice.node.collections.tree import encode_row
from cacheservice.resp.database import Database
from cacheservice.resp.keys import ONE_TAG
from cacheservice.resp.members import members_per_page

COMBINES: Final = (
    f"{ONE_TAG} At most {MAX_ELEMENTS_AT_ONCE:,} members: in all keys of a union, the smallest of an "
    "intersection, the first of a difference."
)
_LOOKUP_COST: Final = 16
"""A lookup takes as long as reading so many members in order."""
_MAX_PACKED_MEMBERS: Final = 10_000
"""A result with more members is large in any case."""


class Operand:
    """A set, whose members have the score 1, or a sorted set. Raises WrongKind for anything else."""

    def __init__(self, db: Database, name: bytes, may_be_sorted: bool) -> None:
        stored = db.collection(name)
        is_sorted = may_be_sorted and db.kind(name) != "set"
        view: SetView | SortedSetView = stored.as_sorted_set() if is_sorted else stored.as_set()
        self.size: int = view.size
        self.byte_size: int = (
            len(stored.packed) - stored.start if stored.large is None else stored.large.rows.size
        )
        self._db = db
        self._view = view
        self._loaded: dict[bytes, float] | None = None

    def page(self, start: int) -> dict[bytes, float]:
        """Returns `members_per_page` members from a position on, with their scores."""
        self._db.check_time()
        view, stop = self._view, min(self.size, start + members_per_page(self._db))
        if isinstance(view, SetView):
            return dict.fromkeys(view.members(start, stop), 1.0)
        members, scores = view.by_rank(start, stop)
        return dict(zip(members, scores, strict=True))

    def whole(self) -> dict[bytes, float]:
        scores: dict[bytes, float] = {}
        for start in range(0, self.size, members_per_page(self._db)):
            scores.update(self.page(start))
        return scores

    def expect_lookups(self, count: int, room: int) -> int:
        """Reads all members, if that is faster than so many lookups. Returns the bytes left of `room`."""
        fits = self.size <= MAX_ELEMENTS_AT_ONCE and self.byte_size <= room
        if fits and self.size <= _LOOKUP_COST * count:
            self._loaded = self.whole()
            room -= self.byte_size
        return room

    def among(self, members: list[bytes]) -> dict[bytes, float]:
        """Returns those of a page of members that the operand has, with their scores."""
        self._db.check_time()
        view, loaded = self._view, self._loaded
        if loaded is not None:
            return {member: loaded[member] for member in members if member in loaded}
        if isinstance(view, SetView):
            return {members[at]: 1.0 for at, is_member in enumerate(view.contains(members)) if is_member}
        return {members[at]: score for at, score in enumerate(view.scores_of(members)) if score is not None}


def _check_read(db: Database, operands: list[Operand]) -> None:
    count, size = sum([each.size for each in operands]), sum([each.byte_size for each in operands])
    if count > MAX_ELEMENTS_AT_ONCE:
        raise too_much_to_read(f"{count:,} members", f"{MAX_ELEMENTS_AT_ONCE:,}")
    if size > db.keyspace.max_bytes:
        raise too_much_to_read(f"{size:,} bytes", f"max_message_bytes ({db.keyspace.max_bytes:,})")


def by_size(operands: list[Operand]) -> list[int]:
    """Returns the indexes of the operands, that of the smallest first."""
    return [index for _, index in sorted([(each.size, index) for index, each in enumerate(operands)])]


def union(db: Database, operands: list[Operand]) -> list[dict[bytes, float]]:
    """Returns the members of each operand, with their scores."""
    _check_read(db, operands)
    return [each.whole() for each in operands]


def intersection(
    db: Database, operands: list[Operand], limit: int = MAX_ELEMENTS_AT_ONCE + 1
) -> list[dict[bytes, float]]:
    """Returns the scores of the common members in each operand. It may stop once it has `limit` members."""
    order = by_size(operands)
    smallest = operands[order[0]]
    if limit > MAX_ELEMENTS_AT_ONCE or limit >= smallest.size:
        _check_read(db, [smallest])
    room = db.keyspace.max_bytes
    for index in order[1:]:
        room = operands[index].expect_lookups(min(limit, smallest.size), room)
    common: list[dict[bytes, float]] = [{} for _ in operands]
    for start in range(0, smallest.size, members_per_page(db)):
        pages = [smallest.page(start)]
        for index in order[1:]:
            pages.append(operands[index].among(list(pages[-1])))
        for at, index in enumerate(order):
            common[index].update({member: pages[at][member] for member in pages[-1]})
        if len(common[0]) >= limit:
            break
    return common


def difference(db: Database, operands: list[Operand]) -> dict[bytes, float]:
    """Returns the members of the first operand that no other has, with their scores."""
    first, others = operands[0], operands[1:]
    _check_read(db, [first])
    room = db.keyspace.max_bytes
    for other in others:
        room = other.expect_lookups(first.size, room)
    scores: dict[bytes, float] = {}
    for start in range(0, first.size, members_per_page(db)):
        page = first.page(start)
        for other in others:
            for member in other.among(list(page)):
                del page[member]
        scores.update(page)
    return scores


def store(db: Database, name: bytes, scores: dict[bytes, float], is_sorted: bool) -> int:
    """Replaces a key by a set or a sorted set. Returns its size."""
    db.delete(name)
    if len(scores) > _MAX_PACKED_MEMBERS:
        db.edit(name, edit_to(_large(db, scores, is_sorted)))
    else:
        db.edit(name, PackedSortedSet().add(scores)[0] if is_sorted else PackedSet().add(scores)[0])
    return len(scores)


def _large(db: Database, scores: dict[bytes, float], is_sorted: bool) -> Large:
    rows: list[bytes] = []
    order: list[bytes] = []
    for member in sorted(scores):
        if len(rows) % _MAX_PACKED_MEMBERS == 0:
            db.check_time()
        score = encode_score(scores[member]) if is_sorted else b""
        rows.append(encode_row(member, score))
        if is_sorted:
            order.append(score + member)
    order.sort()
    ordered = b"".join([encode_row(key, b"") for key in order])
    db.check_time()
    large = Large(SORTED_SET if is_sorted else SET)
    return large.edited([(0, 0, b"".join(rows))], [(0, 0, ordered)] if is_sorted else [])
