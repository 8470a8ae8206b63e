import gc
from sys import getrefcount

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from cacheservice.store.evacuation import MIN_MOVED_BYTES
from cacheservice.store.slots import FIRST_SLOT, MAX_SLOTS, PAGE_SLOTS
from cacheservice.store.table import LONGEST_KEY_BYTES, PADDING, SMALL_BYTES, Table
from tests.effort import examples

ALL_KEYS = ["", "\0", "ключ", "🔑", *("k" * length for length in range(1, 20))]
KEYS = st.sampled_from(ALL_KEYS)
PACKED = st.binary(min_size=1, max_size=4) | st.builds(
    lambda byte, size: byte * size,
    st.binary(min_size=1, max_size=1),
    st.integers(SMALL_BYTES - 1, SMALL_BYTES + 2) | st.integers(25, 80) | st.integers(230, MIN_MOVED_BYTES),
)


def colliding(key: str) -> int:
    """A hash that several keys share, each of which is the beginning of the next."""
    return -1 - len(key) // 4 * 3


class TableAgainstDict(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.table = Table()
        self.model: dict[str, tuple[int, bytes]] = {}

    @initialize(is_padded=st.booleans())
    def choose_padding(self, is_padded: bool) -> None:
        PADDING.is_on = is_padded

    def teardown(self) -> None:
        PADDING.is_on = False

    @rule(key=KEYS, packed=PACKED)
    def write(self, key: str, packed: bytes) -> None:
        if key in self.model:
            slot = self.model[key][0]
            self.table.replace(slot, packed)
        else:
            slot = self.table.add(key, colliding(key), packed)
        self.model[key] = slot, packed

    @rule(keys=st.permutations(ALL_KEYS))
    def write_all(self, keys: list[str]) -> None:
        for key in keys:
            self.write(key, f"of {key}".encode())

    @rule(keys=st.lists(KEYS))
    def remove(self, keys: list[str]) -> None:
        for key in keys:
            if key in self.model:
                slot, _ = self.model.pop(key)
                self.table.remove(slot)
                assert not self.table.holds(slot)

    @rule(keys=st.permutations(ALL_KEYS), dropped=st.integers(0, len(ALL_KEYS)))
    def go_on_with_a_copy(self, keys: list[str], dropped: int) -> None:
        kept = [key for key in keys[dropped:] if key in self.model]
        self.table = self.table.copy([self.model[key][0] for key in kept])
        self.model = {key: (slot, self.model[key][1]) for slot, key in enumerate(kept, FIRST_SLOT)}

    @invariant()
    def holds_the_same(self) -> None:
        for key in ALL_KEYS:
            slot, packed = self.model.get(key, (0, b""))
            assert self.table.find(key, colliding(key)) == slot
            if slot:
                assert self.table.holds(slot)
                assert (self.table.key(slot), self.table.packed(slot)) == (key, packed)
        assert self.table.slots() == sorted(slot for slot, _ in self.model.values())

    @invariant()
    def keeps_nothing_else(self) -> None:
        large = [packed for _, packed in self.model.values() if len(packed) > SMALL_BYTES]
        assert sorted(filter(None, self.table._large)) == sorted(large)
        for number, page in enumerate(self.table._pages):
            held = {key: packed for key, (slot, packed) in self.model.items() if slot // PAGE_SLOTS == number}
            small = sum(len(packed) for packed in held.values() if len(packed) <= SMALL_BYTES)
            size = small + len("".join(held).encode())
            is_padded = PADDING.is_on and small and 2 * size >= MIN_MOVED_BYTES
            assert len(page) == (max(size, MIN_MOVED_BYTES) if is_padded else size)
        assert self.table.end <= FIRST_SLOT + len(ALL_KEYS)
        assert len(self.table._large) <= len(ALL_KEYS)


TableAgainstDict.TestCase.settings = settings(max_examples=examples(100))
TestTableAgainstDict = TableAgainstDict.TestCase


def test_a_page_has_room_for_the_longest_keys_with_the_largest_small_entries() -> None:
    table = Table()
    entries = {str(number) * LONGEST_KEY_BYTES: bytes([number]) * SMALL_BYTES for number in range(PAGE_SLOTS)}
    for key, packed in entries.items():
        table.add(key, hash(key), packed)
    for each in (table, table.copy(table.slots())):
        assert {key: each.packed(each.find(key, hash(key))) for key in entries} == entries


def test_a_table_holds_the_maximum_number_of_slots() -> None:
    table = Table()
    keys = [str(slot) for slot in range(FIRST_SLOT, MAX_SLOTS)]
    for key in keys:
        table.add(key, hash(key), b"-")
    assert [str(table.find(key, hash(key))) for key in keys] == keys


def test_a_large_entry_is_not_copied_and_is_freed_with_its_table() -> None:
    table, packed = Table(), bytes(SMALL_BYTES + 1)
    alone = getrefcount(packed)
    assert table.packed(table.add("key", 0, packed)) is packed
    del table
    assert getrefcount(packed) == alone


def test_the_garbage_collector_does_not_look_at_the_entries() -> None:
    table = Table()
    for number in range(100):
        table.add(str(number), number, bytes(1 + 10 * number))
    assert not gc.is_tracked(table._pages)
    assert not gc.is_tracked(table._large)
