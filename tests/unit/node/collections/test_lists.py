"""Lists beside naive ones."""

from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

from tests.effort import examples
from tests.unit.node.collections.list_machine import ListMachine


def test_a_list_behaves_like_a_python_list() -> None:
    run_state_machine_as_test(
        ListMachine, settings=settings(max_examples=examples(100), stateful_step_count=30)
    )
