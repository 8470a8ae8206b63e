"""Requests that fail leave no values to the garbage collector, which counts objects and not bytes."""

import asyncio
import gc
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import cycle
from types import FrameType
from typing import Any

import grpc
import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.server.app import NodeServer
from cacheservice.v1 import cache_pb2 as pb
from tests.stubs import cache_stub
from tests.unit.client.nodes import cluster
from tests.unit.server.internals import node_of
from tests.unit.server.serving import address_of, settled

KEYS = [f"key {number}" for number in range(20)]
"""Enough for each node to own some."""

# A collection stalls the process, and a connection of gossip that is late for it leaves a cycle.
pytestmark = pytest.mark.usefixtures("steady_time")


@contextmanager
def no_frames_in_cycles() -> Iterator[None]:
    """Frames hold their variables, and those of their callers: requests and values."""
    gc.collect()
    gc.freeze()  # What earlier tests have left does not count.
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        frames = [each for each in gc.garbage if isinstance(each, FrameType)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    ours = [frame for frame in frames if frame.f_globals["__name__"].startswith("cacheservice.")]
    assert not sorted({frame.f_code.co_qualname for frame in ours})


@pytest.fixture
async def server(stack: AsyncExitStack) -> NodeServer:
    servers = await cluster(stack, 2)
    await settled(*servers)
    return servers[0]


@pytest.fixture
async def cache(stack: AsyncExitStack, server: NodeServer) -> Any:
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(address_of(server)))
    return cache_stub(channel)


@pytest.mark.slow
async def test_operations_that_their_owner_refuses(cache: Any) -> None:
    with no_frames_in_cycles():
        for key in KEYS:
            await cache.Set(driver_pb2.SetRequest(key=key, value=b"no number"))
            with pytest.raises(grpc.aio.AioRpcError, match="FAILED_PRECONDITION"):
                await cache.Increment(pb.IncrementRequest(key=key, delta=1))


@pytest.mark.parametrize("batch", [{"operations": {"operations": [{"set": {}}]}}, {"get": {"keys": [""]}}])
async def test_invalid_rows_of_a_batch(cache: Any, batch: dict[str, Any]) -> None:
    request = driver_pb2.ExchangeRequest(batch_id=1, **batch)
    with no_frames_in_cycles():
        [response] = [each async for each in cache.Exchange([request])]
    assert "key must be" in str(response)


@pytest.mark.slow
@pytest.mark.parametrize(
    "write",
    [
        lambda cache, key: cache.Set(driver_pb2.SetRequest(key=key)),
        lambda cache, key: cache.BatchSet(
            driver_pb2.BatchSetRequest(requests=[driver_pb2.SetRequest(key=key)])
        ),
    ],
    ids=["single", "batch"],
)
async def test_writes_that_a_peer_does_not_answer(
    server: NodeServer, cache: Any, write: Callable[[Any, str], Any]
) -> None:
    responds, send = cycle([False, False, True]), node_of(server).transport.forward

    def forward(node_id: str, *args: Any, **options: Any) -> Any:
        if next(responds):
            return send(node_id, *args, **options)
        sent = asyncio.get_running_loop().create_future()
        sent.get_loop().call_soon(sent.set_exception, PeerUnreachable(node_id, "silent", maybe_executed=True))
        return sent

    with pytest.MonkeyPatch.context() as patch, no_frames_in_cycles():
        patch.setattr(node_of(server).transport, "forward", forward)
        for key in KEYS:
            with suppress(grpc.aio.AioRpcError):
                await write(cache, key)
