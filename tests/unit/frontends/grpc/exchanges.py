"""Sends batches on an Exchange stream, and serves them with delays."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc

from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.node.batches.columns import Reads
from cacheservice.node.operations import GetOutcome
from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.builtin.pipelines import Pipelines
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.timing import QueueDelayEstimator
from cacheservice.server.requests.admission import Admission
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import EXCHANGE
from tests.stubs import cache_stub
from tests.unit.frontends.grpc.scripted import cache_methods
from tests.unit.server.serving import serving as serving_methods

MiB = 1024 * 1024
HIT, MISS, STALE = pb.GET_OUTCOME_HIT, pb.GET_OUTCOME_MISS, pb.GET_OUTCOME_STALE


def reads(number: int, *keys: str, **options: Any) -> driver_pb2.ExchangeRequest:
    return driver_pb2.ExchangeRequest(batch_id=number, get=driver_pb2.GetColumns(keys=keys, **options))


async def exchange(
    channel: grpc.aio.Channel, *requests: driver_pb2.ExchangeRequest
) -> list[driver_pb2.ExchangeResponse]:
    """Sends everything at once; the answers in the order of their batches."""
    call: Any = DriverServiceStub(channel).Exchange()
    for request in requests:
        await call.write(request)
    await call.done_writing()
    answers = [answer async for answer in call]
    assert await call.code() is grpc.StatusCode.OK
    return sorted(answers, key=lambda answer: int(answer.batch_id))


class SlowBatches:
    """Answers reads: of the key "slow" only when let go."""

    def __init__(self) -> None:
        self.begun = 0
        self.let_go = asyncio.Event()
        self._waiting = 0
        self.timeouts_ms: dict[str, int] = {}
        """What each batch was allowed, by its first key."""

    async def get_many(self, keys: list[str], timeout_ms: int, *, values_only: bool) -> Reads:
        self.timeouts_ms[keys[0]] = timeout_ms
        if keys == ["large"]:
            return Reads([HIT], [bytes(2 * MiB)])
        answer = Reads([int(GetOutcome.MISS)] * len(keys), [b""] * len(keys))
        return await self._later(answer) if keys == ["slow"] else answer

    async def waiting(self, count: int) -> None:
        async with asyncio.timeout(10):
            while self._waiting != count:
                await asyncio.sleep(0)

    async def _later(self, answer: Reads) -> Reads:
        self.begun += 1
        self._waiting += 1
        await self.let_go.wait()
        self._waiting -= 1
        return answer


@asynccontextmanager
async def serving(
    batches: SlowBatches,
    admission: Admission | None = None,
    buffers: MemoryBudget | None = None,
    arrivals: QueueDelayEstimator | None = None,
) -> AsyncIterator[Any]:
    if admission is None:
        admission = Admission(1_000)
        admission.is_open = True
    methods = Methods()
    methods.handlers[EXCHANGE] = Pipelines(arrivals).handler(cache_methods(batches, admission)[EXCHANGE])
    async with serving_methods(methods, buffers) as channel:
        yield cache_stub(channel)
