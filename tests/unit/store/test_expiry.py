from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.store.entry import MAX_TIME, Entry, pack
from cacheservice.store.expiry import TICK_MS, ExpiryIndex
from cacheservice.store.slots import FIRST_SLOT
from tests.effort import examples

SLOTS = st.integers(FIRST_SLOT, FIRST_SLOT + 20)
LIFETIMES = st.integers(-5_000, 10_000) | st.integers(0, MAX_TIME)


def dying_at(time: int) -> bytes:
    return pack(Entry(b"", 1, 0, time))


class ExpiryAgainstDict(RuleBasedStateMachine):
    """The index beside a dict of the times of death, told about changes as a segment would."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 100_000
        self.index = ExpiryIndex()
        self.dies: dict[int, int] = {}

    @rule(slot=SLOTS, lifetime=LIFETIMES)
    def write(self, slot: int, lifetime: int) -> None:
        self.dies[slot] = self.now + lifetime
        self.index.record(slot, dying_at(self.dies[slot]))

    @rule(slot=SLOTS)
    def remove(self, slot: int) -> None:
        if self.dies.pop(slot, None) is not None:
            self.index.remove(slot)

    @rule(ms=st.integers(0, 5_000))
    def wait(self, ms: int) -> None:
        self.now += ms

    @rule(limit=st.integers(1, 10))
    def remove_what_is_due(self, limit: int) -> None:
        overdue = self.overdue()
        slots = self.index.due(self.now, limit)
        assert slots == overdue[:limit]
        for slot in slots:
            self.remove(slot)
        assert self.index.has_due(self.now) is (len(overdue) > limit)

    @rule(dropped=st.sets(SLOTS))
    def go_on_with_a_copy(self, dropped: set[int]) -> None:
        kept = [slot for slot in self.dies if slot not in dropped]
        self.index = self.index.copy(kept)
        self.dies = {new: self.dies[slot] for new, slot in enumerate(kept, FIRST_SLOT)}

    @invariant()
    def overlooks_nothing(self) -> None:
        assert self.index.has_due(self.now) or not self.overdue()

    def overdue(self) -> list[int]:
        """What died in a tick that is over."""
        return sorted(slot for slot, time in self.dies.items() if time < self.now // TICK_MS * TICK_MS)


ExpiryAgainstDict.TestCase.settings = settings(max_examples=examples(100))
TestExpiryAgainstDict = ExpiryAgainstDict.TestCase


def test_an_expiry_beyond_the_last_tick_is_never_due() -> None:
    index = ExpiryIndex()
    index.record(FIRST_SLOT, dying_at(MAX_TIME))
    index.record(FIRST_SLOT + 2, pack(Entry(b"", 1, 0)))
    index.record(FIRST_SLOT + 1, dying_at(1))
    assert index.due(MAX_TIME - 1, 10) == [FIRST_SLOT + 1]
    assert not index.has_due(MAX_TIME - 1)
