from collections.abc import Callable, Iterable
from itertools import islice
from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from cacheservice.store import POLICIES
from cacheservice.store.lfu import LFU
from cacheservice.store.policy import FIFO, LRU, EvictionPolicy
from cacheservice.store.s3fifo import (
    MAX_PROMOTIONS,
    MAX_SMALL_SHARE,
    MIN_SMALL_SHARE,
    S3FIFO,
    SMALL,
    Adaptive,
)
from tests.effort import examples
from tests.unit.store.keyed import Keyed, Policy
from tests.unit.store.naive import NAIVE, NaiveS3FIFO, keys_that_do_not_collide, make_room

KEYS = keys_that_do_not_collide(16)


def with_room(policy: Policy) -> Policy:
    if isinstance(policy, S3FIFO):
        make_room(policy._ghosts)
    if isinstance(policy, Adaptive):
        make_room(policy._main_ghosts)
    return policy


class PolicyAgainstNaive(RuleBasedStateMachine):
    """The policy beside its naive model: every victim is the same."""

    name: str

    def __init__(self) -> None:
        super().__init__()
        self.keyed = Keyed(with_room(POLICIES[self.name]()))
        self.model = NAIVE[self.name]()

    @rule(key=st.sampled_from(KEYS))
    def write(self, key: str) -> None:
        for policy in (self.keyed, self.model):
            if not policy.use(key):
                policy.add(key)

    @rule()
    def fill(self) -> None:
        for key in KEYS:
            self.write(key)

    @rule(key=st.sampled_from(KEYS), times=st.integers(1, 5))
    def use(self, key: str, times: int) -> None:
        for _ in range(times):
            assert self.keyed.use(key) == self.model.use(key)

    @rule(key=st.sampled_from(KEYS))
    def remove(self, key: str) -> None:
        assert self.keyed.remove(key) == self.model.remove(key)

    @precondition(lambda self: len(self.model) > 0)
    @rule(share=st.floats(0, 1))
    def evict(self, share: float) -> None:
        for _ in range(max(1, int(share * len(self.model)))):
            assert self.keyed.evict() == self.model.evict()

    @rule(kept=st.frozensets(st.sampled_from(KEYS)) | st.just(frozenset(KEYS)))
    def go_on_with_a_copy(self, kept: frozenset[str]) -> None:
        copies = self.keyed.copy(kept.__contains__), self.model.copy(kept.__contains__)
        self.teardown()
        self.keyed, self.model = copies

    @invariant()
    def holds_the_same(self) -> None:
        assert sorted(self.keyed.hottest()) == sorted(self.model.keys)
        assert len(self.keyed) == len(self.model)
        if isinstance(self.keyed.policy, S3FIFO) and isinstance(self.model, NaiveS3FIFO):
            assert self.keyed.policy._share == self.model.share
            assert MIN_SMALL_SHARE <= self.keyed.policy._share <= MAX_SMALL_SHARE

    def teardown(self) -> None:
        for _ in range(len(self.model)):
            assert self.keyed.evict() == self.model.evict()
        assert len(self.keyed) == 0


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_every_victim_is_that_of_the_naive_model(policy: str) -> None:
    class Machine(PolicyAgainstNaive):
        name = policy

    run_state_machine_as_test(Machine, settings=settings(max_examples=examples(60), stateful_step_count=30))


