"""A state machine that compares a packed list with a model."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.node.collections.checks import check
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.lists import PackedList
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.in_redis import RedisList
from tests.unit.node.collections.naive import NaiveList

ELEMENTS = st.lists(st.one_of(st.binary(min_size=2, max_size=2), st.binary(max_size=4)), max_size=5)
KEEP = st.one_of(st.just(0), st.integers(1, 12))
COUNTS = st.integers(1, 4)
POSITIONS = st.integers(-12, 12)
HEAD = b"what lies before it"


class ListMachine(RuleBasedStateMachine):
    """A packed list beside another one, which gets the same operations."""

    other: NaiveList | RedisList

    def __init__(self) -> None:
        super().__init__()
        self.value = b""
        self.make_other()

    def make_other(self) -> None:
        self.other = NaiveList()

    @rule(elements=ELEMENTS, keep=KEEP)
    def push_back(self, elements: list[bytes], keep: int) -> None:
        self.write(self.held.push_back(elements, keep=keep))
        self.other.push_back(elements, keep)

    @rule(elements=ELEMENTS, keep=KEEP)
    def push_front(self, elements: list[bytes], keep: int) -> None:
        self.write(self.held.push_front(elements, keep=keep))
        self.other.push_front(elements, keep)

    @rule(count=COUNTS)
    def pop_back(self, count: int) -> None:
        edit, elements = self.held.pop_back(count)
        self.write(edit)
        assert elements == self.other.pop_back(count)

    @rule(count=COUNTS)
    def pop_front(self, count: int) -> None:
        edit, elements = self.held.pop_front(count)
        self.write(edit)
        assert elements == self.other.pop_front(count)

    @rule(start=POSITIONS, stop=st.one_of(st.none(), POSITIONS))
    def read(self, start: int, stop: int | None) -> None:
        assert self.held.elements(start, stop) == self.other.elements(start, stop)

    @invariant()
    def both_hold_the_same(self) -> None:
        elements = self.held.elements()
        assert elements == self.other.elements(0, None)
        assert self.held.size == len(elements)
        assert made(PackedList().push_back(elements)) == self.value
        if self.value:
            check(self.value)

    @property
    def held(self) -> PackedList:
        """Each time from another place, as within a packed entry."""
        return PackedList(HEAD + self.value, len(HEAD))

    def write(self, edit: Edit | None) -> None:
        self.value = made(edit, self.value, len(HEAD))
