"""Answers for scripted nodes: success, an error, or a broken stream."""

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError, Unavailable
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import to_status
from tests.unit.client.scripted import Answer, Script

RESULTS = {
    "get": driver_pb2.KeyResult(get=driver_pb2.GetResponse(outcome=pb.GET_OUTCOME_HIT)),
    "set": driver_pb2.KeyResult(
        set=driver_pb2.SetResponse(outcome=pb.SET_OUTCOME_STORED, version=1, replicas=1)
    ),
    "touch": driver_pb2.KeyResult(touch=pb.TouchResponse(outcome=pb.TOUCH_OUTCOME_TOUCHED)),
    "increment": driver_pb2.KeyResult(increment=pb.IncrementResponse(value=1)),
}


def does(request: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
    """Says that it has done all operations."""
    response = driver_pb2.ExchangeResponse()
    for operation in request.operations.operations:
        response.operations.results.append(RESULTS[str(operation.WhichOneof("operation"))])
    return response


def cut(_: driver_pb2.ExchangeRequest) -> Answer:
    return Unavailable("cut")


def failing(error: CacheServiceError) -> Script:
    """Has this error for each operation."""

    def fail(request: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
        response = driver_pb2.ExchangeResponse()
        for row, _ in enumerate(request.operations.operations):
            response.operations.results.add()
            response.errors.add(index=row, status=to_status(error))
        return response

    return fail
