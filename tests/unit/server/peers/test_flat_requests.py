"""A flat request has the same outcome as one in protobuf, also where it gets no flat response."""

from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.errors import InvalidArgument, NotACounter, NotReady
from cacheservice.node.batches.columns import Reads
from cacheservice.node.changes import Change
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import (
    Delete,
    DeleteOutcome,
    DeleteResult,
    Get,
    GetOutcome,
    GetResult,
    Increment,
    IncrementResult,
    Operation,
    Result,
    Set,
    SetResult,
    Touch,
)
from cacheservice.peer.v1.peer_pb2 import PeerServiceExchangeResponse
from cacheservice.rpc.deadlines import clock_ms
from cacheservice.rpc.server import MemoryBudget
from cacheservice.server.app import NodeServer
from cacheservice.server.codecs.decode import MAX_AGE_MS
from cacheservice.server.codecs.peer_rows import write_operations
from cacheservice.server.peers.dispatcher import ForwardRequest, Route
from cacheservice.store import Entry, Packed, unpack
from cacheservice.wire.flat import MAX_FLAT_BYTES, PEER_COPY, PEER_GET, FlatPeerRequest
from tests.unit.server.serving import two_settled

PATIENT: Any = {"timeout_ms": 60_000}


@pytest.fixture
async def servers(stack: AsyncExitStack) -> list[NodeServer]:
    return await two_settled(stack)


def key_of(server: NodeServer) -> str:
    return next(key for key in map(str, range(1_000)) if server._node.ownership.is_primary(key))


async def test_a_forwarded_read_sees_a_forwarded_write(servers: list[NodeServer]) -> None:
    transport, key, foreign = servers[0]._transport, key_of(servers[1]), key_of(servers[0])
    assert await transport.read("n2", [key], values_only=True, **PATIENT) == Reads([GetOutcome.MISS], [b""])
    for value in (b"", b"small", bytes(MAX_FLAT_BYTES)):
        written = await transport.forward("n2", [Set(key, value, 600_000, 5_000)], hops_left=0, **PATIENT)
        assert written == [SetResult(True, servers[0]._node.shard.version(key), 2)]
        assert await transport.read("n2", [key], values_only=True, **PATIENT) == Reads(
            [GetOutcome.HIT], [value]
        )
    assert await transport.read("n2", [foreign], values_only=True, **PATIENT) is None


@pytest.mark.parametrize("size", [None, 5, MAX_FLAT_BYTES])
@pytest.mark.parametrize("primary", [0, 1])
async def test_a_forwarded_entry_is_the_same_alone_and_in_a_batch(
    servers: list[NodeServer], primary: int, size: int | None
) -> None:
    transport, key = servers[0]._transport, key_of(servers[primary])
    if size is not None:
        await transport.forward("n2", [Set(key, bytes(size), 600_000)], hops_left=1, **PATIENT)
    for read in (Get(key), Get(key, servers[0]._node.shard.version(key))):
        [alone] = await transport.forward("n2", [read], hops_left=1, **PATIENT)
        batched, _ = await transport.forward("n2", [read, Touch("other")], hops_left=1, **PATIENT)
        for each in (alone, batched):
            assert isinstance(each, GetResult)
            each.ttl_ms, each.age_ms = each.ttl_ms + each.age_ms, 0
        assert alone == batched


@pytest.mark.parametrize("primary", [0, 1])
async def test_forwarded_writes_keep_their_value_and_times(servers: list[NodeServer], primary: int) -> None:
    transport, key, shard = servers[0]._transport, key_of(servers[primary]), servers[primary]._node.shard

    async def forward(write: Operation) -> Result:
        assert write_operations([write], 0) is not None
        return (await transport.forward("n2", [write], hops_left=1, **PATIENT))[0]

    for size in (0, *range(MAX_FLAT_BYTES - 100, MAX_FLAT_BYTES + 1, 10)):
        assert await forward(Set(key, bytes(size), 600_000, 5_000)) == SetResult(True, shard.version(key), 2)
        entry = unpack(Packed(shard.store.peek(key, shard.clock.now_ms()) or b""))
        assert (len(entry.value), entry.expires - entry.created, entry.stale_ms) == (size, 600_000, 5_000)
    assert isinstance(await forward(Increment(key)), NotACounter)
    assert isinstance(await forward(Set("", b"")), InvalidArgument)
    for outcome in (DeleteOutcome.DELETED, DeleteOutcome.NOT_FOUND):
        assert await forward(Delete(key)) == DeleteResult(outcome, shard.version(key))
    assert await forward(Increment(key, if_present=True)) == IncrementResult(0, 0)
    once = Increment(key, -(2**63), 5, 600_000)
    once.request_id = 7
    for _ in range(2):
        assert await forward(once) == IncrementResult(5 - 2**63, shard.version(key))
    once.retry_window_ms = 1
    assert write_operations([once], 0) is None


