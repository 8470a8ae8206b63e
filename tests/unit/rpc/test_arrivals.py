"""How long requests have waited that are read from a busy event loop, in virtual time."""

from collections.abc import Callable

import pytest

from cacheservice.rpc.timing import MARGIN, TIMER_SECONDS, QueueDelayEstimator

TIMEOUT = 0.5
REFUSAL_COST = 0.00005
COST = 0.001


class EventLoop:
    """Reads from connections, each of which sends its next request when it has the answer to the last one."""

    def __init__(self, connections: int) -> None:
        self.now = 100.0
        self._timers: list[tuple[float, Callable[[], None]]] = []
        self.arrivals = QueueDelayEstimator(lambda: self.now, self._call_later)
        self.sent = [self.now] * connections
        self.in_time = self.late = self.refused = 0

    def _call_later(self, seconds: float, call: Callable[[], None]) -> None:
        self._timers.append((self.now + seconds, call))

    def sleep(self, seconds: float) -> None:
        """Reads nothing for so long; timers run when they are due."""
        ends = self.now + seconds
        while self._timers:
            self.now = max(self.now, self._timers[0][0])
            self._run_timers()
        self.now = ends

    def _run_timers(self) -> None:
        due = [call for time, call in self._timers if time <= self.now]
        self._timers = [timer for timer in self._timers if timer[0] > self.now]
        for call in due:
            call()

    def turn(self, accident: float = 0.0) -> None:
        """Reads from all connections that had sent something when the turn began."""
        self._run_timers()
        self.now += accident
        began = self.now - accident
        for number, sent in enumerate(self.sent):
            if sent <= began:
                self._read(number)
        self.now += 0.000_01

    def _read(self, number: int) -> None:
        _, expected = self.arrivals.wait(self.arrivals.arrival_time())
        if expected >= TIMEOUT:
            self.refused += 1
            self.now += REFUSAL_COST
        else:
            self.now += COST
            if self.now - self.sent[number] < TIMEOUT:
                self.in_time += 1
            else:
                self.late += 1
        self.sent[number] = self.now


@pytest.mark.slow
@pytest.mark.parametrize("connections", [10, 400, 2_000])
def test_most_feasible_requests_finish_in_time_under_any_load(connections: int) -> None:
    loop = EventLoop(connections)
    began = loop.now
    while loop.now < began + 60:
        loop.turn()
    possible = (loop.now - began) / COST
    assert loop.in_time > 0.7 * possible
    assert loop.late < 0.05 * possible
    assert bool(loop.refused) == (connections * COST * MARGIN > TIMEOUT)


def test_one_long_turn_is_no_reason_to_refuse_anything() -> None:
    loop = EventLoop(10)
    for number in range(100):
        loop.turn(accident=0.8 * TIMEOUT if number == 50 else 0.0)
    assert (loop.refused, loop.late) == (0, 0)


def test_after_a_pause_nothing_has_waited() -> None:
    loop = EventLoop(1)
    for _ in range(3):
        loop.turn()
        loop.sleep(1_000)
    assert loop.arrivals.wait(loop.arrivals.arrival_time()) == (0.0, 0.0)


def test_a_request_that_waited_for_several_turns_is_expected_to_wait_again() -> None:
    loop = EventLoop(1)
    arrived = loop.arrivals.arrival_time()
    for _ in range(10):
        loop.arrivals.arrival_time()
        loop.turn(accident=0.01)
    waited, expected = loop.arrivals.wait(arrived)
    assert waited == pytest.approx(0.1, abs=0.02)
    assert expected > 1.7 * waited


def test_a_lone_request_wakes_the_loop_only_once_more() -> None:
    loop = EventLoop(1)
    loop.turn()
    loop.now += TIMER_SECONDS
    loop._run_timers()
    assert not loop._timers
