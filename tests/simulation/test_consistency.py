"""The promises of docs/consistency.md, checked on the histories of clients that share keys under faults.

`python -m tests.simulation.test_consistency KIND SEED` replays a story, and prints its trace and violations.
"""

import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.simulation.history import (
    UNKNOWN,
    Call,
    Violation,
    check_linearizable,
    check_no_resurrection,
    check_one_loader,
    check_shared_values,
)
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.stories import KINDS, tell
from tests.simulation.virtual_time import run


@pytest.mark.parametrize(
    "kind",
    [kind if kind in ("overlap", "strict") else pytest.param(kind, marks=pytest.mark.slow) for kind in KINDS],
)
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 2 + 5 * SEEDS // len(KINDS)))])
def test_promises_hold(kind: str, seed: int) -> None:
    _, violations = run(tell(kind, seed))
    if violations:
        raise violations[0]


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace() -> None:
    assert run(tell("overlap", 1)) == run(tell("overlap", 1))


@pytest.mark.parametrize(
    "calls",
    [
        pytest.param([("add", 1, 1), ("add", 1, 1)], id="lost increment"),
        pytest.param([("push", 7, 1), ("pop", None, 7), ("pop", None, 7)], id="popped twice"),
        pytest.param([("swap", (None, 1), True), ("swap", (None, 2), True)], id="two winners"),
        pytest.param([("set", 1, UNKNOWN), ("set", None, True), ("get", None, 1)], id="late write"),
    ],
)
def test_the_checker_finds_each_planted_violation(calls: list[tuple[str, object, object]]) -> None:
    history = [Call(*call, time, time + 0.5) for time, call in enumerate(calls)]
    check_linearizable("key", history[:-1])
    with pytest.raises(Violation):
        check_linearizable("key", history)


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 4), st.booleans()), max_size=10))
def test_the_checker_accepts_the_history_of_any_real_queue(steps: list[tuple[int, int, bool]]) -> None:
    queue: list[int] = []
    history = []
    for time, (job, spread, has_failed) in enumerate(steps):
        if job:
            queue.append(job)
        result = len(queue) if job else queue.pop(0) if queue else None
        action = "push" if job else "pop"
        history.append(Call(action, job, UNKNOWN if has_failed else result, time - spread, time + spread))
    check_linearizable("key", history)


def test_a_second_lease_needs_a_write_or_a_takeover_in_between() -> None:
    grants = [Call("get", None, None, time, time + 0.1, lease_seconds=3) for time in (0, 2)]
    check_one_loader("key", [*grants, Call("set", None, True, 1, 1.1)])
    check_one_loader("key", grants, [1])
    with pytest.raises(Violation):
        check_one_loader("key", grants, [-1.1, 2.2])


def test_a_shared_value_must_be_loaded_after_its_call_began() -> None:
    load = Call("set", 7, False, 2, 2.1, lease=Call("get", None, None, 1, 1.1))
    check_shared_values("key", [load, Call("wait", None, 7, 0.9, 3)])
    with pytest.raises(Violation):
        check_shared_values("key", [load, Call("wait", None, 7, 1.2, 3)])


def test_a_stale_read_is_excused_only_during_a_fault() -> None:
    history = [Call("set", 1, True, 0, 1), Call("set", None, True, 2, 3), Call("get", None, 1, 4, 5)]
    check_no_resurrection("key", history, [(2, 4.5)])
    with pytest.raises(Violation):
        check_no_resurrection("key", history, [(2, 3.5)])


if __name__ == "__main__":
    trace, violations = run(tell(sys.argv[1], int(sys.argv[2])))
    print(*trace, *violations, sep="\n")
    sys.exit(bool(violations))
