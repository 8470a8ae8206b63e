"""Batches of single operations of any kind, in the order in which they were requested."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar, Final

from google.rpc.status_pb2 import Status

from cacheservice.client.batching.batch import Batch, Times
from cacheservice.client.batching.callers import ResultReceiver
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import NO_ANSWER, outcome_unknown
from cacheservice.errors import CacheServiceError
from cacheservice.v1 import cache_pb2 as pb

_RPCS: Final = {
    "get": "Get",
    "set": "Set",
    "delete": "Delete",
    "touch": "Touch",
    "increment": "Increment",
    "release": "ReleaseLease",
}
"""Unary rpcs by the field of KeyOperation. Those of collections are named like the fields."""


class OperationBatch(Batch):
    """Operations that change entries, and may be repeated. Results: the responses of the unary calls."""

    __slots__ = ("operations",)

    def __init__(
        self, keys: list[str], operations: list[pb.KeyOperation], waiting: ResultReceiver, times: Times
    ) -> None:
        super().__init__(keys, waiting, times)
        self.operations = operations

    def _fill(self, request: pb.ExchangeRequest) -> None:
        request.operations.operations.extend(self.operations)

    @property
    def changed(self) -> Sequence[str]:
        return self.keys

    def results(self, response: pb.ExchangeResponse) -> list[Any]:
        return [_response(result) for result in response.operations.results]

    def _columns(self, rows: Sequence[int], waiting: ResultReceiver) -> Batch:
        keys, operations = [self.keys[row] for row in rows], [self.operations[row] for row in rows]
        return type(self)(keys, operations, waiting, self.times)


class LookupBatch(OperationBatch):
    """Operations that change nothing."""

    __slots__ = ()

    @property
    def changed(self) -> Sequence[str]:
        return ()


class NonIdempotentBatch(OperationBatch):
    """Operations that must not be repeated if a node may have executed them."""

    __slots__ = ()

    may_repeat: ClassVar[bool] = False

    def _error(self, status: Status) -> CacheServiceError:
        error = super()._error(status)
        return outcome_unknown(self.node, error) if type(error) in NO_ANSWER else error


def _response(result: pb.KeyResult) -> Any:
    """Returns the response in the result; None if an error is listed instead."""
    kind = result.WhichOneof("result")
    if kind is None:
        return None
    response: Any = getattr(result, kind)
    return getattr(response, response.WhichOneof("result")) if kind == "collection" else response


def unary(operation: pb.KeyOperation) -> Callable[[NodeStubs, float], Awaitable[Any]]:
    """Returns the unary call that does the same."""
    kind = str(operation.WhichOneof("operation"))
    if kind == "collection":
        kind = str(operation.collection.WhichOneof("operation"))
        request, rpc = getattr(operation.collection, kind), kind.title().replace("_", "")
        return lambda node, timeout: getattr(node.collections, rpc)(request, timeout=timeout)
    request, rpc = getattr(operation, kind), _RPCS[kind]
    return lambda node, timeout: getattr(node.cache, rpc)(request, timeout=timeout)
