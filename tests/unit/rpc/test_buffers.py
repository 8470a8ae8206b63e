"""What requests and answers count for while they are at work, and who waits for whom."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.builtin.pipelines import Pipelines
from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.headers import RESOURCE_EXHAUSTED, request_head, status_of
from cacheservice.rpc.http2.memory_budget import COPIES, MAX_OVERDRAFT, SMALL_BYTES, MemoryBudget
from cacheservice.rpc.http2.protocol import KEEPALIVE_SECONDS, Http2Protocol
from cacheservice.rpc.http2.server import Server
from cacheservice.server.process.memory import NodeBuffers
from cacheservice.v1 import cache_pb2 as pb
from tests.loop_time import let_pass
from tests.unit.rpc.both_ends import Heard
from tests.unit.rpc.handlers import add_handlers, pipelined
from tests.unit.rpc.methods import SERVICE, Servicer
from tests.unit.rpc.work import Work
from tests.waiting import until

MiB = 1024 * 1024
MAX_MESSAGE_BYTES = 64 * MiB
STREAM = "/test/Stream"
CALL = f"/{SERVICE}/One"
CALLS = 30


@pytest.fixture
def work() -> Work:
    return Work()


@pytest.fixture
def servicer() -> Servicer:
    return Servicer()


@pytest.fixture
async def buffers() -> MemoryBudget:
    return NodeBuffers(64 * MiB, 8 * MiB).of_clients


@pytest.fixture
async def client(work: Work, servicer: Servicer, buffers: MemoryBudget) -> AsyncIterator[Http2Protocol]:
    """A connection to a server with a stream of Work, and methods of the Servicer."""
    methods = Methods()
    handler: Any = grpc.unary_unary_rpc_method_handler(servicer.one, bytes, bytes)
    both: Any = grpc.stream_stream_rpc_method_handler(servicer.both, bytes, bytes)
    many: Any = grpc.unary_stream_rpc_method_handler(servicer.many, bytes, bytes)
    add_handlers(methods, SERVICE, {"One": handler, "Both": both, "Many": many})
    stream = Pipelines().handler(pipelined(pb.GetRequest.FromString, work.begin))
    server = Server({**methods.handlers, STREAM: stream}, MAX_MESSAGE_BYTES, shared_budget=buffers)
    port = server.bind("127.0.0.1", 0)
    server.start()
    _, protocol = await asyncio.get_running_loop().create_connection(
        lambda: Http2Protocol(MAX_MESSAGE_BYTES), "127.0.0.1", port
    )
    await protocol.ready
    yield protocol
    protocol.abort()
    await methods.finish(0)
    await server.close()
    assert (buffers.total, buffers.unsent, buffers.wanted) == (0, 0, 0)


@pytest.mark.parametrize("leaves", [False, True])
async def test_a_large_request_counts_until_it_is_served(
    client: Http2Protocol, work: Work, buffers: MemoryBudget, leaves: bool
) -> None:
    """Also when its caller has gone: the work goes on."""
    heard = Heard()
    stream = client.connection.open(request_head(STREAM, "localhost", is_tls=False), heard)
    request = pb.GetRequest(key="slow" + "x" * MiB).SerializeToString()
    stream.send(request)
    await until(lambda: work.begun)
    assert buffers.total == COPIES * len(request)
    if leaves:
        stream.cancel()
        stream = client.connection.open(request_head(STREAM, "localhost", is_tls=False), heard)
        stream.send(pb.GetRequest(key="a").SerializeToString())
        await until(lambda: heard.messages)
        assert buffers.total == COPIES * len(request)
    work.let_go.set()
    await until(lambda: buffers.total == 0)


@pytest.mark.slow
async def test_no_more_responses_are_built_for_a_client_that_reads_none(
    client: Http2Protocol, servicer: Servicer, buffers: MemoryBudget
) -> None:
    """However much room the windows have; and gets all of them when it reads on."""
    transport: Any = client._transport
    transport.pause_reading()
    window = frames.settings({frames.Setting.INITIAL_WINDOW_SIZE: 2**30})
    transport.write(window + frames.window_update(0, 2**30))
    calls = [Heard() for _ in range(CALLS)]
    for heard in calls:
        head = request_head(CALL, "localhost", is_tls=False)
        client.connection.open(head, heard, str(3 * MiB).encode())
    await until(lambda: buffers.unsent > SMALL_BYTES)
    begun = -1
    while begun != servicer.begun:
        begun = servicer.begun
        await asyncio.sleep(0.2)
    assert 3 * MiB * begun < 2 * buffers.per_connection + 3 * MiB
    transport.resume_reading()
    await until(lambda: all(heard.ends for heard in calls))
    assert [len(message) for heard in calls for message in heard.messages] == [3 * MiB] * CALLS


async def test_requests_of_a_streaming_method_count_and_wait_for_room(
    client: Http2Protocol, servicer: Servicer, buffers: MemoryBudget
) -> None:
    heard = Heard()
    stream = client.connection.open(request_head(f"/{SERVICE}/Both", "localhost", is_tls=False), heard)
    for request in [b"wait"] + [bytes(MiB)] * 8:
        stream.send(request)
    await until(lambda: buffers.wanted)
    assert COPIES * MiB <= buffers.used <= buffers.per_connection
    servicer.let_go.set()
    await until(lambda: len(heard.messages) == 9 and buffers.total == 0)


@pytest.mark.parametrize("size", [2_000, 100_000])
async def test_a_request_without_its_end_counts_until_it_is_given_up(
    client: Http2Protocol, buffers: MemoryBudget, size: int
) -> None:
    heard = Heard()
    client.connection.open(request_head(CALL, "localhost", is_tls=False), heard).send(bytes(size))
    await until(lambda: buffers.total == COPIES * size)
    buffers.used += buffers.limit
    for _ in range(2):
        await let_pass(KEEPALIVE_SECONDS)
    await until(lambda: heard.ends)
    buffers.free(buffers.limit)
    assert (status_of(heard.ends[0]).code, buffers.total) == (RESOURCE_EXHAUSTED, 0)


async def test_an_idle_stream_keeps_no_scarce_memory_for_a_large_request(
    client: Http2Protocol, buffers: MemoryBudget
) -> None:
    """Others stay, and so does a unary call that is being worked on."""
    usual, large, unary = Heard(), Heard(), Heard()
    head = request_head(f"/{SERVICE}/Many", "localhost", is_tls=False)
    client.connection.open(head, usual, b"1 0".ljust(10_000))
    client.connection.open(head, large, b"1 0".ljust(MiB))
    client.connection.open(request_head(CALL, "localhost", is_tls=False), unary, b"slow".ljust(MiB))
    await until(lambda: usual.headers and large.headers and buffers.total == 2 * COPIES * MiB)
    buffers.used += buffers.limit
    await let_pass(KEEPALIVE_SECONDS)
    await until(lambda: large.ends)
    buffers.free(buffers.limit)
    assert (usual.ends, unary.ends, buffers.total) == ([], [], COPIES * MiB)


async def test_clients_cannot_use_up_what_is_for_other_nodes() -> None:
    node = NodeBuffers(64 * MiB, 16 * MiB)
    node.of_clients.used += 64 * MiB
    assert node.of_clients.is_overdrawn_by(1)
    assert node.of_peers.used + 8 * MiB <= node.of_peers.limit
    assert node.used == 64 * MiB


@pytest.mark.parametrize(
    ("overdraft", "size", "is_served"),
    [(MAX_OVERDRAFT - 0.5, 100_000, True), (MAX_OVERDRAFT, 100_000, False), (MAX_OVERDRAFT, 20_000, True)],
)
@pytest.mark.parametrize("is_request", [True, False])
async def test_what_each_connection_may_have_in_any_case_has_a_bound_in_all(
    client: Http2Protocol,
    buffers: MemoryBudget,
    overdraft: float,
    size: int,
    is_served: bool,
    is_request: bool,
) -> None:
    heard, of_others = Heard(), int(overdraft * buffers.limit)
    buffers.used += of_others
    request = b"x" * size if is_request else b"%d" % size
    client.connection.open(request_head(CALL, "localhost", is_tls=False), heard, request)
    await until(lambda: heard.ends)
    buffers.free(of_others)
    assert status_of(heard.ends[0]).code == (0 if is_served else RESOURCE_EXHAUSTED)
