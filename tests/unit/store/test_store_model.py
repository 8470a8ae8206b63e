"""The store beside a dict: whatever happens, both hold the same."""

from collections.abc import Callable, Iterator
from itertools import islice
from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from cacheservice.errors import EntryTooLarge
from cacheservice.store import POLICIES, Entry, Packed, Store, pack, unpack
from cacheservice.store import store as store_module
from cacheservice.store.entry import MAX_TIME, dead_at
from cacheservice.store.expiry import TICK_MS
from cacheservice.store.marks import TAKEN
from cacheservice.store.segment import HASH_BITS, Segment
from cacheservice.store.store import FoundEntry
from tests.effort import examples
from tests.unit.store.books import SMALL_SEGMENT, check_books, places
from tests.unit.store.naive import position_of
from tests.unit.store.sweeping import RemovedEntry, invalidate_prefix, invalidate_tag

LONG_MS = 32_000
ALL_KEYS = [f"{kind}{number}" for kind in ("a:", "b:", "ключ", "🔑") for number in range(8)]
KEYS = st.sampled_from(ALL_KEYS)
PREFIXES = st.sampled_from(["", "a:", "a:1", "ключ", "none"])
TAGS = st.sampled_from(["red", "green", "ä"])
LIFETIMES = st.one_of(st.just(0), st.integers(1, 10_000), st.integers(1, 3 * LONG_MS))
SIZES = st.one_of(st.integers(0, 60), st.integers(0, 3_000))


def span_of(segment: Segment) -> int:
    """How many positions the segment is responsible for."""
    return 1 << HASH_BITS - segment.depth


