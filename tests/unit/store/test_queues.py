from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.store.policy import QUEUES, Queues
from cacheservice.store.slots import FIRST_SLOT, MAX_SLOTS
from tests.effort import examples

SLOTS = st.integers(FIRST_SLOT, FIRST_SLOT + 20) | st.just(MAX_SLOTS - 1)
NUMBERS = st.integers(0, QUEUES - 1)


class QueuesAgainstLists(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.queues = Queues()
        self.lists: list[list[int]] = [[] for _ in range(QUEUES)]
        self.marks: dict[int, int] = {}

    @rule(queue=NUMBERS, slot=SLOTS, is_first=st.booleans())
    def add(self, queue: int, slot: int, is_first: bool) -> None:
        self.unlink(slot)
        (self.queues.prepend if is_first else self.queues.append)(queue, slot)
        self.lists[queue].insert(0 if is_first else len(self.marks), slot)
        self.marks[slot] = queue

    @rule(queue=NUMBERS, slot=SLOTS)
    def move_to_end(self, queue: int, slot: int) -> None:
        if slot in self.marks:
            self.queues.move_to_end(queue, slot)
            self._forget(slot)
            self.lists[queue].append(slot)

    @rule(slot=SLOTS)
    def unlink(self, slot: int) -> None:
        if self.marks.pop(slot, None) is not None:
            self.queues.unlink(slot)
            self._forget(slot)

    @rule(dropped=st.sets(SLOTS))
    def go_on_with_a_copy(self, dropped: set[int]) -> None:
        kept = [slot for slot in self.marks if slot not in dropped]
        numbers = {slot: new for new, slot in enumerate(kept, FIRST_SLOT)}
        copy = Queues()
        copy.fill_from(self.queues, [numbers.get(slot, 0) for slot in range(max(self.marks, default=0) + 1)])
        self.queues = copy
        self.lists = [[numbers[slot] for slot in slots if slot in numbers] for slots in self.lists]
        self.marks = {new: self.marks[slot] for slot, new in numbers.items()}

    @invariant()
    def holds_the_same_in_the_same_order(self) -> None:
        for queue, slots in enumerate(self.lists):
            assert self.queues.last_to_first(queue) == slots[::-1]
            assert self.queues.first(queue) == (slots[0] if slots else 0)
        assert {slot: self.queues.marks[slot] for slot in self.marks} == self.marks
        assert self.queues.count == len(self.marks)

    def _forget(self, slot: int) -> None:
        self.lists = [[other for other in slots if other != slot] for slots in self.lists]


QueuesAgainstLists.TestCase.settings = settings(max_examples=examples(60))
TestQueuesAgainstLists = QueuesAgainstLists.TestCase
