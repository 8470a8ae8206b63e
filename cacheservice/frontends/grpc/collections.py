"""CollectionService: sorted sets, hashes, lists and sets."""

from typing import Any

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.frontends.grpc.blocking import blocking_pop
from cacheservice.frontends.grpc.unary import CollectionCalls
from cacheservice.limits import MAX_POP_BYTES
from cacheservice.rpc.server import Context


class CollectionServicer(CollectionCalls):
    """Serves every collection rpc in the same way: the request's type selects the operation."""

    _execute = CollectionCalls.execute
    SortedSetAdd = SortedSetIncrement = SortedSetRemove = SortedSetScores = SortedSetRange = _execute
    HashSet = HashGet = HashRemove = HashIncrement = _execute
    ListPush = ListRange = _execute
    SetAdd = SetRemove = SetContains = SetMembers = SetCombine = _execute

    def ListPop(self, request: pb.ListPopRequest, context: Context) -> Any:
        if request.wait_seconds:
            return blocking_pop(self._gateway, request, context)
        # The response will be the only copy of the elements. A single larger one may overdraw the budget.
        context.reserve_response(MAX_POP_BYTES)
        return self._execute(request, context)
