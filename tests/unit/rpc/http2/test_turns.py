from collections.abc import Callable

import pytest

from cacheservice.limits import BYTES_PER_TURN
from cacheservice.rpc.http2.step_queue import StepQueue


class Loop:
    """Runs what was scheduled in one turn, like an event loop."""

    def __init__(self) -> None:
        self.scheduled: list[Callable[[], None]] = []

    def turn(self) -> None:
        due, self.scheduled = self.scheduled, []
        for call in due:
            call()


class Steps:
    def __init__(self) -> None:
        self.loop = Loop()
        self.step_queue = StepQueue(lambda call: self.loop.scheduled.append(call))
        self.done: list[str] = []

    def wait(self, name: str) -> None:
        self.step_queue.wait(lambda: self.done.append(name))

    def after(self, turns: int) -> list[str]:
        for _ in range(turns):
            self.loop.turn()
        return self.done


def test_each_turn_has_one_step() -> None:
    steps = Steps()
    for name in "abc":
        steps.wait(name)
    assert steps.after(1) == ["a"]
    assert steps.after(1) == ["a", "b"]
    steps.wait("d")
    assert steps.after(2) == ["a", "b", "c", "d"]
    assert not steps.loop.scheduled


def test_a_step_can_reserve_the_next_turn_for_its_work() -> None:
    steps = Steps()
    steps.step_queue.wait(steps.step_queue.skip)
    steps.wait("next")
    assert steps.after(2) == []
    assert steps.after(1) == ["next"]


def test_a_step_that_fails_holds_up_no_other() -> None:
    steps = Steps()

    def fail() -> None:
        raise RuntimeError("closed")

    steps.step_queue.wait(fail)
    steps.wait("next")
    with pytest.raises(RuntimeError, match="closed"):
        steps.loop.turn()
    assert steps.after(1) == ["next"]


def test_light_steps_pass_the_others_until_their_replies_fill_the_turn() -> None:
    steps = Steps()
    steps.wait("a")
    steps.wait("b")
    steps.step_queue.wait_for_room(lambda: steps.done.append("first"))
    steps.step_queue.wait_for_room(lambda: steps.step_queue.count_reply(BYTES_PER_TURN))
    steps.step_queue.wait_for_room(lambda: steps.done.append("last"))
    assert (steps.after(1), steps.step_queue.is_turn_full) == (["first", "a"], True)
    assert (steps.after(1), steps.step_queue.is_turn_full) == (["first", "a", "last", "b"], False)
