"""A node that is slow with its handshakes gets one attempt from each caller, however many calls time out."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from cacheservice import Client, SyncClient
from cacheservice.client.cluster.channel import FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS, reconnect_pauses
from cacheservice.errors import CacheServiceError
from cacheservice.rpc.channel import BlockingChannel, Channel, ConnectFailed, Connector
from cacheservice.rpc.http2 import frames, protocol
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.util.backoff import Backoff
from tests.loop_time import let_pass
from tests.unit.client.internals import router_of
from tests.waiting import until

MAX_MESSAGE_BYTES = 1_000


class BusyNode:
    """Accepts TCP connections, as the kernel does, and begins HTTP/2 only in `respond`."""

    def __init__(self) -> None:
        self.writers: list[asyncio.StreamWriter] = []
        self.address = ""

    def respond(self) -> None:
        for writer in self.writers:
            writer.write(frames.settings({}))


@pytest.fixture
async def node() -> AsyncIterator[BusyNode]:
    made = BusyNode()
    server = await asyncio.start_server(lambda _, writer: made.writers.append(writer), "127.0.0.1", 0)
    made.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    yield made
    server.close()
    for writer in made.writers:
        writer.close()


async def test_the_stream_of_a_client(node: BusyNode) -> None:
    async with Client(node.address, routing="proxy", timeout=3_600) as cache:
        stream = router_of(cache).stream("key")
        stream.wake()
        await until(lambda: node.writers)
        for _ in range(10):
            await let_pass(1)
        assert not stream.is_usable, "calls go to other nodes meanwhile"
        assert len(node.writers) == 1


@pytest.mark.slow
async def test_the_stream_of_a_blocking_client(node: BusyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.client.sync.driver.CONNECT_SECONDS", 0.05)

    def call() -> None:
        with SyncClient(node.address, routing="proxy", timeout=0.3) as cache:
            for _ in range(3):
                with pytest.raises(CacheServiceError):
                    cache.get("key")

    await asyncio.to_thread(call)
    assert len(node.writers) == 1


async def test_blocking_unary_calls_share_one_slow_handshake(node: BusyNode, stack: AsyncExitStack) -> None:
    channel = BlockingChannel(node.address, Connector(MAX_MESSAGE_BYTES))
    stack.push_async_callback(channel.close)
    for _ in range(3):
        with pytest.raises(ConnectFailed):
            await channel.connect(0.01)
        await until(lambda: node.writers)
    node.respond()
    await channel.connect()
    assert len(node.writers) == 1


async def test_gossip_with_a_seed_keeps_one_slow_handshake(node: BusyNode, stack: AsyncExitStack) -> None:
    channels = PeerChannels(MAX_MESSAGE_BYTES)
    stack.push_async_callback(channels.close)
    for _ in range(5):
        async with channels.for_gossip(node.address, keep=False) as channel:
            with pytest.raises(ConnectFailed):
                await channel.connect(0.001)
            await until(lambda: node.writers)
        await let_pass(1)
    node.respond()
    async with channels.for_gossip(node.address, keep=False) as channel:
        connection = await channel.connect(60)
    assert len(node.writers) == 1
    assert connection.closed.done()


async def test_a_stall_of_the_caller_does_not_end_its_attempt(node: BusyNode) -> None:
    connecting = asyncio.create_task(Connector(MAX_MESSAGE_BYTES).connect(node.address, 1e-6))
    await until(lambda: node.writers)
    node.respond()
    connection = await connecting
    connection.abort()
    await connection.closed


async def test_a_late_response_does_not_replace_a_connection_that_was_slow_to_open(
    node: BusyNode, stack: AsyncExitStack
) -> None:
    channel = Channel(node.address, Connector(MAX_MESSAGE_BYTES), connect_seconds=60)
    stack.push_async_callback(channel.close)
    connecting = asyncio.create_task(channel.connect(60))
    await until(lambda: node.writers)
    await asyncio.sleep(0)
    await let_pass(2)
    node.respond()
    connection = await connecting
    connection.probe()
    await let_pass(protocol.PROBE_SECONDS)
    assert await channel.connect() is connection
    await let_pass(protocol.PING_TIMEOUT_SECONDS)
    await until(connection.closed.done)


def test_waiting_calls_back_off_from_a_node_unless_its_port_is_closed() -> None:
    backoff = Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
    pauses = [reconnect_pauses(backoff, is_refused=False)[0] for _ in range(20)]
    assert len(set(pauses)) == len(pauses)
    assert min(pauses[10:]) > 2 * pauses[0]
    assert reconnect_pauses(backoff, is_refused=True)[0] == FIRST_PAUSE_SECONDS
