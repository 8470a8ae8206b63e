"""CacheService. Each method decodes a request, calls the gateway, and encodes the result."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from cacheservice.driver.v1 import driver_pb2
from cacheservice.frontends.grpc.exchange import Exchange
from cacheservice.frontends.grpc.hold import HoldStream
from cacheservice.frontends.grpc.unary import KeyServicer, caller_of, client_of
from cacheservice.rpc.server import Context, Pipeline, PipelineContext, time_left_ms
from cacheservice.server.codecs import batch_results, decode, encode
from cacheservice.server.gateway import (
    Gateway,
    InvalidationResult,
    Operation,
    RangeKind,
    RenewResult,
    Result,
    as_one_query,
    resolve,
)
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import explain_pb2

ROWS_PER_STEP = 128
"""Number of rows of a batch that one step decodes."""
MAX_PAUSED = 4
"""Number of batches that may wait for the scheduler at the same time. Further ones run without a pause.

They would otherwise pile up with their results, unseen by the memory budget and by load shedding.
"""


class CacheServicer(KeyServicer):
    """Serves CacheService, DriverService and ExplainService; their proto files document them."""

    def __init__(
        self, gateway: Gateway, exchange: Exchange, bounds: decode.Bounds, max_message_bytes: int
    ) -> None:
        super().__init__(gateway, bounds)
        self._exchange = exchange
        self._max_message_bytes = max_message_bytes
        self._paused = 0

    async def BatchGet(self, request: driver_pb2.BatchGetRequest, context: Context) -> Any:
        nearest = decode.is_nearest(request.read_preference)
        lease, wait_ms = decode.wanted_lease(request), decode.lease_wait_ms(request)
        lease = self._gateway.for_client(lease, client_of(context))
        if lease and not request.lease.query_id:
            lease = as_one_query(lease)
        if lease and wait_ms:
            context.wait_apart()
        results = await self._execute_batch(
            "keys",
            decode.keys_with_tickets(request),
            partial(decode.get_in_batch, nearest, lease, request.in_loader),
            context,
            wait_ms,
            is_one_query=lease > 0,
        )
        return await self._encode_batch(results)

    async def BatchSet(self, request: driver_pb2.BatchSetRequest, context: Context) -> Any:
        if not request.requests:
            return driver_pb2.BatchSetResponse()
        decode.message_size(request, self._max_message_bytes)
        context.reserve_response(0)  # So that the response is not refused once the writes are executed.
        results = await self._execute_batch(
            "requests", request.requests, partial(decode.set_in_batch, self._bounds), context
        )
        self._release_invalid(request.requests, results, context)
        return await self._encode_batch(results)

    async def BatchDelete(self, request: pb.BatchDeleteRequest, context: Context) -> Any:
        if not request.keys:
            return pb.BatchDeleteResponse()
        context.reserve_response(0)
        results = await self._execute_batch("keys", request.keys, decode.delete_in_batch, context)
        return await self._encode_batch(results)

    def Exchange(self, context: PipelineContext) -> Pipeline:
        return self._exchange.open(context)

    def Hold(self, context: PipelineContext) -> Pipeline:
        stream = HoldStream(self._gateway, self._bounds, context)
        return Pipeline(stream.receive, on_end=stream.close)

    async def RenewLeases(
        self, request: driver_pb2.RenewLeasesRequest, context: Context
    ) -> driver_pb2.RenewLeasesResponse:
        results = await self._execute_batch("leases", request.leases, decode.renew, context)
        return driver_pb2.RenewLeasesResponse(
            renewed=[isinstance(result, RenewResult) and result.renewed for result in results],
        )

    async def Watch(self, request: driver_pb2.WatchRequest, context: Context) -> None:
        await self._gateway.watch(caller_of(self._gateway, context), request, context.write)

    async def InvalidateTag(
        self, request: pb.InvalidateTagRequest, context: Context
    ) -> pb.InvalidateTagResponse:
        done = await self._invalidate(
            RangeKind.TAG, decode.invalidated_tags(request), request.over_seconds, context
        )
        return pb.InvalidateTagResponse(removed=done.removed, unreachable=done.unreachable)

    async def InvalidatePrefix(
        self, request: pb.InvalidatePrefixRequest, context: Context
    ) -> pb.InvalidatePrefixResponse:
        done = await self._invalidate(
            RangeKind.PREFIX, [decode.prefix(request.prefix)], request.over_seconds, context
        )
        return pb.InvalidatePrefixResponse(removed=done.removed, unreachable=done.unreachable)

    async def _invalidate(
        self, kind: RangeKind, patterns: list[str], over_seconds: float, context: Context
    ) -> InvalidationResult:
        """Checks the right before the deadline, so that a call with an unknown deadline is a dry run."""
        over_ms, caller = decode.over_ms(over_seconds), caller_of(self._gateway, context)
        self._gateway.check_invalidation(caller, patterns)
        return await resolve(self._gateway.invalidate(caller, kind, patterns, time_left_ms(context), over_ms))

    async def Scan(self, request: pb.ScanRequest, context: Context) -> driver_pb2.ScanResponse:
        caller = caller_of(self._gateway, context)
        return await resolve(self._gateway.scan(caller, request, time_left_ms(context)))

    async def Export(self, request: driver_pb2.ExportRequest, context: Context) -> list[bytes]:
        caller = caller_of(self._gateway, context)
        return (await resolve(self._gateway.export(caller, request, time_left_ms(context)))).parts()

    async def Explain(
        self, request: explain_pb2.ExplainRequest, context: Context
    ) -> explain_pb2.ExplainResponse:
        caller = caller_of(self._gateway, context)
        return await resolve(self._gateway.explain(caller, request, time_left_ms(context)))

    async def _encode_batch(self, results: list[Result]) -> Any:
        parts: encode.SerializedParts = []
        row = batch_results.add_results(parts, results, 0)
        while row < len(results):
            await self._pause()
            row = batch_results.add_results(parts, results, row)
        return parts[0] if len(parts) == 1 else parts

    async def _execute_batch(
        self,
        field: str,
        items: Sequence[Any],
        to_operation: Callable[[Any], Operation],
        context: Context,
        wait_ms: int = 0,
        is_one_query: bool = False,
    ) -> list[Result]:
        """Executes a batch. Invalid and forbidden elements get an error without affecting the others."""
        decode.batch_size(field, items)
        batch = decode.Decoded(items[:ROWS_PER_STEP], to_operation, field)
        for start in range(ROWS_PER_STEP, len(items), ROWS_PER_STEP):
            await self._pause()
            batch.extend(items[start : start + ROWS_PER_STEP], to_operation)
        caller = caller_of(self._gateway, context)
        results = await resolve(
            self._gateway.execute(caller, batch.operations, time_left_ms(context), wait_ms, is_one_query)
        )
        return batch.with_refusals(results)

    async def _pause(self) -> None:
        if self._paused < MAX_PAUSED:
            self._paused += 1
            try:
                await self._gateway.scheduler.pause("batch")
            finally:
                self._paused -= 1
