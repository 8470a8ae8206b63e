import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from cacheservice.clock import ManualClock
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.regions.modes import RegionMode, with_mode
from cacheservice.node.tombstones import tombstones
from cacheservice.node.tombstones.tombstones import (
    RANGE_TOMBSTONE_MS,
    RangeKind,
    RangeTombstone,
    RangeTombstones,
)
from tests.effort import examples

FEW = 4
PREFIXES = ["", "a", "b", "a:", "a:1", "ключ:"]
TAGS = ["a", "a:1", "red"]
KEYS = ["a:1", "a:12", "b", "ключ:1", "", "@db1:a"]
NAMESPACES = Namespaces(
    by_name={
        "a": with_mode(NamespacePolicy(), RegionMode.INVALIDATE),
        "@db1": with_mode(NamespacePolicy(), RegionMode.COPY),
        "ключ": NamespacePolicy(is_strict=True),
    }
)
KINDS = {
    RangeKind.TAG: (TAGS, KEYS),
    RangeKind.PREFIX: (PREFIXES, KEYS),
    RangeKind.SHARED_TAG: (TAGS, ["a:1", "a:12", "@db1:a"]),
    RangeKind.SHARED_PREFIX: (PREFIXES, ["a:1", "a:12", "@db1:a"]),
    RangeKind.UNCOPIED: ([""], ["a:1", "a:12"]),
    RangeKind.VOLATILE_TAG: (TAGS, ["a:1", "a:12", "b", "", "@db1:a"]),
    RangeKind.DATABASE_0: ([""], KEYS[:-1]),
    RangeKind.SHARED_DATABASE_0: ([""], ["a:1", "a:12"]),
    RangeKind.FLUSHED_TAG: (TAGS, ["a:1", "a:12", "b", "", "@db1:a"]),
    RangeKind.FLUSHED_PREFIX: (PREFIXES, ["a:1", "a:12", "b", "", "@db1:a"]),
    RangeKind.FLUSHED_SHARED_TAG: (TAGS, ["a:1", "a:12", "@db1:a"]),
    RangeKind.FLUSHED_SHARED_PREFIX: (PREFIXES, ["a:1", "a:12", "@db1:a"]),
    RangeKind.DURABLE_TAG: (TAGS, [key for key in KEYS if key.startswith("ключ:")]),
    RangeKind.DURABLE_PREFIX: (PREFIXES, [key for key in KEYS if key.startswith("ключ:")]),
}
"""The patterns of each kind, and the keys in its scope."""
RANGE_TOMBSTONES = st.one_of(
    [
        st.builds(RangeTombstone, st.just(kind), st.sampled_from(KINDS[kind][0]), st.integers(1, 9))
        for kind in RangeKind
    ]
)


def covers(tombstone: RangeTombstone, key: str, tags: list[str]) -> bool:
    patterns, scope = KINDS[tombstone.kind]
    return key in scope and (
        tombstone.pattern in tags if patterns is TAGS else key.startswith(tombstone.pattern)
    )


class RangeTombstonesAgainstList(RuleBasedStateMachine):
    """Range tombstones beside a list of them, the oldest first, each with the time when it was noted."""

    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        # Room for so many, whatever their patterns.
        self.patch.setattr(
            "cacheservice.node.memory.budgets.MAX_TABLE_BYTES",
            (FEW + 1) * tombstones.RANGE_TOMBSTONE_BYTES - 1,
        )
        self.clock = ManualClock()
        self.table = RangeTombstones(self.clock, namespaces=NAMESPACES)
        self.model: list[tuple[RangeTombstone, int]] = []

    def teardown(self) -> None:
        self.patch.undo()

    @rule(tombstone=RANGE_TOMBSTONES)
    def add(self, tombstone: RangeTombstone) -> None:
        same = [known for known in self.living() if known[:2] == tombstone[:2]]
        is_news = all(known.version < tombstone.version for known in same)
        assert self.table.add(tombstone) is is_news
        if is_news:
            self.model = [each for each in self.model if each[0] not in same]
            self.model.append((tombstone, self.clock.now_ms()))
            self.model = self.model[-FEW:]

    @rule(key=st.sampled_from(KEYS), tags=st.lists(st.sampled_from(TAGS), unique=True))
    def above(self, key: str, tags: list[str]) -> None:
        covering = [tombstone.version for tombstone in self.living() if covers(tombstone, key, tags)]
        assert self.table.above(key, tags) == max(covering, default=0)

    @rule(tombstone=RANGE_TOMBSTONES)
    def holds(self, tombstone: RangeTombstone) -> None:
        assert (tombstone in self.table) is (tombstone in self.living())

    @rule()
    def list_them(self) -> None:
        assert list(self.table) == self.living()
        assert len(self.table) == len(self.model)

    @rule(ms=st.sampled_from([1, RANGE_TOMBSTONE_MS // 3, RANGE_TOMBSTONE_MS - 1, RANGE_TOMBSTONE_MS]))
    def wait(self, ms: int) -> None:
        self.clock.advance(ms)
        assert not self.table.expire()

    def living(self) -> list[RangeTombstone]:
        now = self.clock.now_ms()
        self.model = [
            (tombstone, noted) for tombstone, noted in self.model if now - noted < RANGE_TOMBSTONE_MS
        ]
        return [tombstone for tombstone, _ in self.model]


def test_range_tombstones_beside_a_list() -> None:
    run_state_machine_as_test(
        RangeTombstonesAgainstList, settings=settings(max_examples=examples(150), stateful_step_count=30)
    )


def test_range_tombstones_can_be_added_during_iteration() -> None:
    table = RangeTombstones(ManualClock())
    table.add(RangeTombstone(RangeKind.TAG, "a", 1))
    for tombstone in table:
        table.add(RangeTombstone(RangeKind.TAG, "a", tombstone.version + 1))
    assert list(table) == [RangeTombstone(RangeKind.TAG, "a", 2)]


def test_a_range_tombstone_is_forgotten_after_its_time_to_the_millisecond() -> None:
    clock = ManualClock()
    table = RangeTombstones(clock)
    table.add(RangeTombstone(RangeKind.PREFIX, "a", 5))
    clock.advance(RANGE_TOMBSTONE_MS - 1)
    table.expire()
    assert table.above("ab") == 5
    clock.advance(1)
    table.expire()
    assert table.above("ab") == 0


def test_forgetting_a_prefix_keeps_others_of_its_length() -> None:
    clock = ManualClock()
    table = RangeTombstones(clock)
    table.add(RangeTombstone(RangeKind.PREFIX, "a", 5))
    clock.advance(1)
    table.add(RangeTombstone(RangeKind.PREFIX, "b", 6))
    clock.advance(RANGE_TOMBSTONE_MS - 1)
    table.expire()
    assert (table.above("a"), table.above("b")) == (0, 6)
