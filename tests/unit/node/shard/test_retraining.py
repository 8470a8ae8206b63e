"""When a namespace gets another dictionary, and what becomes of the earlier ones."""

from collections.abc import Callable
from random import Random

import pytest

from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, Get, Set
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.compression import (
    ENTRIES_PER_PAUSE,
    MAX_NAMESPACES,
    MIN_SWEEP_PAUSE,
    TrainingJob,
)
from cacheservice.store import Dictionary, train
from cacheservice.store.compressed import MAX_DICTIONARIES
from tests.unit.node.shard.compressing import Fixture, after_training, dictionary_of, record
from tests.unit.store.books import check_books

NAMES = [f"tenant{number}" for number in range(MAX_NAMESPACES)]
DATA = train([record(number) for number in range(100)], None) or b""


def never(_training: TrainingJob, _then: Callable[[bytes | None], None]) -> None:
    """For nodes that have only the dictionaries that the test gives them."""


def calls_until_search(at: Fixture) -> int | None:
    return next((calls for calls in range(1, 3 * MIN_SWEEP_PAUSE) if at.compression.maintain()), None)


def with_an_earlier_dictionary(entries: int) -> Fixture:
    at = Fixture(run_training=never)
    at.compression.adopt(Dictionary(DATA, 0, "a", 1))
    at.write("a", range(entries))
    at.compression.adopt(Dictionary(record(1, "animal"), 0, "a", 2))
    at.search()
    return at


def test_an_earlier_dictionary_goes_some_time_after_its_last_entry_and_searches_end() -> None:
    at = with_an_earlier_dictionary(20)
    for left, dictionaries in ((1, 2), (0, 1)):
        for number in range(left, 20):
            writing.apply(at.shard, Delete(f"a:{number}"))
        assert calls_until_search(at)
        at.search()
        assert at.compression.dictionaries == dictionaries
    assert calls_until_search(at) is None


def test_a_larger_store_is_searched_more_rarely() -> None:
    at = with_an_earlier_dictionary(10 * ENTRIES_PER_PAUSE)
    assert calls_until_search(at) == pytest.approx(MIN_SWEEP_PAUSE + 10, abs=1)


@pytest.mark.slow
def test_entries_give_up_earlier_dictionaries_when_numbers_run_short() -> None:
    at = Fixture()
    for name in NAMES:
        at.write(name, range(20))
    for name in NAMES:
        at.write(name, range(100, 260), "animal")
    at.write("new", range(20))
    assert at.is_held_compressed("new:19")
    at.search()
    assert at.compression.dictionaries == len(at.compression.in_use())
    for name in NAMES:
        assert reading.get(at.shard, Get(f"{name}:19")).value == record(19)
        assert reading.get(at.shard, Get(f"{name}:259")).value == record(259, "animal")
    at.write(NAMES[-1], range(100, 260), "animal")
    assert dictionary_of(at, NAMES[-1]).generation > 1
    check_books(at.store)


def test_entries_are_decompressed_if_the_number_of_a_dictionary_that_was_given_up_is_needed() -> None:
    names = [f"tenant{number}" for number in range(MAX_DICTIONARIES + 1)]
    at = Fixture(Namespaces(by_name=dict.fromkeys(names, NamespacePolicy(is_compressed=True))), never)
    for name in names[:-1]:
        at.compression.adopt(Dictionary(DATA, 0, name, 1))
    at.write("tenant0", range(1))
    assert at.is_held_compressed("tenant0:0")
    write_random(at, "tenant0")
    at.search()
    assert not at.is_held_compressed("tenant0:0")
    assert reading.get(at.shard, Get("tenant0:0")).value == record(0)
    at.compression.adopt(Dictionary(DATA, 0, names[-1], 1))
    assert at.compression.dictionary_for(names[-1])
    check_books(at.store)


def write_random(at: Fixture, namespace: str) -> None:
    random = Random(1)
    for _ in range(20):
        writing.apply(at.shard, Set(f"{namespace}:random", random.randbytes(300)))


def test_a_dictionary_that_got_no_number_is_trained_again_as_soon_as_before() -> None:
    at = after_training()
    for generation in range(2, MAX_DICTIONARIES):
        at.compression.adopt(Dictionary(DATA, 0, "a", generation))
    before = dictionary_of(at)
    at.write("a", range(1_000), "animal")
    assert dictionary_of(at) is before
    at.search()
    at.write("a", range(40), "animal")
    assert dictionary_of(at) is not before


@pytest.mark.parametrize(("kind", "is_sooner"), [("person", False), ("animal", True)])
def test_a_namespace_retrains_sooner_if_its_values_shrink_less_than_they_did(
    kind: str, is_sooner: bool
) -> None:
    jobs: list[TrainingJob] = []

    def run_training(job: TrainingJob, then: Callable[[bytes | None], None]) -> None:
        jobs.append(job)
        then(None if len(jobs) > 1 else DATA)

    at = Fixture(run_training=run_training)
    for number in range(1_000):
        at.write("a", range(number % 100, number % 100 + 1))
        if len(jobs) == 6:
            break
    # The next time would be after 64 times the samples, some 800 records.
    at.write("a", range(550), kind)
    assert len(jobs) == 6 + is_sooner


def saving(part: float) -> list[bytes]:
    """Values of which that part is zeros, and the rest random. They shrink by 3.5 points less."""
    random = Random(1)
    same = bytes(round(400 * part))
    return [same + random.randbytes(400 - len(same)) for _ in range(200)]


@pytest.mark.parametrize(("part", "is_worth_it"), [(0.22, False), (0.38, True)])
def test_a_dictionary_is_trained_and_kept_only_if_it_saves_a_quarter(part: float, is_worth_it: bool) -> None:
    values = saving(part)
    assert (train(values, None) is not None) == is_worth_it
    at = Fixture(run_training=never)
    at.compression.adopt(Dictionary(values[0], 0, "a", 1))
    for value in values[1:]:
        writing.apply(at.shard, Set("a:1", value))
    assert at.is_held_compressed("a:1") == is_worth_it


def test_a_namespace_for_which_no_number_will_be_free_trains_ever_more_rarely() -> None:
    names = [f"tenant{number}" for number in range(MAX_DICTIONARIES + 1)]
    jobs: list[TrainingJob] = []

    def run_training(job: TrainingJob, then: Callable[[bytes | None], None]) -> None:
        jobs.append(job)
        then(DATA)

    at = Fixture(Namespaces(by_name=dict.fromkeys(names, NamespacePolicy(is_compressed=True))), run_training)
    for name in names[:-1]:
        at.compression.adopt(Dictionary(DATA, 0, name, 1))
    at.search()
    for _ in range(100):
        at.write(names[-1], range(20))
    assert 0 < len(jobs) < 10
    assert not at.compression.maintain()
