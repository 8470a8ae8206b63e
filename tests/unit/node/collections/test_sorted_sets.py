"""Sorted sets beside naive ones."""

from math import inf

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

from cacheservice.errors import FailedPrecondition
from cacheservice.node.collections.sorted_sets import AddRule, PackedSortedSet
from tests.effort import examples
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.sorted_set_machine import SortedSetMachine


@pytest.mark.slow
def test_a_sorted_set_behaves_like_a_dict_of_scores() -> None:
    run_state_machine_as_test(
        SortedSetMachine, settings=settings(max_examples=examples(100), stateful_step_count=30)
    )


def test_an_infinite_score_and_its_opposite_have_no_sum() -> None:
    value = made(PackedSortedSet().add({b"a": inf, b"b": 1.0})[0])
    with pytest.raises(FailedPrecondition, match="not a number"):
        PackedSortedSet(value).increment({b"b": 1.0, b"a": -inf})


@pytest.mark.parametrize("descending", [False, True])
def test_ranks_that_end_before_they_start_are_empty(descending: bool) -> None:
    held = PackedSortedSet(made(PackedSortedSet().add({b"a": 1.0, b"bb": 2.0, b"c": 3.0})[0]))
    assert held.by_rank(3, 0, descending=descending) == ([], [])


def test_the_model_expects_a_rounded_sum_to_be_refused() -> None:
    machine = SortedSetMachine()
    machine.add({b"a": 2.0**53}, AddRule.ALWAYS, 0)
    machine.increment({b"a": 1.0}, 0)
    machine.both_hold_the_same()
