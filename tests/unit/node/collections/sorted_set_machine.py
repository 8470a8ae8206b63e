"""A state machine that compares a packed sorted set with a model."""

from math import inf

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.errors import CounterOverflow
from cacheservice.node.collections.checks import check
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.sorted_sets import AddRule, PackedSortedSet, ScoreRange
from cacheservice.node.collections.strings import BULK_LOOKUP_THRESHOLD
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.in_redis import RedisSortedSet
from tests.unit.node.collections.naive import NaiveSortedSet

FEW = st.sampled_from([text.encode() for text in ("a", "b", "aa", "ab", "ключ", "🔑", "1", "11", "111", "5")])
MEMBERS = st.one_of(FEW, st.integers(0, 2 * BULK_LOOKUP_THRESHOLD).map(lambda number: b"%d" % number))
SCORES = st.one_of(
    st.integers(-3, 3).map(float), st.sampled_from([-0.0, inf, -inf]), st.floats(allow_nan=False)
)
RANGES = st.builds(ScoreRange, SCORES, SCORES, st.booleans(), st.booleans())
KEEP = st.one_of(st.just(0), st.integers(-8, 8), st.integers(-BULK_LOOKUP_THRESHOLD, BULK_LOOKUP_THRESHOLD))
RANKS = st.integers(-12, 12)
STOPS = st.one_of(st.none(), RANKS)
HEAD = b"what lies before it"


def is_rounded(score: float, delta: float) -> bool:
    """Whether a double cannot hold the sum of two 64-bit integers."""
    return score.is_integer() and abs(score) < 2**64 and int(score) + int(delta) != score + delta


class SortedSetMachine(RuleBasedStateMachine):
    """A packed sorted set beside another one, which gets the same operations."""

    other: NaiveSortedSet | RedisSortedSet

    def __init__(self) -> None:
        super().__init__()
        self.value = b""
        self.make_other()

    def make_other(self) -> None:
        self.other = NaiveSortedSet()

    @rule(scores=st.dictionaries(MEMBERS, SCORES, max_size=4), condition=st.sampled_from(AddRule), keep=KEEP)
    def add(self, scores: dict[bytes, float], condition: AddRule, keep: int) -> None:
        edit, *counts = self.held.add(scores, condition, keep=keep)
        self.write(edit)
        assert tuple(counts) == self.other.add(scores, condition, keep)

    @rule(start=st.integers(0, BULK_LOOKUP_THRESHOLD), score=SCORES, keep=KEEP)
    def add_many(self, start: int, score: float, keep: int) -> None:
        members = [b"%d" % number for number in range(start, start + BULK_LOOKUP_THRESHOLD)]
        self.add({member: score + place % 7 for place, member in enumerate(members)}, AddRule.ALWAYS, keep)

    @rule(deltas=st.dictionaries(MEMBERS, st.integers(-2, 2).map(float), max_size=3), keep=KEEP)
    def increment(self, deltas: dict[bytes, float], keep: int) -> None:
        pairs = zip(self.other.scores_of(list(deltas)), deltas.values(), strict=True)
        if any(is_rounded(score or 0.0, delta) for score, delta in pairs):
            with pytest.raises(CounterOverflow):
                self.held.increment(deltas, keep=keep)
            return
        edit, sums = self.held.increment(deltas, keep=keep)
        self.write(edit)
        assert sums == self.other.increment(deltas, keep)

    @rule(members=st.lists(MEMBERS, max_size=4))
    def remove(self, members: list[bytes]) -> None:
        self.write_counted(self.held.remove(members), self.other.remove(members))

    @rule(start=RANKS, stop=STOPS, descending=st.booleans())
    def remove_ranks(self, start: int, stop: int | None, descending: bool) -> None:
        removed = self.held.remove_ranks(start, stop, descending=descending)
        self.write_counted(removed, self.other.remove_ranks(start, stop, descending))

    @rule(scores=RANGES)
    def remove_scores(self, scores: ScoreRange) -> None:
        self.write_counted(self.held.remove_scores(scores), self.other.remove_scores(scores))

    @rule(members=st.lists(MEMBERS, max_size=4), descending=st.booleans())
    def look_up(self, members: list[bytes], descending: bool) -> None:
        assert self.held.scores_of(members) == self.other.scores_of(members)
        assert self.held.ranks_of(members, descending=descending) == self.other.ranks_of(members, descending)

    @rule(start=RANKS, stop=STOPS, descending=st.booleans())
    def read_ranks(self, start: int, stop: int | None, descending: bool) -> None:
        found = self.held.by_rank(start, stop, descending=descending)
        assert found == self.other.by_rank(start, stop, descending)

    @rule(
        scores=RANGES,
        offset=st.integers(0, 5),
        limit=st.one_of(st.none(), st.integers(0, 5)),
        descending=st.booleans(),
    )
    def read_scores(self, scores: ScoreRange, offset: int, limit: int | None, descending: bool) -> None:
        ranks, size = self.held.ranks_between(scores), self.held.size
        ranks = (range(size - ranks.stop, size - ranks.start) if descending else ranks)[offset:][:limit]
        found = self.held.by_rank(ranks.start, ranks.stop, descending=descending)
        assert found == self.other.by_score(scores, offset, limit, descending)
        assert self.held.count(scores) == self.other.count(scores)

    @invariant()
    def both_hold_the_same(self) -> None:
        held = self.held
        everything = held.by_rank()
        assert everything == self.other.by_rank(0, None, False)
        assert held.size == len(everything[0])
        members = everything[0]
        assert held.ranks_of(members) == list(range(held.size))

    @invariant()
    def the_value_depends_on_the_members_alone(self) -> None:
        members, scores = self.held.by_rank()
        anew = dict(sorted(zip(members, scores, strict=True)))
        assert (made(PackedSortedSet().add(anew)[0])) == self.value
        if self.value:
            check(self.value)

    @property
    def held(self) -> PackedSortedSet:
        """Each time from another place, as within a packed entry."""
        return PackedSortedSet(HEAD + self.value, len(HEAD))

    def write(self, edit: Edit | None) -> None:
        """None must mean that nothing changed, and nothing else."""
        value = made(edit, self.value, len(HEAD))
        assert (edit is None) is (value == self.value)
        self.value = value

    def write_counted(self, removed: tuple[Edit | None, int], expected: int) -> None:
        edit, count = removed
        assert count == expected
        self.write(edit)
