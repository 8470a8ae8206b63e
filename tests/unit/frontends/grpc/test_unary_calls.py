"""Unary calls that arrive together share the work of a node, as the keys of a batch do."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from itertools import count, islice
from typing import Any
from unittest.mock import Mock, patch

import pytest
from google.protobuf.message import Message

from cacheservice.frontends.grpc.cache import MAX_PAUSED, ROWS_PER_STEP
from cacheservice.peer.v1.peer_pb2 import PeerServiceExchangeResponse
from cacheservice.rpc.http2.connection import Connection
from cacheservice.rpc.http2.headers import request_head, status_of, timeout_header
from cacheservice.server.app import NodeServer
from cacheservice.server.peers.channels import OpenStream, PeerStream
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.format import FIELDS_PER_STEP, MAX_MESSAGE_FIELDS
from tests.unit.frontends.faults import accept_without_socket
from tests.unit.rpc.both_ends import MAX_MESSAGE_BYTES, Heard, joining
from tests.unit.server.internals import gateway_of
from tests.unit.server.reports import ring_at
from tests.unit.server.serving import settled, started, two_settled
from tests.waiting import until

CALLS = 20


class Caller:
    """Connected to a node without a socket, so that the test decides what arrives together."""

    def __init__(self, stack: AsyncExitStack, server: NodeServer) -> None:
        # Compiled code checks what these return.
        methods = ("get_extra_info", "set_write_buffer_limits", "pause_reading", "resume_reading")
        self.socket = Mock(asyncio.Transport, **{f"{method}.return_value": None for method in methods})
        self.socket.is_closing.return_value = False
        self._sent: list[bytes] = []
        self._ours = Connection(self._sent.append, joining(self._sent.append), MAX_MESSAGE_BYTES, None)
        self._theirs = accept_without_socket(server, MAX_MESSAGE_BYTES)
        self.socket.write.side_effect = self._ours.receive
        self.socket.writelines.side_effect = lambda parts: self._ours.receive(b"".join(parts))
        self._ours.begin()
        self._theirs.connection_made(self.socket)
        stack.callback(self._theirs.connection_lost, None)
        while self._sent:
            self._deliver()
        self.socket.write.reset_mock()

    def call(self, method: str, requests: Sequence[Message]) -> list[Heard]:
        """Makes a call with each request and a deadline of its own. The node reads all of them at once."""
        head = request_head(f"/cacheservice.v1.CacheService/{method}", "localhost", is_tls=False)
        calls = [Heard() for _ in requests]
        for seconds, (heard, request) in enumerate(zip(calls, requests, strict=True), 600):
            self._ours.open(head + timeout_header(seconds), heard, request.SerializeToString())
        while self._sent:
            self._deliver()
        return calls

    def _deliver(self) -> None:
        data = b"".join(self._sent)
        self._sent.clear()
        self._theirs.data_received(data)


def are_done(calls: Sequence[Heard]) -> bool:
    return all(heard.ends and status_of(heard.ends[0]).code == 0 for heard in calls)


@pytest.fixture
def between_nodes(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, int]]:
    """Kind and number of rows of each message with forwarded operations or copies, once it is answered."""
    seen: list[tuple[str, int]] = []
    create = PeerStream.__init__

    def create_watched(stream: PeerStream, open_stream: OpenStream, on_silence: Callable[[], None]) -> None:
        def open_watched(receive: Callable[[bytes], None], wake: Callable[[], None]) -> Any:
            def note(message: bytes) -> None:
                response = PeerServiceExchangeResponse.FromString(message)
                if response.HasField("flat"):
                    first = stream.requests.outstanding[0]
                    seen.append((first.kind.split()[0], len(first.flat_rows_of(response.flat.value))))
                receive(message)

            return open_stream(note, wake)

        create(stream, open_watched, on_silence)

    monkeypatch.setattr(PeerStream, "__init__", create_watched)
    return seen


@pytest.mark.parametrize(("method", "kind"), [("Get", pb.GetRequest), ("Set", pb.SetRequest)])
async def test_unary_calls_are_answered_at_once_in_one_write_without_a_task_or_a_timer_each(
    stack: AsyncExitStack, method: str, kind: Callable[..., Message]
) -> None:
    server = await started(stack)
    await settled(server)
    caller = Caller(stack, server)
    loop, tasks = asyncio.get_running_loop(), asyncio.all_tasks()
    with patch.object(loop, "call_at", wraps=loop.call_at) as timers:
        calls = caller.call(method, [kind(key=f"k{number}") for number in range(CALLS)])
    assert are_done(calls)
    assert caller.socket.write.call_count == 1
    assert asyncio.all_tasks() == tasks
    assert timers.call_count <= 2  # One for all deadlines, and one that measures how long requests wait.


@pytest.mark.parametrize(
    ("method", "kind", "owner", "messages"),
    [
        ("Get", pb.GetRequest, "n2", ["forward"]),
        ("Set", pb.SetRequest, "n1", ["replicate"]),
        ("Set", pb.SetRequest, "n2", ["replicate", "forward"]),
    ],
)
async def test_unary_calls_are_forwarded_and_replicated_in_one_message(
    stack: AsyncExitStack,
    between_nodes: list[tuple[str, int]],
    method: str,
    kind: Callable[..., Message],
    owner: str,
    messages: list[str],
) -> None:
    first, _ = await two_settled(stack)
    ring = await ring_at(first)
    keys = islice((key for key in map(str, count()) if ring.owners(key, 1)[0] == owner), CALLS)
    calls = Caller(stack, first).call(method, [kind(key=key) for key in keys])
    await until(lambda: all(heard.ends for heard in calls))
    assert are_done(calls)
    assert between_nodes == [(message, CALLS) for message in messages]


@pytest.mark.slow
@pytest.mark.parametrize(("fields", "code"), [(15 * FIELDS_PER_STEP, 0), (MAX_MESSAGE_FIELDS + 1, 3)])
async def test_small_calls_do_not_wait_while_the_fields_of_a_large_one_are_counted(
    fields: int, code: int
) -> None:
    unknown_field = b"\x78\x01"
    large = pb.GetRequest.FromString(b"\x0a\x01k" + unknown_field * fields)
    async with AsyncExitStack() as stack:
        caller = Caller(stack, await started(stack))
        [slow] = caller.call("Get", [large])
        for _ in range(3):
            await asyncio.sleep(0)
        [quick] = caller.call("Get", [pb.GetRequest(key="k")])
        assert are_done([quick])
        assert not slow.ends
        await until(lambda: slow.ends)
        assert status_of(slow.ends[0]).code == code


async def test_only_a_long_batch_is_a_job_and_few_wait(stack: AsyncExitStack) -> None:
    server = await started(stack, "n1")
    await settled(server)
    caller, stats = Caller(stack, server), gateway_of(server).scheduler.stats

    async def steps_after(calls: int, keys: list[str]) -> int:
        heard = caller.call("BatchGet", [pb.BatchGetRequest(keys=keys)] * calls)
        await until(lambda: all(each.messages for each in heard))
        results = pb.BatchGetResponse.FromString(heard[0].messages[0]).results
        assert [row.HasField("error") for row in results] == [not key for key in keys]
        return stats.pop("batch").steps if "batch" in stats else 0

    keys = ["k"] * ROWS_PER_STEP
    assert await steps_after(1, keys) == 0
    assert await steps_after(1, [*keys, "k", ""]) == 2
    assert await steps_after(2 * MAX_PAUSED, [*keys, "k"]) == 2 * MAX_PAUSED
