"""Answers for scripted nodes: success, an error, or a broken stream."""

from __future__ import annotations

from cacheservice.errors import CacheServiceError, Unavailable
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import to_status
from tests.unit.client.scripted import Answer, Script

RESULTS = {
    "get": pb.KeyResult(get=pb.GetResponse(outcome=pb.GET_OUTCOME_HIT)),
    "set": pb.KeyResult(set=pb.SetResponse(outcome=pb.SET_OUTCOME_STORED, version=1, replicas=1)),
    "touch": pb.KeyResult(touch=pb.TouchResponse(outcome=pb.TOUCH_OUTCOME_TOUCHED)),
    "increment": pb.KeyResult(increment=pb.IncrementResponse(value=1)),
}


def does(request: pb.ExchangeRequest) -> pb.ExchangeResponse:
    """Says that it has done all operations."""
    response = pb.ExchangeResponse()
    for operation in request.operations.operations:
        response.operations.results.append(RESULTS[str(operation.WhichOneof("operation"))])
    return response


def cut(_: pb.ExchangeRequest) -> Answer:
    return Unavailable("cut")


def failing(error: CacheServiceError) -> Script:
    """Has this error for each operation."""

    def fail(request: pb.ExchangeRequest) -> pb.ExchangeResponse:
        response = pb.ExchangeResponse()
        for row, _ in enumerate(request.operations.operations):
            response.operations.results.add()
            response.errors.add(index=row, status=to_status(error))
        return response

    return fail
