"""A state machine that compares a packed set with a model."""

from random import Random

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.node.collections.checks import check
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.sets import PackedSet, intersection, union
from cacheservice.node.collections.strings import BULK_LOOKUP_THRESHOLD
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