async def test_a_write_is_refused_after_its_deadline_or_term(servers: list[NodeServer]) -> None:
    exchange, transport, key = servers[1]._peer._exchange, servers[0]._transport, key_of(servers[1])
    request = ForwardRequest(Route(transport._headers, "n2", 0, ""), [Set(key, b"v")], 1, 60_000, False)
    late = request.to_flat(request.rows, clock_ms() - 1)
    assert late is not None
    response = exchange.open(None, exchange.begin, print, MemoryBudget()).begin(late)
    assert isinstance(response, bytes)
    assert "deadline" in PeerServiceExchangeResponse.FromString(response).error.message
    [refused] = await transport.forward("n2", [Set(key, b"v")], hops_left=1, term=1, **PATIENT)
    assert isinstance(refused, NotReady)
    assert not servers[1]._node.shard.holds(key)


async def test_forwarded_batches_keep_times_request_ids_and_errors(servers: list[NodeServer]) -> None:
    transport, shard, key = servers[0]._transport, servers[1]._node.shard, key_of(servers[1])
    first, retry = Set(key, b"old"), Set(key, b"old")
    first.request_id = retry.request_id = 7
    retry.retry_window_ms = 60_000
    sets = [retry, Set(key, memoryview(b"new"), 600_000, 5_000)]
    retried, later = await transport.forward("n2", sets, hops_left=0, **PATIENT)
    assert later == SetResult(True, shard.version(key), 2)
    invalid, replayed = await transport.forward("n2", [Set("", b""), first], hops_left=0, **PATIENT)
    assert (type(invalid), replayed) == (InvalidArgument, retried)
    entry = unpack(Packed(shard.store.peek(key, shard.clock.now_ms()) or b""))
    assert (entry.value, entry.expires - entry.created, entry.stale_ms) == (b"new", 600_000, 5_000)


async def test_a_copy_is_stored_unless_its_term_or_age_is_wrong(servers: list[NodeServer]) -> None:
    node, shard, key = servers[0]._node, servers[1]._node.shard, key_of(servers[0])

    async def copy(term: int, age_ms: int = 0) -> list[int]:
        change = Change.of(key, Entry(b"v", node.shard.next_version(), node.now_ms() - age_ms))
        return await servers[0]._transport.replicate("n2", [change], term=term, **PATIENT)

    held = await copy(node.ownership.term)
    assert shard.holds(key)
    with pytest.raises(PeerUnreachable):
        await copy(node.ownership.term - 1)
    assert held == [shard.version(key)]
    assert await copy(node.ownership.term, MAX_AGE_MS + 1) == [0]
    assert not shard.holds(key), "a rejected copy removes the earlier entry"


async def test_a_late_read_is_refused_but_a_late_copy_is_not(servers: list[NodeServer]) -> None:
    exchange, key = servers[1]._peer._exchange, key_of(servers[1])
    read, copy = FlatPeerRequest(PEER_GET, key), FlatPeerRequest(PEER_COPY, key)
    read.timeout_ms = copy.timeout_ms = 1_500
    assert exchange.shed(copy, 2.0, 2.0) is None
    assert (exchange.shed(read, 1.0, 1.0), read.timeout_ms) == (None, 500)
    response = exchange.shed(read, 1.0, 1.0) or b""
    assert "deadline" in PeerServiceExchangeResponse.FromString(response).error.message
