"""A batch that writes nothing succeeds."""

from __future__ import annotations

import pytest

from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.unit.server.conftest import StartNode

pytestmark = pytest.mark.usefixtures("transport")


async def test_empty_batches_of_writes_have_empty_results(start_node: StartNode) -> None:
    stub = CacheServiceStub(await start_node())
    assert not (await stub.BatchSet(pb.BatchSetRequest())).results
    assert not (await stub.BatchDelete(pb.BatchDeleteRequest())).results

    batches = [pb.ExchangeRequest(set=pb.SetColumns()), pb.ExchangeRequest(delete=pb.DeleteColumns())]
    responses = [response async for response in stub.Exchange(iter(batches))]
    assert [(each.HasField("set"), each.HasField("delete")) for each in responses] == [
        (True, False),
        (False, True),
    ]
