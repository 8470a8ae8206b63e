"""In which order calls begin, and which are refused, in virtual time."""

from collections import Counter
from collections.abc import Callable
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.limits import BYTES_PER_TURN
from cacheservice.rpc.builtin.fair_queue import (
    CALLS_PER_TURN,
    CONNECTIONS_PER_TURN,
    LONG_QUEUE,
    PAUSE_SECONDS,
    QUIET_SECONDS,
    TURN_SECONDS,
    FairQueue,
)


class Node:
    """An event loop on which each call takes `cost` seconds once it has begun."""

    def __init__(self, cost: float = 0.001) -> None:
        self.now = 0.0
        self.cost = cost
        self.begun: list[Call] = []
        self.refused = 0
        self.refusing: dict[str, float] = {}
        self._done = 0
        self._soon: list[Callable[[], None]] = []
        self.queue = FairQueue(lambda: self.now, self._soon.append)

    def call(self, connection: str, timeout: float = 1.0) -> None:
        if timeout < self.refusing.get(connection, 0.0):
            self.refused += 1
        else:
            self.queue.add(Call(self, connection, self.now + timeout))

    def turn(self) -> int:
        """Runs a turn of the event loop; returns how many functions it has run."""
        functions, self._soon[:] = list(self._soon), []
        for function in functions:
            function()
        self.now += self.cost * max(1, len(self.begun) - self._done)
        self._done = len(self.begun)
        return len(functions)


class Call:
    def __init__(self, node: Node, connection: str, deadline: float) -> None:
        self._node = node
        self.connection = connection
        self.deadline: float | None = deadline
        self.is_open = True
        self.is_light = False
        self._arrived = node.now

    def seconds_since_arrival(self) -> float:
        return self._node.now - self._arrived

    def begin(self) -> bool:
        if self.is_open:
            self._node.begun.append(self)
            assert self.deadline is None or self._node.now < self.deadline
        return self.is_open

    def refuse(self, wait: float) -> None:
        assert wait >= 0
        self._node.refused += 1

    def start_shedding(self, wait: float, timeout: float) -> None:
        assert wait < timeout
        self._node.refusing[self.connection] = timeout

    def stop_shedding(self) -> None:
        del self._node.refusing[self.connection]


@given(st.lists(st.sampled_from("abc"), max_size=200))
def test_connections_take_turns(callers: list[str]) -> None:
    """Whoever has calls waiting begins only a few in a row while others wait too."""
    node = Node(cost=1e-6)
    for caller in callers:
        node.call(caller)
    while node.turn():
        pass
    assert node.refused == 0
    assert Counter(call.connection for call in node.begun) == Counter(callers)
    late = [call.connection for call in node.begun[CALLS_PER_TURN:]]
    left = Counter(late)
    for caller, run in groupby(late):
        count = len(list(run))
        left[caller] -= count
        assert count <= CALLS_PER_TURN // CONNECTIONS_PER_TURN or left.total() == left[caller]


def test_ten_times_the_load_keeps_the_node_busy_with_calls_that_are_in_time() -> None:
    node = Node()
    due = 0.0
    while node.now < 10:
        while due < node.now:
            for caller in "abcdefghij":
                node.call(caller)
            due += node.cost
        node.turn()
    assert len(node.begun) * node.cost > 0.95 * node.now
    assert node.refused > 8 * len(node.begun)
    assert Counter(call.connection for call in node.begun).most_common()[-1][1] > 0.8 * len(node.begun) / 10


def test_under_lasting_overload_the_queue_is_short_but_for_calls_with_much_more_time() -> None:
    node = Node(cost=0.0001)
    while node.now < 2:
        for _ in range(10 * CALLS_PER_TURN):
            node.call("many")
        node.turn()
    assert len(node.begun) * node.cost > 0.95 * node.now
    refused, begun = node.refused, len(node.begun)
    for _ in range(1_000):
        node.call("many", timeout=10)
    while node.turn():
        pass
    assert node.refused == refused
    assert len(node.begun) - begun <= 1_000 + LONG_QUEUE
    # Once it has been empty, a burst may wait again.
    for _ in range(1_000):
        node.call("many")
    assert node.refused == refused


def test_one_slow_turn_does_not_shed_a_burst_that_has_ample_time() -> None:
    node = Node()
    for number in range(10_000):
        node.call("many", timeout=15)
        while number - len(node.begun) - node.refused >= 1_000:
            node.turn()
        if number == 2_000:
            node.now += 0.3
    assert node.refused == 0


def test_calls_with_much_time_are_shed_once_the_queue_is_that_slow() -> None:
    node = Node(cost=0.02)
    while not node.refused:
        for _ in range(10):
            node.call("many", timeout=15)
        node.turn()
    assert node.now < 15


def test_a_caller_with_few_calls_does_not_wait_for_one_with_many() -> None:
    node = Node()
    for _ in range(100):
        node.call("many", timeout=100)
    node.call("few")
    while not any(call.connection == "few" for call in node.begun):
        node.turn()
    assert node.now < 0.1


