"""Streams to peers, and when they are closed."""

import asyncio
import socket
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from functools import partial
from operator import methodcaller
from typing import Any

import grpc
import pytest

from cacheservice.clock import SystemClock
from cacheservice.node.changes import Change
from cacheservice.node.cluster.messages import Message
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import TO_LOAD, Get, Set
from cacheservice.peer.v1 import peer_pb2
from cacheservice.peer.v1.peer_pb2_grpc import PeerServiceServicer, add_PeerServiceServicer_to_server
from cacheservice.rpc.deadlines import CLOCK_HEADER, clock_ms
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.peers import requests
from cacheservice.server.peers.channels import IDLE_SECONDS, PeerChannels, pause_after
from cacheservice.server.peers.dispatcher import AGREEMENT, KEPT_STREAMS, LARGE_BYTES
from cacheservice.server.peers.requests import CustomRequest
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.store import Entry
from tests.loop_time import let_pass
from tests.unit.server.codecs.copies import changes_in
from tests.waiting import until

SMALL, LARGE = 1, 2
"""Versions of copies."""


class Peer(PeerServiceServicer):
    """Answers when it may; if it gets a small copy alone, at once."""

    def __init__(self) -> None:
        self.was_asked = asyncio.Event()
        self.may_answer = asyncio.Event()
        self.has_ended = asyncio.Event()

    async def Exchange(self, requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802
        await context.send_initial_metadata([(CLOCK_HEADER, str(clock_ms()))])
        try:
            async for request in requests:
                self.was_asked.set()
                versions = [change.version for change in changes_in(request)]
                if versions != [SMALL]:
                    await self.may_answer.wait()
                request_id = request.request_id or request.flat.request_id
                response = peer_pb2.PeerServiceExchangeResponse(request_id=request_id)
                response.replicate.versions.extend(versions)
                await context.write(response)
        finally:
            self.has_ended.set()


@pytest.fixture
async def peer() -> Peer:
    return Peer()  # type: ignore[abstract]


@pytest.fixture
async def address(stack: AsyncExitStack, peer: Peer) -> str:
    return await served(stack, peer)


async def served(stack: AsyncExitStack, peer: PeerServiceServicer) -> str:
    """Serves the peer, and returns its address."""
    server = grpc.aio.server()
    add_PeerServiceServicer_to_server(peer, server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    stack.push_async_callback(server.stop, 0)
    return address


async def test_a_small_copy_does_not_wait_for_a_large_one(
    stack: AsyncExitStack, peer: Peer, address: str
) -> None:
    channels = PeerChannels(1 << 24)
    stack.push_async_callback(channels.close)
    transport = GrpcTransport("c", "n1", channels, SystemClock(), Bounds(1 << 20, 2))
    transport.set_addresses({"n2": address})
    copies = [
        transport.replicate(
            "n2", [Change.of(f"{version}", Entry(bytes(size), version, 0))], term=1, timeout_ms=60_000
        )
        for version, size in ((LARGE, LARGE_BYTES), (SMALL, 1))
    ]
    async with asyncio.timeout(20):
        assert await copies[1] == [SMALL]
        assert not copies[0].done()
        peer.may_answer.set()
        assert await copies[0] == [LARGE]


async def test_an_idle_stream_is_closed_unless_nodes_are_judged_by_it(
    stack: AsyncExitStack, peer: Peer, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.rpc.http2.protocol.KEEPALIVE_SECONDS", 600)
    channels = PeerChannels(1 << 24)
    stack.push_async_callback(channels.close)
    transport = GrpcTransport("c", "n1", channels, SystemClock(), Bounds(1 << 20, 2))
    transport.set_addresses({"n2": address})
    stack.callback(asyncio.create_task(channels.close_idle(KEPT_STREAMS)).cancel)
    await transport.replicate("n2", [Change.of("k", Entry(b"", SMALL, 0))], term=1, timeout_ms=60_000)
    peer.was_asked.clear()
    awaited = asyncio.create_task(transport.pass_hints("n2", ["k"], term=1, timeout_ms=600_000))
    await peer.was_asked.wait()
    for _ in range(3):
        await let_pass(IDLE_SECONDS)
    peer.may_answer.set()
    await awaited
    await let_pass(IDLE_SECONDS)
    await until(peer.has_ended.is_set)
    assert [purpose for *_, purpose in channels.streams] == ["copies"]
    await transport.pass_hints("n2", ["k"], term=1, timeout_ms=60_000)


async def test_the_first_handshake_does_not_use_up_the_time_of_a_ping(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.server.peers.channels.OPENING_SECONDS", 600)
    monkeypatch.setattr("cacheservice.rpc.http2.channel.HANDSHAKE_SECONDS", 600)
    address = f"127.0.0.1:{stack.enter_context(socket.create_server(('127.0.0.1', 0))).getsockname()[1]}"
    channels = PeerChannels(1 << 24)
    stack.push_async_callback(channels.close)
    transport = GrpcTransport("c", "n1", channels, SystemClock(), Bounds(1 << 20, 2))
    transport.set_addresses({"new": address, "known": address})
    channels.streams[address, "new", AGREEMENT].open_ahead()
    first = asyncio.create_task(transport.agree("new", Message(0), timeout_ms=1))
    with pytest.raises(PeerUnreachable, match="in time"):
        await transport.agree("known", Message(0), timeout_ms=50)
    assert first.cancel()


async def test_only_requests_that_may_be_repeated_are_abandoned(
    stack: AsyncExitStack, peer: Peer, address: str
) -> None:
    channels = PeerChannels(1 << 24)
    stack.push_async_callback(channels.close)
    transport = GrpcTransport("c", "n1", channels, SystemClock(), Bounds(1 << 20, 2))
    transport.set_addresses({"n2": address, "n3": address})
    forward = partial(transport.forward, hops_left=1, timeout_ms=60_000)
    identified = Set("k", b"1")
    identified.request_id = 1
    abandoned: list[Awaitable[object]] = [
        transport.read("n2", ["k"], values_only=True, timeout_ms=60_000),
        forward("n2", [Get("k"), identified]),
    ]
    kept = [
        forward("n2", [Get("k"), Set("k", b"1")]),
        forward("n2", [Get("k", lease=TO_LOAD)]),
        forward("n3", [Get("k")]),
    ]
    async with asyncio.timeout(20):
        await peer.was_asked.wait()
        transport.abandon("n2")
        for request in abandoned:
            with pytest.raises(PeerUnreachable, match="n2: is excluded"):
                await request
    assert all(request.future.cancel() for request in kept)


async def test_calls_in_flight_at_a_leaving_peer_are_awaited(
    stack: AsyncExitStack, peer: Peer, address: str
) -> None:
    """To be cut off would have it done again elsewhere."""
    channels = PeerChannels(1024)
    stack.push_async_callback(channels.close)
    asking = CustomRequest(
        "", ["row"], 0, 60_000, lambda _: peer_pb2.PeerServiceExchangeRequest(), lambda _: ["done"]
    )
    channels.streams[address, "n2", "forwards"].requests.submit(asking)
    async with asyncio.timeout(20):
        await peer.was_asked.wait()
        channels.retain(())
        for _ in range(20):
            await asyncio.sleep(0)
        assert not asking.done()
        peer.may_answer.set()
        assert await asking == ["done"]
        await peer.has_ended.wait()


async def test_requests_that_may_overtake_each_other_have_different_lanes(stack: AsyncExitStack) -> None:
    channels = PeerChannels(1 << 24)
    stack.push_async_callback(channels.close)
    transport = GrpcTransport("c", "n1", channels, SystemClock(), Bounds(1 << 20, 2), "cart".__eq__)
    transport.set_addresses({"n2": "127.0.0.1:1"})
    small, other, large, durable = (
        [Change.of(key, Entry(bytes(size), 1, 0))]
        for key, size in (("a", 1), ("b", 1), ("a", LARGE_BYTES), ("cart", 1))
    )
    lane = transport.lane("n2", small)
    assert [transport.lane("n2", each) == lane for each in (other, large, durable)] == [True, False, False]
    with pytest.raises(PeerUnreachable):
        await transport.replicate("n2", small, term=1, timeout_ms=60_000)
    assert transport.lane("n2", small) != lane


class Silent(PeerServiceServicer):
    """Reads everything, and answers nothing."""

    def __init__(self) -> None:
        self.keys: asyncio.Queue[str] = asyncio.Queue()

    async def Exchange(self, requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802
        await context.send_initial_metadata([(CLOCK_HEADER, str(clock_ms()))])
        async for request in requests:
            self.keys.put_nowait(changes_in(request)[0].key)


async def test_copies_do_not_wait_for_those_that_have_to_be_on_a_disk(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "SLOW_SECONDS", 60)
    silent = Silent()  # type: ignore[abstract]
    channels = PeerChannels(1 << 24)
    stack.push_async_callback(channels.close)
    is_cart = methodcaller("startswith", "cart:")
    transport = GrpcTransport("c", "n1", channels, SystemClock(), Bounds(1 << 20, 2), is_cart)
    transport.set_addresses({"n2": await served(stack, silent)})
    async with asyncio.timeout(20):
        for key in ("cart:1", "page:1"):
            sent = transport.replicate("n2", [Change.of(key, Entry(b"", 1, 0))], term=1, timeout_ms=60_000)
            assert await silent.keys.get() == key
            assert not sent.done()


@pytest.mark.parametrize(("took", "longest"), [(0.0002, 0.1), (0.03, 0.3), (20.0, 1.0)])
def test_the_pause_after_a_failed_attempt_grows_with_its_cost(took: float, longest: float) -> None:
    pauses = {pause_after(took) for _ in range(20)}
    assert len(pauses) > 1
    assert all(0.79 * longest < pause <= longest for pause in pauses)
