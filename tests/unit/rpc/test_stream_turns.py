"""Streams with many requests take turns, and those with few do not wait for them."""

from collections.abc import Callable, Iterable
from typing import Any

from cacheservice.rpc.builtin.pipelines import REQUESTS_PER_TURN, PipelinedCall
from cacheservice.rpc.http2.memory_budget import ConnectionBudget, MemoryBudget
from cacheservice.rpc.timing import TIMER_SECONDS, QueueDelayEstimator
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.format import FIELDS_PER_STEP
from tests.unit.rpc.handlers import pipelined
from tests.unit.rpc.victim import Victim


class Loop:
    """Streams in whose messages each byte is a request, and turns that the test begins."""

    def __init__(self) -> None:
        self.now = 1.0
        self.answers = bytearray()
        self._ready: list[Callable[[], None]] = []
        self._buffers = MemoryBudget(soon=self._ready.append)
        self.timers: list[Callable[[], None]] = []
        self._arrivals = QueueDelayEstimator(lambda: self.now, lambda _, run: self.timers.append(run))

    def stream(
        self,
        parse: Callable[[bytes], Any] = bytes,
        requests: Callable[[Any], Iterable[int]] = list,
        *,
        counts: bool = True,
    ) -> PipelinedCall:
        [call] = Victim(is_server=True).connection.streams
        call.budget.move(self._buffers)
        method = pipelined(parse, self._answer, split=requests, budget=None if counts else self._buffers)
        return PipelinedCall(call, method, self._arrivals, lambda _: None)

    def _answer(self, request: int) -> bytes:
        self.answers.append(request)
        return b""

    def turn(self) -> bytes:
        """Returns the answers of the next turn."""
        self.answers.clear()
        ready = self._ready.copy()
        self._ready.clear()
        for step in ready:
            step()
        return bytes(self.answers)


def test_one_busy_stream_goes_on_in_each_turn() -> None:
    loop = Loop()
    a, b = b"a" * REQUESTS_PER_TURN, b"b" * REQUESTS_PER_TURN
    loop.stream().message_received(3 * a)
    loop.stream().message_received(3 * b)
    assert loop.answers == a + b
    assert [loop.turn() for _ in range(5)] == [a, b, a, b, b""]


def test_a_stream_with_few_requests_never_waits_for_a_turn() -> None:
    loop = Loop()
    loop.stream().message_received(b"a" * 3 * REQUESTS_PER_TURN)
    quiet = loop.stream()
    for _ in range(3 * REQUESTS_PER_TURN):
        loop.now += TIMER_SECONDS / 10
        loop.timers.pop()()
        quiet.message_received(b"q")
    assert loop.answers.count(b"q") == 3 * REQUESTS_PER_TURN


def test_the_fields_of_a_large_message_are_counted_in_turns_and_the_next_message_waits() -> None:
    loop = Loop()
    stream = loop.stream(pb.BatchGetRequest.FromString, lambda request: request.keys[0][0].encode())
    for keys in (["a" * 10] * (3 * FIELDS_PER_STEP + 1), ["b"]):
        stream.message_received(pb.BatchGetRequest(keys=keys).SerializeToString())
    assert loop.answers == b""
    assert [loop.turn() for _ in range(4)] == [b"", b"", b"ab", b""]


def test_a_message_whose_memory_is_not_counted_is_not_kept_for_that() -> None:
    loop = Loop()
    stream = loop.stream(pb.BatchGetRequest.FromString, lambda _: b"a", counts=False)
    stream.message_received(pb.BatchGetRequest(keys=["a" * 10] * 3 * FIELDS_PER_STEP).SerializeToString())
    assert loop.answers == b"a"


def test_the_steps_of_one_connection_take_one_place_among_those_of_others() -> None:
    ready: list[Callable[[], None]] = []
    buffers, done = MemoryBudget(soon=ready.append), bytearray()
    greedy, other = (ConnectionBudget(buffers, is_bounded=True) for _ in range(2))
    for _ in range(3):
        greedy.schedule(lambda: done.extend(b"g"))
    other.schedule(lambda: done.extend(b"o"))
    while ready:
        ready.pop(0)()
    assert done == b"gogg"
