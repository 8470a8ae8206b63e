"""Sets beside naive ones."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from cacheservice.node.collections.checks import check
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.sets import PackedSet, intersection, union
from cacheservice.node.collections.strings import BULK_LOOKUP_THRESHOLD
from tests.effort import examples
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.in_redis import RedisSet
from tests.unit.node.collections.naive import NaiveSet

MEMBERS = st.one_of(
    st.sampled_from([text.encode() for text in ("a", "b", "aa", "ключ", "🔑")]),
    st.integers(0, 2 * BULK_LOOKUP_THRESHOLD).map(lambda number: b"%d" % number),
)
SOME = st.lists(MEMBERS, max_size=5)
HEAD = b"what lies before it"


class SetMachine(RuleBasedStateMachine):
    """A packed set beside another one, which gets the same operations."""

    other: NaiveSet | RedisSet

    def __init__(self) -> None:
        super().__init__()
        self.value = b""
        self.make_other()

    def make_other(self) -> None:
        self.other = NaiveSet()

    @rule(members=SOME)
    def add(self, members: list[bytes]) -> None:
        self.write(self.held.add(members), self.other.add(members))

    @rule(first=st.integers(0, BULK_LOOKUP_THRESHOLD))
    def add_many(self, first: int) -> None:
        self.add([b"%d" % number for number in range(first, first + BULK_LOOKUP_THRESHOLD)])

    @rule(members=SOME)
    def remove(self, members: list[bytes]) -> None:
        self.write(self.held.remove(members), self.other.remove(members))

    @rule(members=SOME)
    def look_up(self, members: list[bytes]) -> None:
        assert self.held.contains(members) == self.other.contains(members)

    @rule(members=SOME)
    def combine(self, members: list[bytes]) -> None:
        second = PackedSet(made(PackedSet().add(members)[0]))
        assert union([self.held, second]) == sorted(self.other.union(members))
        assert intersection([self.held, second]) == sorted(self.other.intersection(members))

    @rule(limit=st.integers(1, 40))
    def read_by_pages(self, limit: int) -> None:
        found: list[bytes] = []
        while page := self.held.page(limit, found[-1] if found else b""):
            assert len(page) <= limit
            found += page
        assert found == sorted(self.other.members())

    @rule(count=st.integers(0, 12), seed=st.integers())
    def sample(self, count: int, seed: int) -> None:
        members = self.held.sample(count, Random(seed))
        assert len(members) == min(count, self.held.size)
        assert len(set(members)) == len(members)
        assert set(members) <= self.other.members()

    @invariant()
    def both_hold_the_same(self) -> None:
        members = self.held.page()
        assert members == sorted(self.other.members())
        assert self.held.size == len(members)
        assert (made(PackedSet().add(members)[0])) == self.value
        if self.value:
            check(self.value)

    @property
    def held(self) -> PackedSet:
        """Each time from another place, as within a packed entry."""
        return PackedSet(HEAD + self.value, len(HEAD))

    def write(self, written: tuple[Edit | None, int], expected: int) -> None:
        edit, count = written
        assert count == expected
        assert (edit is None) is (count == 0)
        self.value = made(edit, self.value, len(HEAD))


@pytest.mark.slow
def test_beside_a_set() -> None:
    run_state_machine_as_test(
        SetMachine, settings=settings(max_examples=examples(100), stateful_step_count=30)
    )


def test_each_member_is_drawn_as_often_as_the_others() -> None:
    edit, _ = PackedSet().add([b"%d" % number for number in range(10)])
    held, random = PackedSet(made(edit)), Random(1)
    drawn = [member for _ in range(1_000) for member in held.sample(3, random)]
    five_deviations = 5 * (1_000 * 0.3 * 0.7) ** 0.5
    assert all(abs(drawn.count(member) - 300) < five_deviations for member in held.page())
