"""Sets beside naive ones."""

from random import Random

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

from cacheservice.node.collections.sets import PackedSet
from tests.effort import examples
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.set_machine import SetMachine


@pytest.mark.slow
def test_a_set_behaves_like_a_python_set() -> None:
    run_state_machine_as_test(
        SetMachine, settings=settings(max_examples=examples(100), stateful_step_count=30)
    )


def test_each_member_is_drawn_as_often_as_the_others() -> None:
    edit, _ = PackedSet().add([b"%d" % number for number in range(10)])
    held, random = PackedSet(made(edit)), Random(1)
    drawn = [member for _ in range(1_000) for member in held.sample(3, random)]
    five_deviations = 5 * (1_000 * 0.3 * 0.7) ** 0.5
    assert all(abs(drawn.count(member) - 300) < five_deviations for member in held.page())
