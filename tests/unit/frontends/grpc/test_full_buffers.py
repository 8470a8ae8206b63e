"""A node whose buffers are exhausted refuses large responses, but never those to writes that it has made."""

from contextlib import AsyncExitStack

import grpc
import pytest

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.rpc.http2.memory_budget import MAX_OVERDRAFT, MIN_ALLOWANCE_BYTES
from cacheservice.v1.cache_pb2 import BatchDeleteRequest
from tests.stubs import cache_stub
from tests.unit.server.internals import buffers_of
from tests.unit.server.serving import channel_to, started

KEYS = ["valid"] + [""] * 999
"""Each empty one gets an error, so that a small request has a large response."""


async def test_a_large_response_is_refused_only_if_nothing_was_written() -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack)
        stub, budget = cache_stub(await channel_to(stack, server)), buffers_of(server).of_clients
        budget.used += MAX_OVERDRAFT * budget.limit
        batches = [
            pb.ExchangeRequest(batch_id=1, set=pb.SetColumns(keys=KEYS, values=[b"v"] * len(KEYS))),
            pb.ExchangeRequest(batch_id=2, delete=pb.DeleteColumns(keys=KEYS)),
        ]
        responses = [each async for each in stub.Exchange(iter(batches))]
        responses += [
            await stub.BatchSet(pb.BatchSetRequest(requests=[pb.SetRequest(key=key) for key in KEYS])),
            await stub.BatchDelete(BatchDeleteRequest(keys=KEYS)),
        ]
        assert [each.ByteSize() > MIN_ALLOWANCE_BYTES for each in responses] == [True] * 4
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await stub.BatchGet(pb.BatchGetRequest(keys=KEYS))
        assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
