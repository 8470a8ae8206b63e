from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.store.segment import TagIndex
from tests.effort import examples

SLOTS = st.integers(8, 13)
TAGS = st.lists(st.sampled_from(["red", "green", "blue", "ä"]), max_size=4)


class TagsAgainstDict(RuleBasedStateMachine):
    """The index beside a dict of each slot's tags, which may name one twice."""

    def __init__(self) -> None:
        super().__init__()
        self.index = TagIndex()
        self.tags: dict[int, list[str]] = {}

    @rule(slot=SLOTS, tags=TAGS)
    def write(self, slot: int, tags: list[str]) -> None:
        self.remove(slot)
        self.index.add(slot, tags)
        self.tags[slot] = tags

    @rule(slot=SLOTS)
    def remove(self, slot: int) -> None:
        self.index.remove(slot, self.tags.pop(slot, []))

    @rule(slot=SLOTS, tags=TAGS)
    def remove_what_is_not_there(self, slot: int, tags: list[str]) -> None:
        if slot not in self.tags:
            self.index.remove(slot, tags)

    @rule(dropped=st.sets(SLOTS))
    def go_on_with_a_copy(self, dropped: set[int]) -> None:
        renumbering = [0 if slot in dropped else 21 - slot for slot in range(14)]
        self.index = self.index.copy(renumbering)
        self.tags = {renumbering[slot]: tags for slot, tags in self.tags.items() if renumbering[slot]}

    @invariant()
    def finds_exactly_the_slots_with_a_tag(self) -> None:
        for tag in ("red", "green", "blue", "ä", "unknown"):
            slots = self.index.slots(tag)
            assert sorted(slots) == sorted(slot for slot, tags in self.tags.items() if tag in tags)
        assert len(self.index) == len({tag for tags in self.tags.values() for tag in tags})


TagsAgainstDict.TestCase.settings = settings(max_examples=examples(60))
TestTagsAgainstDict = TagsAgainstDict.TestCase


def test_tagged_entries_can_be_removed_during_iteration() -> None:
    index = TagIndex()
    for slot in range(8, 11):
        index.add(slot, ["red"])
    for slot in index.slots("red"):
        index.remove(slot, ["red"])
    assert index.slots("red") == []
    assert len(index) == 0
