"""A request for one key has the same outcome as in a batch, also where it gets no flat response."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Change, GetOutcome
from cacheservice.node.shard.columns import Reads
from cacheservice.server.app import NodeServer
from cacheservice.server.codecs.decode import MAX_AGE_MS
from cacheservice.store import Entry
from cacheservice.v1.peer_pb2 import PeerServiceExchangeResponse
from cacheservice.wire.flat import MAX_FLAT_BYTES, PEER_SET, PLAIN_COPY, FlatPeerRequest
from tests.unit.server.serving import two_settled

PATIENT: Any = {"timeout_ms": 60_000}


@pytest.fixture
async def servers(stack: AsyncExitStack) -> list[NodeServer]:
    return await two_settled(stack)


def key_of(server: NodeServer) -> str:
    return next(key for key in map(str, range(1_000)) if server._node.ownership.is_primary(key))


async def test_forwarded_reads_and_writes(servers: list[NodeServer]) -> None:
    transport, key, foreign = servers[0]._transport, key_of(servers[1]), key_of(servers[0])
    assert await transport.read("n2", [key], values_only=True, **PATIENT) == Reads([GetOutcome.MISS], [b""])
    for value in (b"", b"small", bytes(MAX_FLAT_BYTES)):
        written = await transport.write("n2", [(key, value, 600_000, 5_000)], **PATIENT)
        assert written is not None
        assert (written.replicas, written.versions) == ([2], [servers[0]._node.shard.version(key)])
        assert await transport.read("n2", [key], values_only=True, **PATIENT) == Reads(
            [GetOutcome.HIT], [value]
        )
    assert await transport.read("n2", [foreign], values_only=True, **PATIENT) is None
    for refused in ((foreign, b"", 0, 0), ("", b"", 0, 0), (key, b"", 2**63, 0), (key, b"", 0, 2**63)):
        assert await transport.write("n2", [refused], **PATIENT) is None
    assert await transport.write("n2", [(key, b"", 0, 0)], term=1, **PATIENT) is None, "n2 has joined since"


async def test_copies(servers: list[NodeServer]) -> None:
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


async def test_a_late_write_is_refused_but_a_late_copy_is_not(servers: list[NodeServer]) -> None:
    exchange, key = servers[1]._peer._exchange, key_of(servers[1])
    write, copy = FlatPeerRequest(PEER_SET, key), FlatPeerRequest(PLAIN_COPY, key)
    write.timeout_ms = copy.timeout_ms = 1_500
    assert exchange.shed(copy, 2.0, 2.0) is None
    assert (exchange.shed(write, 1.0, 1.0), write.timeout_ms) == (None, 500)
    write.header, write.deadline_ms = servers[0]._transport._headers.serialized("n2", ""), 1
    for response in (exchange.shed(write, 1.0, 1.0), exchange.begin(write, exchange.open_stream(None))):
        assert isinstance(response, bytes)
        assert "deadline" in PeerServiceExchangeResponse.FromString(response).error.message
    assert not servers[1]._node.shard.holds(key)
