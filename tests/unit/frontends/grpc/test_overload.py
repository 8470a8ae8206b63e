"""What happens beyond the limit of requests in flight."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from cacheservice.errors import NotReady, Overloaded
from cacheservice.node.operations import GetOutcome, GetResult, Operation, Result
from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.server import OVERLOAD_RETRY_MS
from cacheservice.server.requests.admission import Admission
from cacheservice.server.telemetry.tracing import Tracing
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.grpcio import from_rpc_error
from tests.unit.frontends.grpc.scripted import cache_methods
from tests.unit.server.serving import serving as serving_methods


class SlowNode:
    """Plays a remote owner that responds once `let_go` is set."""

    def __init__(self) -> None:
        self.started = asyncio.Semaphore(0)
        self.let_go = asyncio.Event()

    async def execute_within(self, _: object, operations: Sequence[Operation]) -> list[Result]:
        self.started.release()
        await self.let_go.wait()
        return [GetResult(GetOutcome.MISS)] * len(operations)


def admission(limit: int) -> Admission:
    opened = Admission(limit)
    opened.is_open = True
    return opened


@asynccontextmanager
async def serving(node: SlowNode, in_flight: Admission) -> AsyncIterator[Any]:
    tracing = Tracing(InMemorySpanExporter(), Resource({}))
    methods = Methods()
    for path, method in cache_methods(node, in_flight).items():
        methods.add(path, method._replace(handler=tracing.unary(path[1:], method.handler)))
    async with serving_methods(methods) as channel:
        yield CacheServiceStub(channel)
    await tracing.close()


async def test_requests_beyond_the_limit_are_refused_at_once_and_told_when_to_return() -> None:
    node, in_flight = SlowNode(), admission(2)
    async with serving(node, in_flight) as cache:
        taken = [asyncio.ensure_future(cache.Get(pb.GetRequest(key="k"))) for _ in range(2)]
        for _ in taken:
            await node.started.acquire()
        for refused in (cache.Get(pb.GetRequest(key="k")), cache.BatchGet(pb.BatchGetRequest(keys=["k"]))):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await refused
            error = from_rpc_error(caught.value)
            assert isinstance(error, Overloaded)
            assert error.metadata == {"retry_after_ms": str(OVERLOAD_RETRY_MS)}
        node.let_go.set()
        assert [answer.outcome for answer in await asyncio.gather(*taken)] == [pb.GET_OUTCOME_MISS] * 2
        assert (await cache.Get(pb.GetRequest(key="k"))).outcome == pb.GET_OUTCOME_MISS
    assert (in_flight.refused, in_flight.count) == (2, 0)


async def test_before_the_node_has_joined_it_answers_nobody() -> None:
    node, in_flight = SlowNode(), Admission(1)
    node.let_go.set()
    async with serving(node, in_flight) as cache:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await cache.Get(pb.GetRequest(key="k"))
        assert isinstance(from_rpc_error(caught.value), NotReady)
        in_flight.is_open = True
        assert (await cache.Get(pb.GetRequest(key="k"))).outcome == pb.GET_OUTCOME_MISS


@pytest.mark.parametrize("metadata", [(), (("traceparent", f"00-{1:032x}-{1:016x}-01"),)])
async def test_a_client_that_hangs_up_frees_its_place(metadata: Any) -> None:
    node, in_flight = SlowNode(), admission(1)
    async with serving(node, in_flight) as cache:
        call = cache.Get(pb.GetRequest(key="k"), metadata=metadata)
        await node.started.acquire()
        call.cancel()
        async with asyncio.timeout(10):
            while in_flight.count:
                await asyncio.sleep(0.01)
        node.let_go.set()
        assert (await cache.Get(pb.GetRequest(key="k"))).outcome == pb.GET_OUTCOME_MISS


async def test_a_defect_is_told_without_its_traceback(caplog: pytest.LogCaptureFixture) -> None:
    class BrokenNode(SlowNode):
        async def execute_within(self, _: object, operations: Sequence[Operation]) -> list[Result]:
            raise ZeroDivisionError("secret")

    async with serving(BrokenNode(), admission(1)) as cache:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await cache.Get(pb.GetRequest(key="k"))
    assert caught.value.code() is grpc.StatusCode.INTERNAL
    assert "secret" not in str(caught.value.details())
    assert "ZeroDivisionError: secret" in caplog.text
