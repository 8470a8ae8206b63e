"""A batch that writes nothing succeeds."""

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.v1 import cache_pb2 as pb
from tests.stubs import cache_stub
from tests.unit.server.conftest import StartNode

pytestmark = pytest.mark.usefixtures("transport")


async def test_empty_batches_of_writes_have_empty_results(start_node: StartNode) -> None:
    stub = cache_stub(await start_node())
    assert not (await stub.BatchSet(driver_pb2.BatchSetRequest())).results
    assert not (await stub.BatchDelete(pb.BatchDeleteRequest())).results

    batches = [
        driver_pb2.ExchangeRequest(set=driver_pb2.SetColumns()),
        driver_pb2.ExchangeRequest(delete=driver_pb2.DeleteColumns()),
    ]
    responses = [response async for response in stub.Exchange(iter(batches))]
    assert [(each.HasField("set"), each.HasField("delete")) for each in responses] == [
        (True, False),
        (False, True),
    ]
