"""CacheService. Each method decodes a request, lets the node execute it, and encodes the result."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from cacheservice.errors import CacheServiceError
from cacheservice.frontends.grpc.exchange import Exchange, of_caller, requests
from cacheservice.frontends.grpc.exchange_caller import caller_of
from cacheservice.frontends.grpc.single_operations import SingleOperations
from cacheservice.node import operations as ops
from cacheservice.node.node import Node
from cacheservice.node.operations import Operation, Result
from cacheservice.node.replication.invalidations import InvalidationResult
from cacheservice.node.shard.tombstones import FenceKind
from cacheservice.rpc.server import (
    Context,
    MaybePending,
    OnSlow,
    Pipeline,
    PipelineContext,
    time_left_ms,
)
from cacheservice.server.admission import Admission
from cacheservice.server.auth.access import Access
from cacheservice.server.auth.rights import hide_compressed_sizes
from cacheservice.server.codecs import decode, encode
from cacheservice.server.config import Settings
from cacheservice.server.scan import ClusterScan
from cacheservice.server.watch import Watches
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import to_status

BYTES_A_TURN = 1024 * 1024
"""Size of the values in an answer after which other calls get a turn."""
RESULT_BYTES = BYTES_A_TURN // 256
ERROR_BYTES = BYTES_A_TURN // 32
"""What a result and an error count towards that: values of these sizes take as long to encode."""

Results: TypeAlias = pb.BatchGetResponse | pb.BatchSetResponse | pb.BatchDeleteResponse


class CacheServicer:
    def __init__(
        self,
        node: Node,
        settings: Settings,
        bounds: decode.Bounds,
        admission: Admission,
        cluster_scan: ClusterScan,
        watches: Watches,
        access: Access,
        exchange: Exchange,
        observe: Callable[[Any], Callable[[Any, Any], MaybePending]],
        on_slow: Callable[[str], OnSlow],
    ) -> None:
        """`observe` adds telemetry to `exchange.begin`. `on_slow` returns the slow log of a named caller."""
        self._begin_batch = observe(exchange.begin)
        self._shed_batch = exchange.refusal
        self._on_slow = on_slow
        self._access = access
        self._watches = watches
        self._node = node
        self._cluster_scan = cluster_scan
        self._admission = admission
        self._bounds = bounds
        self._max_message_bytes = settings.max_message_bytes
        self._default_timeout_ms = round(settings.default_timeout_seconds * 1_000)
        self._single = SingleOperations(node, admission, access, self._default_timeout_ms)
        self._execute = self._single.execute

    def Get(self, request: pb.GetRequest, context: Context) -> Any:
        read = decode.get(request)
        if read.lease:
            self._single.permit(context)(read)
            return self._get_leased(read, decode.lease_wait_ms(request), context)
        return self._execute(read, encode.get_in_parts, context)

    def Set(self, request: pb.SetRequest, context: Context) -> Any:
        return self._execute(decode.set_(request, self._bounds), encode.set_, context)

    def Delete(self, request: pb.DeleteRequest, context: Context) -> Any:
        return self._execute(decode.delete(request), encode.delete, context)

    def Touch(self, request: pb.TouchRequest, context: Context) -> Any:
        return self._execute(decode.touch(request), encode.touch, context)

    def Increment(self, request: pb.IncrementRequest, context: Context) -> Any:
        return self._execute(decode.increment(request), encode.increment, context)

    async def BatchGet(self, request: pb.BatchGetRequest, context: Context) -> Any:
        nearest = decode.is_nearest(request.read_preference)
        lease, wait_ms = decode.wanted_lease(request), decode.lease_wait_ms(request)
        decode.batch_size("keys", request.keys)
        permit = self._single.permit(context, len(request.keys))
        batch = decode.Decoded(
            request.keys, lambda key: permit(ops.Get(decode.key_(key), nearest=nearest, lease=lease)), "keys"
        )
        reads = [operation for operation in batch.operations if isinstance(operation, ops.Get)]
        answers = batch.with_refusals(await self._read(reads, wait_ms, context))
        return await self._results(pb.BatchGetResponse(), answers, encode.fill_get)

    async def BatchSet(self, request: pb.BatchSetRequest, context: Context) -> Any:
        if not request.requests:
            return pb.BatchSetResponse(ring_epoch=self._node.ring_epoch())
        decode.message_size(request, self._max_message_bytes)
        answers = await self._execute_batch(
            "requests", request.requests, lambda item: decode.set_(item, self._bounds), context
        )
        return await self._results(pb.BatchSetResponse(), answers, encode.fill_set)

    async def BatchDelete(self, request: pb.BatchDeleteRequest, context: Context) -> Any:
        if not request.keys:
            return pb.BatchDeleteResponse(ring_epoch=self._node.ring_epoch())
        answers = await self._execute_batch(
            "keys", request.keys, lambda key: ops.Delete(decode.key_(key)), context
        )
        return await self._results(pb.BatchDeleteResponse(), answers, encode.fill_delete)

    def Exchange(self, context: PipelineContext) -> Pipeline:
        caller = caller_of(context, self._access, self._node.shard.compression)
        begin = of_caller(self._begin_batch, caller)
        return Pipeline(begin, split=requests, shed=self._shed_batch, on_slow=self._on_slow(caller.name))

    def ReleaseLease(self, request: pb.ReleaseLeaseRequest, context: Context) -> Any:
        return self._execute(decode.release(request), encode.release, context)

    async def RenewLeases(self, request: pb.RenewLeasesRequest, context: Context) -> pb.RenewLeasesResponse:
        answers = await self._execute_batch("leases", request.leases, decode.renew, context)
        return pb.RenewLeasesResponse(
            renewed=[isinstance(answer, ops.RenewResult) and answer.renewed for answer in answers],
            ring_epoch=self._node.ring_epoch(),
        )

    async def Watch(self, request: pb.WatchRequest, context: Context) -> None:
        self._admission.check_open()
        account = self._access.account(context, request.caller)
        await self._watches.serve(
            self._access.narrowed(request, context), self._access.tell(context), account
        )

    async def InvalidateTag(
        self, request: pb.InvalidateTagRequest, context: Context
    ) -> pb.InvalidateTagResponse:
        done = await self._invalidate(FenceKind.TAG, decode.tag(request.tag), context)
        return pb.InvalidateTagResponse(
            removed=done.removed, unreachable=done.unreachable, ring_epoch=self._node.ring_epoch()
        )

    async def InvalidatePrefix(
        self, request: pb.InvalidatePrefixRequest, context: Context
    ) -> pb.InvalidatePrefixResponse:
        done = await self._invalidate(FenceKind.PREFIX, decode.prefix(request.prefix), context)
        return pb.InvalidatePrefixResponse(
            removed=done.removed, unreachable=done.unreachable, ring_epoch=self._node.ring_epoch()
        )

    async def Scan(self, request: pb.ScanRequest, context: Context) -> pb.ScanResponse:
        prefix, _ = decode.page_of_scan(request)
        self._access.check("read", prefix, context)
        with self._admission:
            page = await self._cluster_scan.page(request, time_left_ms(context, self._default_timeout_ms))
        self._access.has_listed(len(page.entries), context)
        if not self._access.may_read(context, ""):  # See hide_compressed_sizes.
            for entry in page.entries:
                entry.held_bytes = entry.value_bytes
        return page

    async def _invalidate(self, kind: FenceKind, pattern: str, context: Context) -> InvalidationResult:
        self._access.check("invalidate", pattern, context)
        with self._admission:
            return await self._node.invalidations.invalidate(
                kind, pattern, time_left_ms(context, self._default_timeout_ms)
            )

    async def _read(self, reads: Sequence[ops.Get], wait_ms: int, context: Context) -> list[Result]:
        """Executes the reads. Callers that wait for another's load do not count as in progress."""
        timeout_ms = time_left_ms(context, self._default_timeout_ms)
        with self._admission:
            answers = await self._node.forwarder.execute(reads, timeout_ms=timeout_ms)
        answers = await self._node.lease_waits.wait_for_loads(
            reads, answers, wait_ms, time_left_ms(context, self._default_timeout_ms)
        )
        if not self._access.may_read(context, ""):
            hide_compressed_sizes(answers)
        return answers

    async def _results(
        self, response: Results, answers: Sequence[Result], fill: Callable[[Any, Any], None]
    ) -> Any:
        """Adds a result for each answer to the new response, with turns for others in between.

        Passing finished results to the response's constructor would copy each of them twice.
        """
        response.ring_epoch = self._node.ring_epoch()
        parts: encode.SerializedParts = []
        size = 0
        for answer in answers:
            if isinstance(answer, ops.GetResult) and isinstance(answer.value, memoryview):
                # One serialised message after the other means the same as one with all their results.
                parts += [response.SerializeToString(), *encode.get_result_in_parts(answer)]
                response = type(response)()
                continue
            result = response.results.add()
            if isinstance(answer, CacheServiceError):
                result.error.CopyFrom(to_status(answer))
                size += ERROR_BYTES
            else:
                fill(result.response, answer)
                size += RESULT_BYTES + (len(answer.value) if isinstance(answer, ops.GetResult) else 0)
            if size >= BYTES_A_TURN:
                size = 0
                await asyncio.sleep(0)
        return [*parts, response.SerializeToString()] if parts else response

    async def _get_leased(self, read: ops.Get, wait_ms: int, context: Context) -> Any:
        return self._single.answer(await self._read([read], wait_ms, context), encode.get_in_parts)

    async def _execute_batch(
        self, field: str, items: Sequence[Any], to_operation: Callable[[Any], Operation], context: Context
    ) -> list[Result]:
        """Executes a batch. Invalid and forbidden elements get an error without affecting the others."""
        decode.batch_size(field, items)
        permit = self._single.permit(context, len(items))
        batch = decode.Decoded(items, lambda item: permit(to_operation(item)), field)
        with self._admission:
            answers = await self._node.forwarder.execute(
                batch.operations, timeout_ms=time_left_ms(context, self._default_timeout_ms)
            )
        return batch.with_refusals(answers)
