"""What connections hold together, and how they wait for each other."""

import gzip
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from cacheservice.rpc.http2.connection import Connection, Stream
from cacheservice.rpc.http2.dispatch import CallDispatcher
from cacheservice.rpc.http2.frames import Flag, FrameKind, frame
from cacheservice.rpc.http2.headers import RESOURCE_EXHAUSTED, CallStatus, request_head, status_of, trailers
from cacheservice.rpc.http2.memory_budget import (
    COPIES,
    FREE_CALLS_BYTES,
    MAX_WAITING_FACTOR,
    SMALL_BYTES,
    MemoryBudget,
)
from cacheservice.rpc.http2.messages import MESSAGE_HEADER_BYTES
from cacheservice.rpc.http2.receiver import NULL_RECEIVER
from tests.effort import examples
from tests.unit.rpc.both_ends import MAX_MESSAGE_BYTES, BothEnds, Heard
from tests.unit.rpc.http2.callbacks import Soon

WINDOW = 20_000
LIMIT = 300_000
FULL = CallStatus(RESOURCE_EXHAUSTED, "full")


class Shared:
    """Connections that share buffers, at the servers' ends."""

    def __init__(self, connections: int, *, refuses: bool = True, limit: int = LIMIT) -> None:
        self.soon = Soon()
        refusal = trailers(FULL) if refuses else b""
        self.buffers = MemoryBudget(limit, limit // 2, refusal, self.soon)
        self.ends = [BothEnds(WINDOW, 1 << 20, self.buffers) for _ in range(connections)]
        self.deliver_all()

    def deliver_all(self) -> None:
        is_moving = True
        rounds = 0
        while is_moving:
            rounds += 1
            assert rounds < 10_000
            for ends in self.ends:
                ends.deliver_all()
            is_moving = self.soon.run()

    def close(self) -> None:
        for ends in reversed(self.ends):
            ends.close()


@pytest.fixture
def share() -> Iterator[Callable[..., Shared]]:
    made: list[Shared] = []

    def make(*args: Any, **options: Any) -> Shared:
        made.append(Shared(*args, **options))
        return made[-1]

    yield make
    for shared in made:
        shared.close()


class Sending(RuleBasedStateMachine):
    """Messages of all sizes come piece by piece over several connections, each on a stream of its own."""

    @initialize(refuses=st.booleans())
    def begin(self, refuses: bool) -> None:
        self.refuses = refuses
        self.shared = Shared(3, refuses=refuses)
        self.sent: list[tuple[Heard, BothEnds, Stream, int]] = []

    @rule(
        connection=st.integers(0, 2),
        size=st.one_of(st.integers(0, 30_000), st.integers(0, MAX_MESSAGE_BYTES)),
    )
    def send(self, connection: int, size: int) -> None:
        ends = self.shared.ends[connection]
        stream, heard = ends.open()
        stream.send(bytes(size))
        self.sent.append((heard, ends, stream, size))

    @rule(connection=st.integers(0, 2), size=st.sampled_from([100, 16_393, 100_000]), to_server=st.booleans())
    def deliver(self, connection: int, size: int, to_server: bool) -> None:
        ends = self.shared.ends[connection]
        (ends.to_server if to_server else ends.to_client)(size)

    @rule()
    def run_what_is_due(self) -> None:
        self.shared.soon.run()

    @invariant()
    def no_more_is_held_than_there_is(self) -> None:
        if hasattr(self, "shared") and self.refuses:
            # A message that is larger than all of it has room when half is free.
            largest = COPIES * (MAX_MESSAGE_BYTES + MESSAGE_HEADER_BYTES)
            assert self.shared.buffers.total <= LIMIT // 2 + largest + LIMIT // 3 + 3 * WINDOW

    def teardown(self) -> None:
        """Every message arrives, or its call is refused; however many had come by half."""
        if not hasattr(self, "shared"):
            return
        try:
            self.shared.deliver_all()
            for heard, ends, stream, size in self.sent:
                arrived = [len(message) for message in ends.accepted[stream.id][1].messages]
                if heard.ends:
                    assert self.refuses
                    assert (arrived, status_of(heard.ends[0])) == ([], FULL)
                else:
                    assert arrived == [size]
            buffers = self.shared.buffers
            assert (buffers.used, buffers.wanted, buffers.unsent) == (0, 0, 0)
        finally:
            self.shared.close()


TestSending = Sending.TestCase
TestSending.settings = settings(max_examples=examples(60), stateful_step_count=40)


def test_messages_that_have_come_by_half_do_not_wait_for_each_other(share: Callable[..., Shared]) -> None:
    """Each is longer than a window, and together they are longer than all that there is."""
    shared = share(4, refuses=False)
    size = LIMIT // 5
    opened = [ends.opened() for ends in shared.ends for _ in range(5)]
    for (ours, _), _ in opened:
        ours.send(bytes(size))
    shared.deliver_all()
    assert [list(map(len, theirs.messages)) for _, (_, theirs) in opened] == [[size]] * 20


def test_a_waiting_stream_may_send_no_more_than_a_window(share: Callable[..., Shared]) -> None:
    shared = share(2)
    (first, _), (_, _) = shared.ends[0].opened()
    (second, _), (_, theirs) = shared.ends[1].opened()
    shared.buffers.used += LIMIT
    second.send(bytes(100_000))
    shared.deliver_all()
    assert shared.ends[1].from_client.data_bytes[second.id] == WINDOW
    first.send(b"small")
    shared.deliver_all()
    assert shared.ends[0].accepted[first.id][1].messages == [b"small"]
    shared.buffers.free(LIMIT)
    shared.deliver_all()
    assert theirs.messages == [bytes(100_000)]


def test_calls_that_would_wait_too_long_are_refused(share: Callable[..., Shared]) -> None:
    shared = share(1)
    shared.buffers.used += LIMIT
    size = LIMIT // COPIES
    opened = [shared.ends[0].opened()[0] for _ in range(MAX_WAITING_FACTOR + 3)]
    for ours, _ in opened:
        ours.send(bytes(size))
    shared.deliver_all()
    refused = [status_of(heard.ends[0]) for _, heard in opened if heard.ends]
    assert 0 < len(refused) < len(opened)
    assert set(refused) == {FULL}
    shared.buffers.free(LIMIT)
    shared.deliver_all()
    arrived = [len(heard.messages) for _, heard in shared.ends[0].accepted.values()]
    assert sum(arrived) == len(opened) - len(refused)


def test_small_messages_come_in_however_much_the_others_hold(share: Callable[..., Shared]) -> None:
    """Also where a part of them comes first."""
    shared = share(2)
    shared.buffers.used += 2 * LIMIT
    (ours, heard), (_, theirs) = shared.ends[0].opened()
    ours.send(bytes(4_000))
    shared.ends[0].to_server(1_000)
    shared.deliver_all()
    assert (theirs.messages, heard.ends) == ([bytes(4_000)], [])
    shared.buffers.free(2 * LIMIT)


def test_a_message_counts_as_what_it_is_when_it_is_no_longer_compressed(share: Callable[..., Shared]) -> None:
    shared = share(1)
    (ours, heard), (stream, theirs) = shared.ends[0].opened()
    stream.is_gzip = True
    shared.buffers.used += LIMIT + LIMIT // 4
    message = gzip.compress(bytes(200_000))
    data = b"\1" + len(message).to_bytes(MESSAGE_HEADER_BYTES - 1) + message
    shared.ends[0].server.receive(frame(FrameKind.DATA, 0, ours.id, data))
    shared.deliver_all()
    assert (theirs.messages, status_of(heard.ends[0])) == ([], FULL)
    shared.buffers.free(LIMIT + LIMIT // 4)


def test_a_message_counts_against_the_budget_until_it_is_consumed(share: Callable[..., Shared]) -> None:
    shared = share(1)
    (ours, _), (stream, _) = shared.ends[0].opened()
    ours.pause()
    for _ in range(3):
        stream.send(bytes(100_000))
    shared.deliver_all()
    left = shared.buffers.unsent
    assert 300_000 - 2 * WINDOW <= left <= 300_000
    assert shared.buffers.used == left
    ours.resume()
    shared.deliver_all()
    assert (shared.buffers.used, shared.buffers.unsent) == (0, 0)


@pytest.mark.parametrize("end", ["cancelled", "lost"])
def test_nothing_is_held_for_a_stream_that_has_ended(share: Callable[..., Shared], end: str) -> None:
    shared = share(1)
    (ours, _), (stream, _) = shared.ends[0].opened()
    ours.send(bytes(100_000))
    shared.ends[0].to_server(10_000)
    stream.send(bytes(100_000))
    assert shared.buffers.used > 200_000
    if end == "lost":
        shared.ends[0].server.lost("cut")
    else:
        ours.cancel()
        shared.deliver_all()
    assert (shared.buffers.used, shared.buffers.unsent, shared.buffers.wanted) == (0, 0, 0)


def test_a_connection_answers_on_when_its_responses_are_taken(share: Callable[..., Shared]) -> None:
    shared = share(1)
    (ours, _), (stream, _) = shared.ends[0].opened()
    _, (other, others) = shared.ends[0].opened()
    ours.pause()
    assert other.may_respond()
    stream.send(bytes(2 * SMALL_BYTES))
    assert not other.may_respond()
    ours.resume()
    shared.deliver_all()
    assert others.writable_calls == 1
    assert other.may_respond()


def test_a_stalled_sender_keeps_no_scarce_memory(share: Callable[..., Shared]) -> None:
    shared = share(1)
    (ours, heard), _ = shared.ends[0].opened()
    ours.send(bytes(LIMIT // 2))
    shared.ends[0].to_server(10_000)
    for _ in range(2):
        assert shared.buffers.used
        shared.ends[0].server.tick()
    assert shared.buffers.used == 0
    shared.deliver_all()
    assert status_of(heard.ends[0]) == FULL


def test_large_messages_are_handed_on_in_turns_and_small_ones_at_once(share: Callable[..., Shared]) -> None:
    shared = share(3, limit=16 * MAX_MESSAGE_BYTES)
    streams = [ends.open()[0] for ends in shared.ends]
    for stream in streams:
        stream.send(bytes(MAX_MESSAGE_BYTES))
    small, _ = shared.ends[0].open()
    small.send(b"small")
    for ends in shared.ends:
        ends.deliver_all()

    def arrived() -> int:
        pairs = zip(shared.ends, streams, strict=True)
        return sum(len(ends.accepted[stream.id][1].messages) for ends, stream in pairs)

    assert shared.ends[0].accepted[small.id][1].messages == [b"small"]
    seen = [arrived()]
    while seen[-1] < len(streams):
        shared.soon.step()
        seen.append(arrived())
    assert seen == [0, 1, 1, 2, 2, 3]


def gzipped(message: bytes) -> bytes:
    return b"\1" + len(message).to_bytes(MESSAGE_HEADER_BYTES - 1) + message


def test_messages_that_grow_much_are_decompressed_in_turns(share: Callable[..., Shared]) -> None:
    shared = share(1, limit=16 * MAX_MESSAGE_BYTES)
    (ours, _), (stream, theirs) = shared.ends[0].opened()
    stream.is_gzip = True
    contents = [b"small", bytes(100_000), bytes(MAX_MESSAGE_BYTES), bytes(100_000), b"small"]
    data = b"".join(gzipped(gzip.compress(content)) for content in contents)
    shared.ends[0].server.receive(frame(FrameKind.DATA, Flag.END_STREAM, ours.id, data))
    seen = [len(theirs.messages)]
    while not theirs.is_last:
        shared.soon.step()
        seen.append(len(theirs.messages))
    assert seen == [1, 2, 2, 3, 3, 5]
    assert (theirs.messages, shared.buffers.total) == (contents, 0)


def test_without_room_nothing_is_decompressed(share: Callable[..., Shared]) -> None:
    """Or it would be found to be no gzip."""
    shared = share(1)
    (ours, heard), (stream, _) = shared.ends[0].opened()
    stream.is_gzip = True
    shared.buffers.used += LIMIT + LIMIT // 4
    message = b"no gzip" + (200_000).to_bytes(4, "little")
    shared.ends[0].server.receive(frame(FrameKind.DATA, 0, ours.id, gzipped(message)))
    shared.deliver_all()
    assert status_of(heard.ends[0]) == FULL


def test_a_message_cannot_grow_beyond_what_it_announces(share: Callable[..., Shared]) -> None:
    shared = share(1)
    (ours, heard), (stream, theirs) = shared.ends[0].opened()
    stream.is_gzip = True
    message = gzip.compress(bytes(200_000)) + (10).to_bytes(4, "little")
    shared.ends[0].server.receive(frame(FrameKind.DATA, 0, ours.id, gzipped(message)))
    shared.deliver_all()
    assert not theirs.messages
    assert "more than the 10 bytes" in status_of(heard.ends[0]).message


def test_a_gzip_message_is_not_cut_after_its_first_member(share: Callable[..., Shared]) -> None:
    """What is left of a request may be valid, too: a write without its condition."""
    shared = share(1)
    (ours, heard), (stream, theirs) = shared.ends[0].opened()
    stream.is_gzip = True
    message = gzip.compress(b"write") + gzip.compress(b"condition")
    shared.ends[0].server.receive(frame(FrameKind.DATA, 0, ours.id, gzipped(message)))
    shared.deliver_all()
    assert not theirs.messages
    assert "after its first member" in status_of(heard.ends[0]).message


def test_open_calls_have_a_limit_for_all_connections_together(share: Callable[..., Shared]) -> None:
    shared = share(4)
    *greedy, modest = shared.ends
    calls = [ends.open() for ends in greedy for _ in range(200)]
    few = [modest.open() for _ in range(3)]
    shared.deliver_all()
    refused = [status_of(heard.ends[0]) for _, heard in calls if heard.ends]
    assert set(refused) == {FULL}
    assert LIMIT // 2 <= shared.buffers.call_bytes <= LIMIT // 2 + 4 * FREE_CALLS_BYTES
    assert not any(heard.ends for _, heard in few)
    for stream, _ in calls + few:
        stream.cancel()
    shared.deliver_all()
    assert shared.buffers.call_bytes == 0


def test_many_connections_with_few_calls_leave_room_for_a_busy_one(share: Callable[..., Shared]) -> None:
    """Such as the streams of Python clients, which stay open for days."""
    shared = share(21)
    *quiet, busy = shared.ends
    calls = [ends.open() for ends in quiet for _ in range(3)]
    shared.deliver_all()
    calls += [busy.open() for _ in range(30)]
    shared.deliver_all()
    assert not any(heard.ends for _, heard in calls)


def test_open_calls_move_with_their_connection_and_end_with_it(share: Callable[..., Shared]) -> None:
    shared, other = share(1), MemoryBudget()
    [ends] = shared.ends
    for _ in range(30):
        ends.open()
    shared.deliver_all()
    counted = shared.buffers.call_bytes
    ends.server.budget.move(other)
    assert other.call_bytes == counted > shared.buffers.call_bytes == 0
    ends.server.lost("gone")
    assert other.call_bytes == 0


def test_refused_calls_take_no_room_while_their_client_does_not_read() -> None:
    """They belong to no account, so anybody could otherwise use them to lock out other callers."""
    budget = MemoryBudget()
    server = Connection(len, len, 1_000, CallDispatcher({}, None, None).accept, budget)
    client = Connection(server.receive, len, 1_000)
    client.begin()
    server.paused(True)
    for _ in range(30):
        client.open(request_head("/no.Such/Method", "node", is_tls=False), NULL_RECEIVER)
    assert len(server.streams) == 30
    assert budget.call_bytes == 0
