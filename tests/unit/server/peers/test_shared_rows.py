"""Equal reads that wait for the same message to a peer are one row."""

import asyncio
from typing import Any

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import Postponed
from cacheservice.limits import BYTES_PER_TURN
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Delete, Get, Operation
from cacheservice.peer.v1 import peer_pb2
from cacheservice.resp.transaction import build
from cacheservice.rpc.deadlines import ServerClock
from cacheservice.server.peers.dispatcher import ForwardRequest, Route
from cacheservice.server.peers.requests import TARGET_RESPONSE_BYTES, PeerHeaders, RequestBatcher
from cacheservice.v1 import cache_pb2 as pb
from tests.loop_time import let_pass


class Peer:
    """A batcher, and the other end of its stream."""

    is_blocked = False
    patience = 0.0

    def __init__(self) -> None:
        self.stream: Any = self
        self.clock = ServerClock()
        self.sent: asyncio.Queue[peer_pb2.PeerServiceExchangeRequest] = asyncio.Queue()
        self._batcher = RequestBatcher(lambda: None)
        self._batcher.opened(self)

    def send(self, message: bytes, is_alone: bool = False) -> None:
        self.sent.put_nowait(peer_pb2.PeerServiceExchangeRequest.FromString(message))

    def cancel(self) -> None: ...

    def is_backing_off(self) -> bool:
        return False

    def forward(
        self, *operations: Operation, caller: str = "", seconds: int = 600
    ) -> list[asyncio.Future[Any]]:
        """Makes a request for each operation."""
        return [self.submit([each], caller, seconds) for each in operations]

    def submit(self, batch: list[Operation], caller: str = "", seconds: int = 600) -> asyncio.Future[Any]:
        route = Route(PeerHeaders("cluster", "n1"), "n2", 0, caller)
        request = ForwardRequest(route, batch, 0, seconds * 1_000, alone=False)
        self._batcher.submit(request)
        return request.future

    def answer(self, request: peer_pb2.PeerServiceExchangeRequest, value: bytes = b"") -> None:
        """Answers each row with a hit whose version is its position."""
        response = peer_pb2.PeerServiceExchangeResponse(request_id=request.request_id)
        for row in range(len(request.forward.operations)):
            response.forward.results.add(
                get=driver_pb2.GetResponse(outcome=pb.GET_OUTCOME_HIT, value=value, version=row)
            )
        self._batcher.receive(response.SerializeToString())


@pytest.mark.parametrize(
    ("operations", "rows"),
    [
        ([Get("a"), Get("b"), Get("a"), Get("b")], [0, 1, 0, 1]),
        ([Get("a"), Get("a", known_version=1), Get("a", nearest=True)], [0, 1, 2]),
        ([Get("a", lease=1)] * 2, [0, 1]),
        ([Get("a", ticket=1)] * 2, [0, 1]),
        ([Get("a", in_loader=True)] * 2, [0, 1]),
    ],
)
async def test_which_reads_share_a_row(operations: list[Operation], rows: list[int]) -> None:
    peer = Peer()
    replies = peer.forward(*operations)
    peer.answer(await peer.sent.get())
    results = [result for [result] in await asyncio.gather(*replies)]
    assert [result.version for result in results] == rows
    assert len(set(map(id, results))) == len(rows)


async def test_a_write_separates_the_equal_reads_of_a_batch() -> None:
    peer = Peer()
    reply = peer.submit([Get("a"), Get("a"), Delete("b"), Get("a"), Get("a")])
    peer.answer(await peer.sent.get())
    assert [result.version for result in await reply] == [0, 0, 1, 2, 2]


async def test_reads_do_not_wait_for_writes_but_keep_their_order_on_a_key() -> None:
    peer = Peer()
    replies = peer.forward(Get("a"), Delete("a"), Get("a"), Get("b"), Delete("c"))
    before, writes, after = [await peer.sent.get() for _ in range(3)]
    assert [each.get.key for each in before.forward.operations] == ["a", "b"]
    assert [each.delete.key for each in writes.forward.operations] == ["a", "c"]
    peer.answer(before)
    peer.answer(after)
    assert [reply.done() for reply in replies] == [True, False, True, True, False]


async def test_reads_pass_writes_unless_one_of_their_keys_is_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.server.peers.requests.SLOW_SECONDS", 10)
    peer = Peer()
    peer.forward(Delete("a"))
    write = await peer.sent.get()
    peer.forward(Delete("b"))
    peer.submit([Get("b"), Get("c")])
    peer.forward(Get("c"), Get("d"))
    passed = await peer.sent.get()
    assert [each.get.key for each in passed.forward.operations] == ["d"]
    peer.answer(passed)
    peer.answer(write)
    writes, reads = [await peer.sent.get() for _ in range(2)]
    assert [each.delete.key for each in writes.forward.operations] == ["b"]
    assert [each.get.key for each in reads.forward.operations] == ["b", "c"]


async def test_no_read_overtakes_a_script() -> None:
    peer = Peer()
    peer.forward(Get("a"), build([[b"EVAL", b"return 1", b"0"]], 2, 0), Get("b"))
    assert [each.get.key for each in (await peer.sent.get()).forward.operations] == ["a"]
    assert (await peer.sent.get()).forward.operations[0].HasField("transaction")


async def test_a_read_joins_neither_a_sent_message_nor_that_of_another_application() -> None:
    peer = Peer()
    replies = peer.forward(Get("a")) + peer.forward(Get("a"), caller="shop")
    first = await peer.sent.get()
    replies += peer.forward(Get("a"))
    peer.answer(first)
    assert [reply.done() for reply in replies] == [True, False, False]


async def test_a_row_outlasts_callers_that_are_cancelled_or_time_out() -> None:
    peer = Peer()
    cancelled, hasty = peer.forward(Get("a"), Get("a"), seconds=500)
    [patient] = peer.forward(Get("a"))
    request = await peer.sent.get()
    cancelled.cancel()
    await let_pass(501)
    with pytest.raises(PeerUnreachable):
        await hasty
    peer.answer(request, b"v")
    assert [(result.value, result.version) for result in await patient] == [(b"v", 0)]


async def test_a_read_that_times_out_behind_large_responses_does_not_blame_the_peer() -> None:
    peer = Peer()
    peer.forward(Get("a"))
    request = await peer.sent.get()
    read, write = peer.forward(Get("b"), Delete("b"))
    await let_pass(400)
    peer.answer(request, bytes(BYTES_PER_TURN))
    await let_pass(201)
    assert isinstance((await read)[0], Postponed)
    with pytest.raises(PeerUnreachable):
        await write


async def test_a_large_row_reaches_its_callers_in_turns() -> None:
    peer = Peer()
    replies = peer.forward(*[Get("a")] * 3)
    peer.answer(await peer.sent.get(), bytes(BYTES_PER_TURN))
    assert [reply.done() for reply in replies] == [True, False, False]
    await asyncio.gather(*replies)


async def test_messages_shrink_after_a_large_response_and_grow_again() -> None:
    peer = Peer()
    peer.forward(Get("a"), Get("b"))
    request = await peer.sent.get()
    peer.forward(*[Get(str(number)) for number in range(14)])
    peer.answer(request, bytes(TARGET_RESPONSE_BYTES // 2))
    for rows in (2, 4, 8):
        request = await peer.sent.get()
        assert len(request.forward.operations) == rows
        peer.answer(request)