class StoreAgainstDict(RuleBasedStateMachine):
    """The store beside a dict that knows which entries it may, and may not, still hold.

    Segments are split as soon as they hold a handful of entries, and merged when they are almost empty.
    """

    policy: str

    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(store_module, "MAX_ENTRIES", SMALL_SEGMENT)
        self.now = 10_000
        self.version = 0
        self.written: dict[str, bytes] = {}
        self.scan: Iterator[tuple[int, list[FoundEntry]]] | None = None
        self.marks: dict[str, int] = {}

    def teardown(self) -> None:
        self.patch.undo()

    @initialize(max_bytes=st.integers(500, 8_000))
    def make(self, max_bytes: int) -> None:
        self.store = Store(max_bytes, self.policy)

    @rule(key=KEYS, size=SIZES, ttl=LIFETIMES, stale=st.integers(0, 2_000), tags=st.sets(TAGS))
    def write(self, key: str, size: int, ttl: int, stale: int, tags: set[str]) -> None:
        self._set(key, size, ttl, stale, tuple(tags))

    @rule(random=st.randoms(use_true_random=False))
    def write_all(self, random: Random) -> None:
        for key in random.sample(ALL_KEYS, len(ALL_KEYS)):
            ttl = random.choice([0, random.randrange(1, 10_000), random.randrange(1, 3 * LONG_MS)])
            tags = random.sample(["red", "green"], random.randrange(3))
            self._set(key, random.randrange(30), ttl, tags=tuple(tags))

    @rule(key=KEYS)
    def get(self, key: str) -> None:
        self._get([key], many=False)

    @rule(keys=st.lists(KEYS, max_size=12))
    def get_many(self, keys: list[str]) -> None:
        self._get(keys, many=True)

    @rule(key=KEYS)
    def delete(self, key: str) -> None:
        held = self.held()
        assert self.store.delete(key) is (key in held)
        held.pop(key, None)
        assert self.held() == held

    @rule(key=KEYS)
    def drop(self, key: str) -> None:
        held, deletes = self.held(), self.store.stats.deletes
        assert self.store.drop(key) is (key in held)
        held.pop(key, None)
        assert self.held() == held
        assert self.store.stats.deletes == deletes

    @rule(ms=st.one_of(st.integers(0, 3_000), st.integers(0, LONG_MS)))
    def wait(self, ms: int) -> None:
        self.now += ms

    @rule()
    def wait_for_the_next_death(self) -> None:
        ends = [dead_at(packed) for packed in self.written.values()]
        self.now = min((end for end in ends if self.now < end < MAX_TIME), default=self.now)

    @rule()
    def maintain(self) -> None:
        held, removed = self.held(), self.store.stats.expired_unseen
        while self.store.maintain(self.now):
            pass
        kept = self.held()
        assert self.store.stats.expired_unseen - removed == len(held) - len(kept)
        assert all(dead_at(packed) <= self.now for key, packed in held.items() if key not in kept)
        assert [key for key, packed in kept.items() if dead_at(packed) + TICK_MS <= self.now] == []

    @rule(tag=TAGS, age=st.integers(0, 5))
    def invalidate_tag(self, tag: str, age: int) -> None:
        version = max(0, self.version - age)
        tagged = {key for key in self._up_to(version) if tag in unpack(Packed(self.held()[key])).tags}
        self._invalidate(invalidate_tag(self.store, [tag], version), tagged)

    @rule(prefixes=st.lists(PREFIXES, max_size=4), age=st.integers(0, 5))
    def invalidate_prefix(self, prefixes: list[str], age: int) -> None:
        version = max(0, self.version - age)
        found = {key for key in self._up_to(version) if key.startswith(tuple(prefixes))}
        self._invalidate(invalidate_prefix(self.store, prefixes, version), found)

    @rule(prefix=PREFIXES, page=st.integers(1, 5))
    def scan_by_pages(self, prefix: str, page: int) -> None:
        expected = sorted(
            (position_of(key), key, packed)
            for key, packed in self.held().items()
            if key.startswith(prefix) and dead_at(packed) > self.now
        )
        assert [found for _, step in self.store.scan(prefix, self.now) for found in step] == expected
        found: list[FoundEntry] = []
        start = 0
        for _ in range(len(expected) // page + 1):
            everything = (each for _, step in self.store.scan(prefix, self.now, start) for each in step)
            found += islice(everything, page)
            start = found[-1][0] + 1 if found else 0
        assert found == expected

    @rule(start=st.one_of(st.just(0), KEYS.map(position_of)))
    def walk_on_from_each_step(self, start: int) -> None:
        places_there = [place for place in places(self.store) if place[0] + span_of(place[1]) > start]
        for first, segment in places_there:
            end, found = next(self.store.walk(max(start, first)))
            assert end == first + span_of(segment)
            ranked = segment.items(segment.policy.hottest())
            assert found == [(key, packed) for key, packed in ranked if position_of(key) >= start]
        steps = list(self.store.walk(start))
        assert [end for end, _ in steps] == [first + span_of(segment) for first, segment in places_there]
        keys = [(end, sorted(dict(found))) for end, found in steps]
        assert [(end, sorted(some)) for end, some in self.store.keys_from(start)] == keys
        thirds = [self.store.walk(start, third / 3, (third + 1) / 3) for third in range(3)]
        for (_, whole), *parts in zip(steps, *thirds, strict=True):
            assert [entry for _, part in parts for entry in part] == whole
        if start == 0:
            assert dict(entry for _, found in steps for entry in found) == self.held()

    @rule(mark=st.integers(0, 2))
    def mark_all(self, mark: int) -> None:
        assert sum(self.store.mark_all(mark)) == len(self.store)
        self.marks = dict.fromkeys(self.held(), mark)

    @rule(key=KEYS, mark=st.integers(1, 2))
    def mark(self, key: str, mark: int) -> None:
        self.store.mark(key, mark)
        self.marks[key] = mark

    @rule(mark=st.integers(1, 2), share=st.sampled_from([0.25, 1.0]))
    def take_marked(self, mark: int, share: float) -> None:
        hottest = [key for _, found in self.store.walk(end=share) for key, _ in found]
        taken = [key for keys in self.store.take_marked(mark, share) for key in keys]
        assert taken == [key for key in hottest if self.marks.get(key) == mark]
        self.marks.update(dict.fromkeys(taken, TAKEN))
        others = {key for _, keys in self.store.keys_from(skips_taken=True) for key in keys}
        assert others == {key for key in self.held() if self.marks.get(key) != TAKEN}

    @invariant()
    def removed_entries_have_no_mark(self) -> None:
        self.marks = {key: self.marks[key] for key in self.marks.keys() & self.held()}

    @precondition(lambda self: self.scan is None)
    @rule(prefix=PREFIXES)
    def begin_a_scan(self, prefix: str) -> None:
        self.scan = self.store.scan(prefix, self.now)
        self.scanned: list[str] = []
        self.all_the_time = {
            key
            for key, packed in self.held().items()
            if key.startswith(prefix) and dead_at(packed) > self.now + 10 * LONG_MS
        }

    @precondition(lambda self: self.scan is not None)
    @rule()
    def go_on_with_the_scan(self) -> None:
        assert self.scan is not None
        step = next(self.scan, None)
        if step is not None:
            self.scanned += [key for _, key, _ in step[1]]
            return
        self.scan = None
        assert len(self.scanned) == len(set(self.scanned))
        assert self.all_the_time <= set(self.scanned)

    @invariant()
    def the_books_are_exact(self) -> None:
        check_books(self.store)
        assert self.store.bytes <= self.store.max_bytes

    @invariant()
    def holds_nothing_but_what_was_written_last(self) -> None:
        held = self.held()
        assert held.items() <= self.written.items()
        self.written = held
        if self.scan is not None:
            self.all_the_time &= held.keys()

    @invariant()
    def a_look_finds_the_living_and_nothing_else(self) -> None:
        held = self.held()
        for key in ALL_KEYS:
            packed = held.get(key)
            living = packed if packed is not None and dead_at(packed) > self.now else None
            assert self.store.peek(key, self.now) == living

    def held(self) -> dict[str, bytes]:
        return {key: packed for _, segment in places(self.store) for key, packed in segment.items()}

    def _set(self, key: str, size: int, ttl: int = 0, stale: int = 0, tags: tuple[str, ...] = ()) -> None:
        self.version += 1
        expires = self.now + ttl if ttl else 0
        packed = pack(Entry(bytes(size), self.version, self.now, expires, stale, 0, tags))
        held, evictions = self.held(), self.store.stats.evictions
        has_room = self.store.has_room(key, size)
        try:
            self.store.set(key, packed)
        except EntryTooLarge:
            assert self.store._cost(key, packed) > self.store.max_bytes
            assert self.held() == held
            return
        self.written[key] = packed
        now_held = self.held()
        assert now_held.pop(key) == packed
        held.pop(key, None)
        assert now_held.items() <= held.items()
        evicted = self.store.stats.evictions - evictions
        assert len(held) - len(now_held) <= evicted <= len(held) - len(now_held) + 1
        assert not (has_room and evicted)
        if evicted > len(held) - len(now_held):  # The write has evicted its own key first.
            self.marks.pop(key, None)
        self.removed_entries_have_no_mark()

    def _get(self, keys: list[str], *, many: bool) -> None:
        hits, misses = self.store.stats.hits, self.store.stats.misses
        expired = self.store.stats.expired_on_access
        held = self.held()
        expected = [self.store.peek(key, self.now) for key in keys]
        found = (
            self.store.get_many(keys, self.now) if many else [self.store.get(key, self.now) for key in keys]
        )
        assert found == expected
        dead = {key for key in keys if key in held and dead_at(held[key]) <= self.now}
        assert self.held() == {key: packed for key, packed in held.items() if key not in dead}
        assert self.store.stats.expired_on_access - expired == len(dead)
        assert self.store.stats.misses - misses == found.count(None)
        assert self.store.stats.hits - hits == len(keys) - found.count(None)

    def _up_to(self, version: int) -> set[str]:
        return {key for key, packed in self.held().items() if unpack(Packed(packed)).version <= version}

    def _invalidate(self, steps: Iterator[list[RemovedEntry]], keys: set[str]) -> None:
        held, invalidated = self.held(), self.store.stats.invalidated
        assert sorted(each for step in steps for each in step) == sorted(
            (key, unpack(Packed(held[key])).tags) for key in keys
        )
        assert self.held() == {key: packed for key, packed in held.items() if key not in keys}
        assert self.store.stats.invalidated - invalidated == len(keys)


def machine_of(name: str) -> type[StoreAgainstDict]:
    class Machine(StoreAgainstDict):
        policy = name

    return Machine


@pytest.mark.slow
@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_the_store_beside_a_dict(policy: str) -> None:
    run_state_machine_as_test(
        machine_of(policy), settings=settings(max_examples=examples(25), stateful_step_count=30)
    )


@pytest.mark.slow
@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_the_store_beside_a_dict_on_a_long_run(policy: str) -> None:
    random = Random(policy)
    machine = machine_of(policy)()
    machine.make(max_bytes=5_000)
    for _ in range(1_500):
        take_a_step(machine, random)
        machine.the_books_are_exact()
        machine.holds_nothing_but_what_was_written_last()
        machine.a_look_finds_the_living_and_nothing_else()
    machine.teardown()
    stats = machine.store.stats
    events = (stats.hits, stats.evictions, stats.expired_on_access, stats.expired_unseen, stats.invalidated)
    assert min(events) > 5
    assert len(list(places(machine.store))) > 4


def take_a_step(machine: StoreAgainstDict, random: Random) -> None:
    key, tag = random.choice(ALL_KEYS), random.choice(["red", "green", "ä"])
    prefix = random.choice(["", "a:", "ключ"])
    ttl = random.choice([0, random.randrange(1, 10_000), random.randrange(1, 3 * LONG_MS)])
    steps: list[tuple[int, Callable[[], object]]] = [
        (30, lambda: machine.write(key, random.randrange(100), ttl, random.randrange(2_000), {tag})),
        (10, lambda: machine.get(key)),
        (5, lambda: machine.get_many(random.choices(ALL_KEYS, k=10))),
        (3, lambda: machine.delete(key)),
        (2, lambda: machine.drop(key)),
        (2, lambda: machine.walk_on_from_each_step(0)),
        (3, machine.wait_for_the_next_death),
        (1, lambda: machine.wait(random.choice([1_000, LONG_MS // 2]))),
        (3, machine.maintain),
        (1, lambda: machine.invalidate_tag(tag, random.randrange(3))),
        (1, lambda: machine.invalidate_prefix([f"{prefix}{random.randrange(8)}"], random.randrange(3))),
        (2, lambda: machine.scan_by_pages(prefix, random.randrange(1, 6))),
        (10, lambda: machine.go_on_with_the_scan() if machine.scan else machine.begin_a_scan(prefix)),
    ]
    weights, choices = zip(*steps, strict=True)
    random.choices(choices, weights)[0]()