@pytest.mark.parametrize("name", sorted(POLICIES))
@pytest.mark.parametrize("entries", [20, 150])
def test_every_victim_is_that_of_the_naive_model_on_a_long_run(name: str, entries: int) -> None:
    random = Random(entries)
    keys = keys_that_do_not_collide(5 * entries)
    weights = [1 / (rank + 1) for rank in range(len(keys))]
    keyed, model = Keyed(with_room(POLICIES[name]())), NAIVE[name]()
    for step, key in enumerate(random.choices(keys, weights, k=60 * entries)):
        if random.random() < 0.01:
            assert keyed.remove(key) == model.remove(key)
        is_held = keyed.use(key)
        assert is_held == model.use(key)
        if not is_held:
            if len(model) >= entries:
                assert keyed.evict() == model.evict()
            keyed.add(key)
            model.add(key)
        if step % (20 * entries) == 10 * entries:
            half = set(random.sample(sorted(model.keys), entries // 2))
            keyed, model = keyed.copy(half.__contains__), model.copy(half.__contains__)


def test_lru_gives_up_the_least_recently_used() -> None:
    assert order(LRU, "abc", used="ab") == ["c", "a", "b"]


def test_to_lru_a_new_value_is_a_use() -> None:
    assert order(LRU, "abca") == ["b", "c", "a"]


def test_lfu_gives_up_the_least_often_used() -> None:
    assert order(LFU, "abc", used="aabc") == ["b", "c", "a"]


def test_lfu_breaks_ties_by_evicting_the_least_recently_used() -> None:
    assert order(LFU, "abc", used="cba") == ["c", "b", "a"]


def test_lfu_halves_the_counts_after_three_uses_an_entry() -> None:
    keyed = filled(LFU, "abcd")
    for key in "aaabccdd":
        keyed.use(key)
    # a was used four times, b twice, c and d three times: twelve in all.
    assert list(islice(keyed.victims(), 1)) == ["b"]
    keyed = filled(LFU, "abcd")
    for key in "aaabccddb":
        keyed.use(key)
    # Now a counts two, the others one, and come in the order of their counts before.
    assert list(islice(keyed.victims(), 1)) == ["c"]
    for key in "bb":
        keyed.use(key)
    assert list(keyed.victims()) == ["d", "a", "b"]


def test_lfu_counts_no_use_beyond_the_fourth() -> None:
    assert order(LFU, "abcdef", used="aaa" + "bbbbbb" + "aa") == ["c", "d", "e", "f", "b", "a"]


def test_fifo_gives_up_the_oldest_whatever_its_use() -> None:
    assert order(FIFO, "abca", used="aab") == ["a", "b", "c"]


def test_to_adaptive_one_use_is_enough_for_the_main_queue() -> None:
    assert order(Adaptive, "abcdefghij", used="aac") == list("bdefghijac")


def test_s3fifo_gives_up_first_what_was_not_used_again_soon() -> None:
    keyed = filled(S3FIFO, "abcdefghij")
    for key in "aabbc":
        keyed.use(key)
    # a and b were used enough to go on to the main queue, c was not.
    assert list(islice(keyed.victims(), 8)) == ["c", "d", "e", "f", "g", "h", "i", "j"]
    assert sorted(keyed.slots) == ["a", "b"]


@pytest.mark.parametrize("make", [S3FIFO, Adaptive])
def test_s3fifo_admits_a_recently_evicted_key_to_the_main_queue(make: Callable[[], S3FIFO]) -> None:
    keyed = filled(make, "abcx")
    for key in "abcabc":
        keyed.use(key)
    assert keyed.evict() == "x"
    keyed.add("x")
    for key in "0123456789":
        keyed.add(key)
    assert list(islice(keyed.victims(), 6)) == list("012345")
    assert "x" in keyed.slots


def test_a_key_removed_by_its_user_is_not_remembered() -> None:
    keyed = filled(S3FIFO, "abcx")
    for key in "abcabc":
        keyed.use(key)
    assert keyed.evict() == "x"
    keyed.add("x")
    assert keyed.remove("x")
    keyed.add("x")
    assert keyed.evict() == "x"


@pytest.mark.slow
def test_the_small_queue_becomes_as_long_as_the_load_wants_it() -> None:
    """First each key is used for a while and then never again, then some are used always amid a scan."""
    random = Random(5)
    moving = [f"key{number // 4 - int(random.expovariate(1 / 30))}" for number in range(30_000)]
    keyed = Keyed(Adaptive())
    hits = {"adaptive": hits_of(keyed, moving, 100)}
    hits |= {name: hits_of(Keyed(POLICIES[name]()), moving, 100) for name in ("lru", "s3fifo")}
    assert hits["adaptive"] > hits["lru"] > hits["s3fifo"] + len(moving) / 10
    assert keyed.policy._share > 0.5
    steady = [f"used{random.randrange(80)}" if number % 2 else f"scan{number}" for number in range(30_000)]
    hits_of(keyed, steady, 100)
    assert keyed.policy._share < 0.2


@pytest.mark.parametrize(("age", "grows"), [(0, True), (9, True), (10, False), (99, False)])
def test_a_key_that_returns_enters_the_main_queue_but_only_a_near_miss_moves_the_boundary(
    age: int, grows: bool
) -> None:
    """The main queue is empty, as under a loop that does not fit."""
    keys = keys_that_do_not_collide(101 + age)
    keyed = filled(Adaptive, keys)
    with_room(keyed.policy)
    share = keyed.policy._share
    assert list(islice(keyed.victims(), age + 1)) == keys[: age + 1]
    keyed.add(keys[0])
    assert keyed.policy.marks[keyed.slots[keys[0]]] == keyed.policy.queue_for(1)
    assert (keyed.policy._share > share) == grows


def test_lfu_forgets_what_was_used_much_and_then_no_more() -> None:
    old, new = ([f"{name}{number}" for number in range(1_000)] for name in ("old", "new"))
    random = Random(3)
    keyed = Keyed(LFU())
    hits_of(keyed, random.choices(old, k=20_000), 1_000)
    assert set(keyed.slots) == set(old)
    hits_of(keyed, random.choices(new, k=15_000), 1_000)
    assert sum(key.startswith("old") for key in keyed.slots) == 0


@pytest.mark.parametrize("name", ["s3fifo", "adaptive"])
def test_the_memory_of_what_was_given_up_is_bounded(name: str) -> None:
    policy = POLICIES[name]()
    hits_of(Keyed(policy), [str(number % 7_000) for number in range(10_000)], 100)
    assert isinstance(policy, S3FIFO)
    assert len(policy._ghosts._table) <= 256


def filled(make: Callable[[], Policy], keys: Iterable[str]) -> Keyed[Policy]:
    keyed = Keyed(make())
    for key in keys:
        keyed.add(key)
    return keyed


def order(make: Callable[[], EvictionPolicy], sets: str, used: str = "") -> list[str]:
    keyed = Keyed(make())
    for key in sets:
        keyed.write(key)
    for key in used:
        keyed.use(key)
    return list(keyed.victims())


def hits_of(keyed: Keyed[Policy], requests: list[str], entries: int) -> int:
    hits = 0
    for key in requests:
        if keyed.use(key):
            hits += 1
            continue
        if len(keyed) >= entries:
            keyed.evict()
        keyed.add(key)
    return hits


@pytest.mark.parametrize("make", [S3FIFO, Adaptive])
def test_an_eviction_among_used_entries_visits_only_some(make: Callable[[], S3FIFO]) -> None:
    keys = [str(number) for number in range(2_000)]
    keyed = filled(make, keys)
    for key in keys * 2:
        keyed.use(key)
    for left in range(1_999, 1_900, -1):
        in_small = len(keyed.policy.last_to_first(SMALL))
        keyed.evict()
        assert in_small - len(keyed.policy.last_to_first(SMALL)) <= MAX_PROMOTIONS + 1
        assert len(keyed) == left
