"""A node that others refuse does not serve beside them; one that nobody answers does."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse

from cacheservice.clock import ManualClock
from cacheservice.errors import ClusterIdMismatch, NotReady, Unavailable
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.server.peers import gossip as refusals
from cacheservice.server.peers.gossip import Refusals
from cacheservice.v1.cache_pb2 import GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.certificates import Authority, settings_of
from tests.grpcio import from_rpc_error
from tests.unit.server.joins import NOBODY, joining, readiness, refused
from tests.unit.server.serving import address_of, started


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


@pytest.mark.slow
async def test_a_node_with_another_cluster_id_waits_and_says_what_to_do(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    one = await started(stack, node_id="n1", cluster_id="one")
    other, joins = await joining(stack, node_id="n2", cluster_id="other", seeds=(address_of(one),))
    reason = await refused(other)
    assert reason.startswith(
        f"{address_of(one)} refuses this node: this is a node of cluster 'one', not of 'other'"
    )
    assert "start this node with their cluster_id" in reason
    assert f"not ready: {reason}" in caplog.text
    async with grpc.aio.insecure_channel(address_of(other)) as channel:
        stub: Any = CacheServiceStub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.Get(GetRequest(key="k"))
        error = from_rpc_error(caught.value)
        assert isinstance(error, NotReady)
        assert reason in error.message
    assert not joins.done()
    # All nodes are stopped, as the advice says: nobody refuses it any longer, and it serves.
    await one.stop()
    monkeypatch.setattr(refusals, "REMEMBERED_MS", 0)
    async with asyncio.timeout(20):
        await joins
    assert await readiness(other) == (HealthCheckResponse.SERVING, "")


async def test_a_node_that_gets_no_answer_serves_alone(stack: AsyncExitStack) -> None:
    server, joins = await joining(stack, seeds=(NOBODY,))
    async with asyncio.timeout(20):
        await joins
    assert await readiness(server) == (HealthCheckResponse.SERVING, "")


@pytest.mark.parametrize("service", ["cacheservice.v1.ClusterService", "shop.Orders"])
async def test_of_seeds_without_the_peer_service_only_a_node_refuses(
    stack: AsyncExitStack, service: str
) -> None:
    async def describe(_request: bytes, _context: object) -> bytes:
        return b""

    methods: Any = {"Describe": grpc.unary_unary_rpc_method_handler(describe)}
    seed = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(service, methods)])
    port = seed.add_insecure_port("127.0.0.1:0")
    await seed.start()
    stack.push_async_callback(seed.stop, None)
    server, joins = await joining(stack, seeds=(f"127.0.0.1:{port}",))
    is_stranger = service == "shop.Orders"
    if is_stranger:
        await asyncio.wait_for(joins, 20)
        assert await readiness(server) == (HealthCheckResponse.SERVING, "")
    else:
        assert "another version" in await refused(server)
    assert bool(await server._gossip.silent_seeds([], or_closed=False)) != is_stranger


async def test_two_nodes_that_start_together_do_not_block_each_other(stack: AsyncExitStack) -> None:
    first = NodeServer(Settings(listen="127.0.0.1:0", drain_seconds=0, cluster_id="one"))
    await first.start()
    stack.push_async_callback(first.stop)
    _, joins = await joining(stack, node_id="n2", cluster_id="other", seeds=(address_of(first),))
    async with asyncio.timeout(20):
        await joins


async def test_once_taken_in_another_clusters_node_among_the_seeds_does_not_matter(
    stack: AsyncExitStack,
) -> None:
    ours = await started(stack, node_id="n1", cluster_id="one")
    theirs = await started(stack, node_id="n1", cluster_id="other")
    seeds = (address_of(theirs), address_of(ours))
    _, joins = await joining(stack, node_id="n2", cluster_id="one", seeds=seeds)
    async with asyncio.timeout(20):
        await joins


async def test_a_node_with_tls_waits_if_the_others_have_none(stack: AsyncExitStack, tmp_path: Path) -> None:
    one = await started(stack, node_id="n1")
    tls = Authority().issue(tmp_path)
    server, joins = await joining(stack, node_id="n2", seeds=(address_of(one),), **settings_of(tls))
    async with asyncio.timeout(20):
        while "the node does not use TLS" not in server._health.reason:
            await asyncio.sleep(0.01)
    assert not joins.done()


def test_a_refusal_counts_until_it_is_withdrawn_or_expires() -> None:
    clock = ManualClock()
    heard = Refusals(clock)
    serves, starts = (ClusterIdMismatch.of("a", "b", is_serving=serving) for serving in (True, False))
    heard.failed("n1", serves)
    assert heard.by(["n1", "n2"])
    assert not heard.by(["n2"])
    heard.failed("n1", Unavailable("it restarts"))
    assert heard.by(["n1"])
    heard.failed("n1", starts)
    assert not heard.by(["n1"])
    heard.failed("n1", serves)
    heard.accepted("n1")
    assert not heard.by(["n1"])
    heard.failed("n1", serves)
    clock.advance(refusals.REMEMBERED_MS)
    assert not heard.by(["n1"])


def test_refusals_have_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusals, "MAX_REFUSALS", 2)
    heard = Refusals(ManualClock())
    for address in ("n1", "n2", "n1", "n3"):
        heard.failed(address, ClusterIdMismatch.of("a", "b"))
    assert [bool(heard.by([address])) for address in ("n1", "n2", "n3")] == [True, False, True]


@pytest.mark.parametrize("ordinal", [0, 1])
async def test_a_pod_serves_alone_if_it_is_the_first_one_or_has_waited_in_vain(
    stack: AsyncExitStack, ordinal: int
) -> None:
    server, ready = await joining(stack, node_id=f"pod-{ordinal}", ordinal=ordinal)
    await ready
    assert await readiness(server) == (HealthCheckResponse.SERVING, "")
