"""CollectionService: sorted sets, hashes, lists and sets."""

from __future__ import annotations

from typing import Any

from cacheservice.frontends.grpc.single_operations import SingleOperations
from cacheservice.node.coordinator import Coordinator
from cacheservice.node.node import Node
from cacheservice.node.tasks import resolve
from cacheservice.rpc.server import Context, time_left_ms
from cacheservice.server.admission import Admission
from cacheservice.server.auth.access import Access
from cacheservice.server.codecs import collections as codec
from cacheservice.server.config import Settings
from cacheservice.v1 import collections_pb2 as pb


class CollectionServicer:
    def __init__(
        self, node: Node, batches: Coordinator, settings: Settings, admission: Admission, access: Access
    ) -> None:
        self._batches = batches
        self._max_collection_bytes = node.shard.max_collection_bytes
        self._admission = admission
        self._default_timeout_ms = round(settings.default_timeout_seconds * 1_000)
        self._single = SingleOperations(node, admission, access, self._default_timeout_ms)

    def _execute(self, request: Any, context: Context) -> Any:
        return self._single.execute(codec.decode(request), codec.response, context)

    SortedSetAdd = SortedSetIncrement = SortedSetRemove = SortedSetScores = _execute
    HashSet = HashGet = HashRemove = HashIncrement = _execute
    ListPush = ListRange = _execute
    SetAdd = SetRemove = SetContains = SetMembers = SetCombine = _execute

    def ListPop(self, request: pb.ListPopRequest, context: Context) -> Any:
        # The response will be the only copy of the elements.
        context.reserve_response(self._max_collection_bytes)
        return self._execute(request, context)

    def SortedSetRange(self, request: pb.SortedSetRangeRequest, context: Context) -> Any:
        if request.HasField("values_under"):
            return self._range_with_values(request, context)
        return self._execute(request, context)

    async def _range_with_values(self, request: pb.SortedSetRangeRequest, context: Context) -> Any:
        operation = self._single.permit(context)(codec.decode(request))
        timeout_ms = time_left_ms(context, self._default_timeout_ms)
        with self._admission:
            answers = await resolve(self._batches.execute((operation,), timeout_ms))
        return self._single.answer(answers, codec.response)