def test_afterwards_everybody_is_accepted_again() -> None:
    node = Node()
    for _ in range(10_000):
        node.call("many")
    assert node.refusing.keys() == {"many"}
    while node.turn():
        pass
    assert not node.refusing
    refused, begun = node.refused, len(node.begun)
    node.call("many")
    assert (node.refused, len(node.begun)) == (refused, begun + 1)


def test_one_call_after_the_other_needs_few_turns() -> None:
    node = Node(cost=0.000_05)
    turns = 0
    for number in range(1_000):
        node.call("one")
        assert len(node.begun) == number + 1
        turns += node.turn()
    assert turns < 100


def test_slow_calls_of_one_turn_do_not_use_up_its_allowance() -> None:
    node = Node()
    for _ in range(CALLS_PER_TURN):
        node.call("one", timeout=100)
        node.now += 0.6 * PAUSE_SECONDS
    assert len(node.begun) == 3


def test_idle_time_does_not_count_as_the_cost_of_calls() -> None:
    node = Node(cost=0.000_01)
    for _ in range(1_000):
        node.call("one")
        while node.turn():
            pass
        node.now += 0.001
    for _ in range(1_000):
        node.call("many", timeout=0.1)
    assert node.refused == 0


def test_calls_that_have_ended_meanwhile_take_nobodys_turn() -> None:
    node = Node(cost=1e-6)
    for _ in range(CALLS_PER_TURN):
        node.call("first")
    calls = [Call(node, "gone", 1.0) for _ in range(1_000)]
    for call in calls:
        call.is_open = False
        node.queue.add(call)
    node.call("last")
    node.turn()
    assert node.begun[-1].connection == "last"


def test_a_request_with_time_left_is_not_refused() -> None:
    node = Node()
    for _ in range(1_000):
        node.call("many", timeout=10)
    for _ in range(1_000):
        node.call("many", timeout=0.1)
    while node.turn():
        pass
    assert (len(node.begun), node.refused) == (1_000, 1_000)


@given(st.lists(st.sampled_from("abc"), max_size=100), st.booleans())
def test_calls_wait_while_they_are_held(callers: list[str], is_released_twice: bool) -> None:
    node = Node(cost=1e-6)
    node.queue.hold()
    for caller in callers:
        node.call(caller)
    assert (node.turn(), node.begun) == (0, [])
    node.queue.release()
    if is_released_twice:
        node.queue.release()
    while node.turn():
        pass
    assert (len(node.begun), node.refused) == (len(callers), 0)


def test_callers_that_give_up_before_their_timeouts_get_a_short_queue() -> None:
    node = Node()
    for _ in range(500):
        call = Call(node, "impatient", 100.0)
        node.queue.add(call)
        call.is_open = False
    node.turn()
    for _ in range(500):
        node.call("patient", timeout=100)
        node.call("impatient", timeout=100)
    refused = node.refused
    assert LONG_QUEUE <= 500 - refused <= LONG_QUEUE + CALLS_PER_TURN
    while node.turn():
        pass
    node.now += 2 * QUIET_SECONDS
    node.call("patient")
    node.turn()
    for _ in range(500):
        node.call("impatient", timeout=100)
    assert node.refused == refused


def test_a_call_that_was_cancelled_during_a_stall_does_not_begin() -> None:
    node = Node()
    node.now += 5
    cancelled, wanted = (Call(node, "a", node.now + 1) for _ in range(2))
    node.queue.add(cancelled)
    node.queue.add(wanted)
    node.turn()
    cancelled.is_open = False  # The end of the connection takes a second read.
    node.turn()
    assert node.begun == [wanted]


def test_large_replies_end_a_turn() -> None:
    node = Node(cost=0.00001)

    class LargeRead(Call):
        def begin(self) -> bool:
            node.queue.count_reply(BYTES_PER_TURN // 2)
            return super().begin()

    for _ in range(6):
        node.queue.add(LargeRead(node, "a", 1.0))
    for begun in (2, 4, 6):
        assert len(node.begun) == begun
        node.turn()


@pytest.mark.parametrize("fitting", [3, 120])
def test_light_calls_fill_the_time_of_a_turn(fitting: int) -> None:
    node = Node()

    class Light(Call):
        def begin(self) -> bool:
            node.now += TURN_SECONDS / (fitting - 0.5)
            return super().begin()

    calls = [Light(node, str(number), 100.0) for number in range(300)]
    for call in calls:
        call.is_light = True
        node.queue.add(call)
    assert node.begun == calls[:fitting]
    node.now += 10 * TURN_SECONDS  # Other work.
    node.turn()
    assert node.begun == calls[: 2 * fitting]


def test_light_calls_are_held_too() -> None:
    node = Node()
    node.queue.hold()
    call = Call(node, "a", 1.0)
    call.is_light = True
    node.queue.add(call)
    assert not node.begun
