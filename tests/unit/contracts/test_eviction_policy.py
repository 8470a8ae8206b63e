"""What every eviction policy must do, beside choosing well."""

from collections.abc import Collection
from itertools import islice
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.store import POLICIES
from cacheservice.store.policy import EvictionPolicy
from tests.unit.store.keyed import Keyed

KEYS = st.sampled_from("abcdefgh")
STEPS = st.lists(st.tuples(st.sampled_from(["write", "cold", "use", "remove", "evict"]), KEYS), max_size=80)

for_every_policy = pytest.mark.parametrize("name", sorted(POLICIES))


@for_every_policy
@given(STEPS)
def test_holds_what_was_added_until_it_is_removed(name: str, steps: list[tuple[str, str]]) -> None:
    keyed = Keyed(POLICIES[name]())
    for step in steps:
        take(keyed, [step])
        assert len(keyed) == len(keyed.slots)
        assert sorted(keyed.hottest()) == sorted(keyed.slots)


@for_every_policy
def test_the_coldest_are_given_up_before_others_the_last_of_them_first(name: str) -> None:
    keyed = filled(name, Random(5), 300)
    coldest = [f"cold{number}" for number in range(10)]
    for key in coldest:
        keyed.add_coldest(key)
    assert [key for key in islice(keyed.victims(), 30) if key in coldest] == coldest[::-1]


@for_every_policy
def test_gives_up_everything_in_the_end(name: str) -> None:
    keyed = filled(name, Random(1), 300)
    held = sorted(keyed.slots)
    assert sorted(keyed.victims()) == held
    assert keyed.hottest() == []
    assert len(keyed) == 0


@for_every_policy
def test_looking_and_copying_change_nothing(name: str) -> None:
    looked_at, left_alone = filled(name, Random(2), 200), filled(name, Random(2), 200)
    looked_at.hottest()
    list(looked_at.copy().victims())
    assert list(looked_at.victims()) == list(left_alone.victims())


@pytest.mark.parametrize("name", ["lru", "fifo", "lfu"])
@pytest.mark.parametrize("seed", range(5))
def test_the_hottest_are_those_given_up_last(name: str, seed: int) -> None:
    keyed = filled(name, Random(seed), 500)
    assert keyed.hottest()[::-1] == list(keyed.victims())


@for_every_policy
@pytest.mark.parametrize("seed", range(5))
def test_the_hottest_half_is_mostly_given_up_in_the_second_half(name: str, seed: int) -> None:
    keyed = filled(name, Random(seed), 500)
    hottest = set(keyed.hottest()[: len(keyed) // 2])
    given_up_first = set(islice(keyed.victims(), len(hottest)))
    assert len(hottest & given_up_first) <= len(hottest) // 3


@for_every_policy
@given(STEPS)
def test_a_copy_of_everything_does_what_the_original_does(name: str, steps: list[tuple[str, str]]) -> None:
    original = filled(name, Random(3), 50)
    copy = original.copy()
    for keyed in (original, copy):
        take(keyed, steps)
        for number in range(100):
            keyed.write(f"key{number}")
    assert list(copy.victims()) == list(original.victims())


@for_every_policy
@given(STEPS, st.frozensets(KEYS), STEPS)
def test_a_copy_of_a_part_has_just_that_and_goes_on(
    name: str, before: list[tuple[str, str]], part: Collection[str], after: list[tuple[str, str]]
) -> None:
    whole = Keyed(POLICIES[name]())
    take(whole, before)
    copy = whole.copy(part.__contains__)
    assert type(copy.policy) is type(whole.policy)
    assert copy.hottest() == [key for key in whole.hottest() if key in part]
    take(copy, after)
    held = sorted(copy.slots)
    assert len(copy) == len(held)
    assert sorted(copy.victims()) == held


@pytest.mark.parametrize("name", ["lru", "fifo", "lfu"])
@pytest.mark.parametrize("seed", range(5))
def test_a_copy_of_a_half_gives_up_in_the_order_of_the_whole(name: str, seed: int) -> None:
    whole = filled(name, Random(seed), 500)
    half = set(Random(seed + 100).sample(sorted(whole.slots), len(whole) // 2))
    assert list(whole.copy(half.__contains__).victims()) == [key for key in whole.victims() if key in half]


def take(keyed: Keyed[EvictionPolicy], steps: list[tuple[str, str]]) -> None:
    for step, key in steps:
        match step:
            case "write":
                keyed.write(key)
            case "cold" if key not in keyed.slots:
                keyed.add_coldest(key)
            case "use":
                keyed.use(key)
            case "remove":
                keyed.remove(key)
            case "evict" if len(keyed):
                keyed.evict()


def filled(name: str, random: Random, entries: int) -> Keyed[EvictionPolicy]:
    """A policy with a past: more came than it holds, some were used, renewed, removed."""
    keyed = Keyed(POLICIES[name]())
    for _ in range(3 * entries):
        key = f"key{random.randrange(2 * entries)}"
        if not keyed.use(key):
            if len(keyed) >= entries:
                keyed.evict()
            keyed.add(key)
        elif random.random() < 0.2:
            keyed.use(key)
        elif random.random() < 0.1:
            keyed.remove(key)
    return keyed
