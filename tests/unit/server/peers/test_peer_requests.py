"""One stream to a peer, against a scripted call."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from cacheservice.errors import ClusterIdMismatch
from cacheservice.limits import MAX_COMBINED, MAX_COMBINED_BYTES
from cacheservice.node.changes import Change
from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.http2.calls import CallFailed, ConnectFailed
from cacheservice.rpc.http2.headers import UNAVAILABLE, CallStatus
from cacheservice.rpc.traces import TRACES
from cacheservice.server.peers import channels as peer_stream
from cacheservice.server.peers import requests as requests
from cacheservice.server.peers.channels import PeerStream, PeerStreams
from cacheservice.server.peers.requests import CustomRequest, PeerRequest, RequestBatcher, StreamEnded
from cacheservice.telemetry.otel import Trace
from cacheservice.wire.status import to_status
from tests.loop_time import let_pass
from tests.simulation.virtual_time import run
from tests.unit.server.codecs.copies import changes_in, copies_of
from tests.unit.server.peers.streams import Call, submit


class Calls:
    """The calls that a stream has opened."""

    def __init__(self) -> None:
        self._opened: list[Call] = []

    async def __call__(self, on_message: Callable[[bytes], None], _: Callable[[], None]) -> Any:
        self._opened.append(Call(on_message))
        return self._opened[-1]

    async def last(self, count: int = 1) -> Call:
        """The last of so many calls, when it is opened."""
        async with asyncio.timeout(10):
            while len(self._opened) < count:
                await asyncio.sleep(0)
        return self._opened[-1]


def copies(*versions: int, kind: str = "replicate", size: int = 0, timeout_ms: int = 60_000) -> PeerRequest:
    def to_request(rows: list[Any]) -> peer_pb2.PeerServiceExchangeRequest:
        replicate = peer_pb2.ReplicateRequest(copies=copies_of(rows))
        return peer_pb2.PeerServiceExchangeRequest(replicate=replicate)

    def rows_of(answer: peer_pb2.PeerServiceExchangeResponse) -> list[int]:
        return list(answer.replicate.versions)

    rows = [Change("k", version, None) for version in versions]
    return CustomRequest(kind, rows, size, timeout_ms, to_request, rows_of)


async def asking(stream: PeerStream, *requests: PeerRequest) -> list[asyncio.Future[list[Any]]]:
    tasks = [submit(stream.requests, request) for request in requests]
    await asyncio.sleep(0)
    return tasks


async def test_pending_requests_share_a_batch_and_get_their_own_results() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    tasks = await asking(stream, copies(1, 2), copies(3), copies(4, kind="other"), copies(5))
    sent = [await (await calls.last()).sent.get() for _ in range(2)]
    assert [[entry.version for entry in changes_in(request)] for request in sent] == [
        [1, 2, 3, 5],
        [4],
    ]
    for request in reversed(sent):
        (await calls.last()).answer(request)
    assert await asyncio.gather(*tasks) == [[1, 2], [3], [4], [5]]
    await stream.close()


async def test_a_request_leaves_at_once_only_while_requests_come_one_at_a_time() -> None:
    batcher = RequestBatcher(lambda: None)
    call = Call(batcher.receive)
    batcher.opened(call)

    async def burst(size: int) -> int:
        """Returns the number of messages that have left before the event loop has had a turn."""
        futures = [submit(batcher, copies(1)) for _ in range(size)]
        at_once = call.sent.qsize()
        while not all(future.done() for future in futures):
            call.answer(await call.sent.get())
        return at_once

    assert [await burst(size) for size in (1, 1, 3, 3, 1, 1)] == [0, 1, 1, 0, 0, 1]
    call.is_blocked = True
    submit(batcher, copies(1))
    assert call.sent.empty()


async def test_a_stream_is_not_part_of_the_trace_that_opens_it() -> None:
    calls = Calls()
    seen = []

    async def opened(*callbacks: Any) -> Any:
        seen.append(TRACES.get())
        return await calls(*callbacks)

    TRACES.set((Trace("a trace"), Trace("another", "a=b")))
    stream = PeerStream(opened)
    await asking(stream, copies(1))
    request = await (await calls.last()).sent.get()
    assert seen == [()]
    assert list(request.traceparents) == ["a trace", "another"]
    assert list(request.tracestates) == ["", "a=b"]
    await stream.close()


async def test_bounds_of_what_leaves_together() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    many = [1] * (MAX_COMBINED - 1)
    await asking(stream, copies(*many), copies(2), copies(3), copies(4, size=MAX_COMBINED_BYTES), copies(5))
    sizes = [len(changes_in(await (await calls.last()).sent.get())) for _ in range(3)]
    assert sizes == [MAX_COMBINED, 2, 1]
    await stream.close()


async def test_questions_without_a_kind_leave_alone() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    tasks = await asking(stream, copies(1, 2, kind=""), copies(3, kind=""))
    for _ in tasks:
        (await calls.last()).answer(await (await calls.last()).sent.get())
    assert await asyncio.gather(*tasks) == [[1, 2], [3]]
    await stream.close()


async def test_new_requests_wait_for_those_in_flight_but_not_for_slow_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "SLOW_SECONDS", 30)
    calls = Calls()
    stream = PeerStream(calls)
    await asking(stream, copies(1))
    await (await calls.last()).sent.get()
    await asking(stream, copies(8), copies(9))
    assert (await calls.last()).sent.empty()
    await let_pass(30)
    async with asyncio.timeout(10):
        request = await (await calls.last()).sent.get()
    assert [entry.version for entry in changes_in(request)] == [8, 9]
    await stream.close()


async def test_kinds_do_not_wait_for_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "SLOW_SECONDS", 600)
    calls = Calls()
    stream = PeerStream(calls)
    await asking(stream, copies(1, kind="read"), copies(2, kind="write"))
    first, second = [await (await calls.last()).sent.get() for _ in range(2)]
    waiting = [copies(number, kind=("read", "write")[number % 2]) for number in range(3, 9)]
    await asking(stream, *waiting)
    (await calls.last()).answer(second)
    request = await (await calls.last()).sent.get()
    assert [entry.version for entry in changes_in(request)] == [3, 5, 7]
    (await calls.last()).answer(first)
    request = await (await calls.last()).sent.get()
    assert [entry.version for entry in changes_in(request)] == [4, 6, 8]
    await stream.close()


async def test_an_error_is_everybodys() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    tasks = await asking(stream, copies(1), copies(2))
    request = await (await calls.last()).sent.get()
    error = to_status(ClusterIdMismatch("another cluster"))
    response = peer_pb2.PeerServiceExchangeResponse(request_id=request.request_id, error=error)
    (await calls.last()).respond(response.SerializeToString())
    for task in tasks:
        with pytest.raises(ClusterIdMismatch):
            await task
    await stream.close()


@pytest.mark.parametrize("is_cut", [True, False], ids=["cut", "drained"])
async def test_a_stream_that_ends_tells_what_may_have_been_done_and_is_opened_again(
    is_cut: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "SLOW_SECONDS", 600)
    calls = Calls()
    stream = PeerStream(calls)
    tasks = []
    for number in range(2):
        tasks += await asking(stream, copies(number + 1))
        await asyncio.sleep(0)
    await (await calls.last()).sent.get()
    end = (await calls.last()).end
    if is_cut:
        end.set_exception(CallFailed(CallStatus(UNAVAILABLE, "cut")))
    else:
        end.set_result(None)
    ended = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(error, StreamEnded) and error.was_sent for error in ended] == [
        is_cut,
        False,
    ]
    [again] = await asking(stream, copies(9))
    (await calls.last(2)).answer(await (await calls.last(2)).sent.get())
    assert await again == [9]
    await stream.close()


async def test_a_peer_that_cannot_be_reached_is_not_tried_again_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_stream, "REFUSAL_SECONDS", (600, 600))
    attempts = 0

    async def refuse(_: object, __: object) -> Any:
        nonlocal attempts
        attempts += 1
        raise ConnectFailed("nobody there")

    stream = PeerStream(refuse)
    for _ in range(3):
        with pytest.raises(StreamEnded, match="nobody there") as ended:
            await submit(stream.requests, copies(1))
        assert not ended.value.was_sent
    assert attempts == 1
    await stream.close()


async def test_a_cancelled_request_is_neither_sent_nor_answered() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    with pytest.raises(TimeoutError):
        await submit(stream.requests, copies(1, timeout_ms=1))
    first = await (await calls.last()).sent.get()
    cancelled, kept = await asking(stream, copies(2), copies(3))
    cancelled.cancel()
    request = await (await calls.last()).sent.get()
    (await calls.last()).answer(first)
    (await calls.last()).answer(request)
    assert await kept == [3]
    await stream.close()


async def test_a_stream_that_is_to_finish_waits_for_what_was_asked() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    first, second = await asking(stream, copies(1), copies(2, kind="other"))
    call = await calls.last()
    finishing = asyncio.create_task(stream.finish(60))
    for _ in range(2):
        assert not finishing.done()
        call.answer(await call.sent.get())
    assert [await first, await second] == [[1], [2]]
    await finishing


async def test_a_stream_that_is_to_finish_waits_only_so_long() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    [task] = await asking(stream, copies(1))
    await (await calls.last()).sent.get()
    await stream.finish(0)
    with pytest.raises(StreamEnded) as ended:
        await task
    assert ended.value.was_sent


@pytest.mark.parametrize("is_blocked", [False, True], ids=["sent", "waiting"])
async def test_each_request_times_out_by_its_own_deadline(is_blocked: bool) -> None:
    call = Call(lambda _: None)
    call.is_blocked = is_blocked
    batcher = RequestBatcher(lambda: None)
    batcher.opened(call)
    patient = submit(batcher, copies(1, timeout_ms=600_000))
    for _ in range(2):
        later, first, cancelled = [submit(batcher, copies(2, timeout_ms=ms)) for ms in (30, 2, 1)]
        cancelled.cancel()
        await asyncio.wait([first, later], timeout=20)
        assert [type(each.exception()) for each in (first, later)] == [TimeoutError] * 2
    assert not patient.done()
    if is_blocked:
        assert [request.future for request in batcher.outstanding] == [patient]


async def test_no_request_travels_with_a_later_deadline_than_its_own() -> None:
    calls = Calls()
    stream = PeerStream(calls)
    await asking(stream, copies(1))
    call = await calls.last()
    call.clock.observe(1_000_000)
    await call.clock.is_known
    short, similar, long = (copies(2, timeout_ms=ms) for ms in (60_000, 61_000, 600_000))
    await asking(stream, similar, long, short)
    call.answer(await call.sent.get())
    for earliest in (short, long):
        message = await call.sent.get()
        assert message.deadline_ms == call.clock.deadline_ms(earliest.deadline)
        call.answer(message)
    await stream.close()


@pytest.mark.parametrize("is_in_outage", [False, True])
async def test_a_silent_connection_ends_only_if_tcp_is_backing_off(is_in_outage: bool) -> None:
    calls = Calls()
    stream = PeerStream(calls)
    await asking(stream, copies(1))
    call = await calls.last()
    message = await call.sent.get()
    call.is_in_outage = is_in_outage
    await let_pass(1)
    assert call.is_cancelled == is_in_outage
    call.answer(message)
    await stream.close()


async def test_a_stream_that_was_slow_to_open_may_be_silent_for_longer() -> None:
    calls, key = Calls(), ("address", "n2", "copies")
    streams = PeerStreams(lambda *_: calls)
    stream = streams[key]
    [request] = await asking(stream, copies(1))
    (await calls.last()).patience = 600
    await let_pass(61)
    assert isinstance(request.exception(), TimeoutError)
    assert streams[key] is stream
    await stream.close()


async def test_a_timeout_replaces_a_silent_stream_but_lets_slow_requests_finish() -> None:
    calls, key = Calls(), ("address", "n2", "copies")
    streams = PeerStreams(lambda *_: calls)
    old = streams[key]
    slow, ping = await asking(old, copies(1, timeout_ms=600_000), copies(2, kind=""))
    call = await calls.last()
    message = await call.sent.get()
    await let_pass(61)
    assert isinstance(ping.exception(), TimeoutError)
    assert streams[key] is not old
    closing = streams.retired[old]
    call.answer(message)
    assert await slow == [1]
    await closing
    assert call.is_cancelled


def test_an_answered_heartbeat_leaves_no_timer_and_the_next_one_still_times_out() -> None:
    async def story() -> None:
        calls, loop = Calls(), cast("Any", asyncio.get_running_loop())
        stream = PeerStream(calls)
        [first] = await asking(stream, copies(kind="", timeout_ms=500))
        call = await calls.last()
        call.answer(await call.sent.get())
        await first
        assert all(timer.cancelled() for timer in loop._scheduled)
        with pytest.raises(TimeoutError):
            await submit(stream.requests, copies(kind="", timeout_ms=500))
        assert loop.time() == pytest.approx(0.5, abs=requests.EXPIRY_SECONDS)

    run(story())
