"""Processes the batches of Exchange streams."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from itertools import chain
from typing import Any, Final, TypeAlias, TypeVar

from google.rpc.status_pb2 import Status

from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.frontends.grpc.exchange_caller import Denied, ExchangeCaller, Rights, SentDictionaries
from cacheservice.limits import MAX_COMBINED
from cacheservice.node.coordinator import Coordinator
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.operations import Delete, GetResult, ReleaseResult, Result
from cacheservice.node.shard.columns import Errors, Reads, Writes, rows_of
from cacheservice.node.shard.response_size import pop_limit, without_reads
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.rpc.server import (
    OVERLOAD_RETRY_MS,
    SMALL_BYTES,
    MaybePending,
    MemoryBudget,
    PendingResponse,
    internal_error,
    no_room,
    too_late,
)
from cacheservice.server.admission import Admission
from cacheservice.server.auth.rights import hide_compressed_sizes
from cacheservice.server.codecs import columns as codec
from cacheservice.server.codecs import decode
from cacheservice.server.codecs.columns import with_reads
from cacheservice.server.codecs.decode import Bounds, batch_size, is_nearest, lease_wait_ms
from cacheservice.server.codecs.peer import operation_from_proto
from cacheservice.server.config import Settings
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import to_status


def requests(message: pb.ExchangeRequest) -> Iterable[pb.ExchangeRequest]:
    """Returns the requests in a message, in order. A message may contain further ones in `more`."""
    more = message.more
    return chain((message,), chain.from_iterable(map(requests, more))) if more else (message,)


class Encoded:
    """A response, with the outcomes and values of reads that are appended after it is serialised."""

    def __init__(self, response: pb.ExchangeResponse, reads: Reads | None = None) -> None:
        self.response = response
        self.reads = reads


Encode: TypeAlias = Callable[[Any], Encoded]


_Caller = TypeVar("_Caller")

_ANYBODY: Final = ExchangeCaller()


def of_caller(
    begin: Callable[[Any, _Caller], MaybePending], caller: _Caller
) -> Callable[[Any], MaybePending]:
    """Binds the last argument of a `begin`. A `partial` would copy its keywords for each batch."""
    return lambda request: begin(request, caller)


def completed(
    later: Deferred[Any], answer: Callable[[Any], bytes], refused: Callable[[CacheServiceError], bytes]
) -> bytes:
    """Creates the answer to a finished request, from its result or its error."""
    try:
        return answer(later.result())
    except CacheServiceError as error:
        return refused(error)
    except Exception:
        return refused(internal_error())


class Exchange:
    """Answers batches. Streams call `begin` for each one."""

    def __init__(
        self,
        batches: Coordinator,
        admission: Admission,
        settings: Settings,
        bounds: Bounds,
        ring_epoch: Callable[[], int],
        buffers: MemoryBudget,
    ) -> None:
        self._buffers = buffers
        self._batches = batches
        self._admission = admission
        self._ring_epoch = ring_epoch
        self._bounds = bounds
        self._default_timeout_ms = round(settings.default_timeout_seconds * 1_000)

    def begin(self, request: pb.ExchangeRequest, caller: ExchangeCaller = _ANYBODY) -> MaybePending:
        """Executes the batch. If it involves other nodes, starts that part and returns a pending answer."""
        batch_id = request.batch_id
        CALLER.set(caller.name)
        try:
            self._admission.check()
            result, refused, encode = self._execute(request, caller)
            if isinstance(result, Deferred):
                self._admission.acquire()
                return PendingResponse(
                    result.future, partial(self._completed, batch_id, result, refused, encode)
                )
            return self._answer(batch_id, refused, encode, result)
        except CacheServiceError as error:
            return self._refused(batch_id, error)
        except Exception:
            return self._refused(batch_id, internal_error())

    def refusal(self, request: pb.ExchangeRequest, waited: float, expected: float) -> bytes | None:
        """Refuses a batch whose caller would get no answer in time, and tells all others what time is left.

        `waited` and `expected` are the results of QueueDelayEstimator.wait.
        """
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        if expected * 1_000 >= timeout_ms:
            self._admission.refused += 1
            response = pb.ExchangeResponse(refused=_too_late())
            return self._addressed(request.batch_id, response)
        if waited_ms := int(waited * 1_000):
            request.timeout_ms = timeout_ms - waited_ms
        return None

    def _execute(
        self, request: pb.ExchangeRequest, caller: ExchangeCaller
    ) -> tuple[MaybeDeferred[Any], Errors, Encode]:
        """Returns the result, the errors of invalid rows, and the function that encodes the result."""
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        kind: str = request.WhichOneof("batch") or ""
        rights = caller.rights
        if kind == "operations":
            batch = self._decoded(request.operations.operations, rights)
            answers = self._batches.execute(batch.operations, timeout_ms)
            return answers, {}, partial(_encode_answers, batch, rights)
        if kind == "set" and not (request.set.keys or request.set.values):
            return Writes([], []), {}, _encode_writes
        if kind == "delete" and not request.delete.keys:
            return [], {}, partial(_encode_removals, {})
        denied = None if rights is None else _denied(request, rights.denied)
        match kind:
            case "get":
                columns = request.get
                keys = codec.keys(columns.keys, denied)
                is_leased = columns.HasField("lease")
                sent = caller.dictionaries
                reads = self._batches.get_many(
                    keys.keys,
                    timeout_ms,
                    values_only=columns.values_only,
                    nearest=bool(columns.read_preference) and is_nearest(columns.read_preference),
                    lease=is_leased,
                    wait_ms=lease_wait_ms(columns) if is_leased else 0,
                    keep_compressed=sent is not None,
                )
                return reads, keys.refused, _encode_reads if sent is None else partial(_encode_held, sent)
            case "set":
                entries = codec.entries(request.set, self._bounds, denied)
                writes = self._batches.set_many(
                    rows_of(entries.keys, entries.values, entries.ttl_ms, entries.stale_ms), timeout_ms
                )
                return writes, entries.refused, _encode_writes
            case "delete":
                keys = codec.keys(request.delete.keys, denied)
                return (
                    self._batches.execute([Delete(key) for key in keys.keys], timeout_ms),
                    {},
                    partial(_encode_removals, keys.refused),
                )
            case _:
                raise InvalidArgument.of("batch", "present", "none")

    def _decoded(self, operations: Sequence[pb.KeyOperation], rights: Rights | None) -> decode.Decoded:
        """Checks the operations. There are fewer than in other batches, since each takes longer."""
        batch_size("operations", operations, MAX_COMBINED)
        if rights is None:
            return decode.Decoded(operations, lambda item: operation_from_proto(item, self._bounds))
        permit = rights.permit(len(operations))
        return decode.Decoded(operations, lambda item: permit(operation_from_proto(item, self._bounds)))

    def _completed(self, batch_id: int, later: Deferred[Any], refused: Errors, encode: Encode) -> bytes:
        self._admission.release()
        answer = partial(self._answer, batch_id, refused, encode)
        return completed(later, answer, partial(self._refused, batch_id))

    def _answer(self, batch_id: int, refused: Errors, encode: Encode, result: Any) -> bytes:
        """Encodes the result, with the errors of invalid rows in their places."""
        encoded = encode(result.with_refused(refused) if refused else result)
        answer = self._addressed(batch_id, encoded.response, encoded.reads)
        if len(answer) <= SMALL_BYTES or not self._buffers.is_overdrawn_by(len(answer)):
            return answer
        if isinstance(result, list):
            # Only the reads among these operations can be refused by now.
            return self._addressed(batch_id, encode(_without_values(result)).response)
        return self._refused(batch_id, no_room())

    def _refused(self, batch_id: int, error: CacheServiceError) -> bytes:
        return self._addressed(batch_id, pb.ExchangeResponse(refused=to_status(error)))

    def _addressed(self, batch_id: int, response: pb.ExchangeResponse, reads: Reads | None = None) -> bytes:
        response.batch_id = batch_id
        response.ring_epoch = self._ring_epoch()
        message: bytes = response.SerializeToString()
        return message if reads is None else with_reads(message, reads.outcomes, reads.values)


def _denied(request: pb.ExchangeRequest, denied: Denied) -> Errors:
    """Raises InvalidArgument for batches that are too large: an error for each key would take seconds."""
    kind = request.WhichOneof("batch")
    keys = [] if kind is None else getattr(request, kind).keys
    batch_size("keys", keys)
    is_leased = kind == "get" and request.get.HasField("lease")
    return denied(keys, reads=kind == "get", writes=kind != "get" or is_leased)


@cache
def _too_late() -> Status:
    return to_status(too_late(OVERLOAD_RETRY_MS))


def _encode_reads(reads: Reads) -> Encoded:
    return Encoded(codec.reads(reads, is_whole=False), reads)


def _encode_held(sent: SentDictionaries, reads: Reads) -> Encoded:
    compressed = sent.make_readable(reads)
    encoded = _encode_reads(reads)
    if compressed:
        encoded.response.get.compressed.extend(compressed)
    return encoded


def _encode_writes(writes: Writes) -> Encoded:
    return Encoded(codec.writes(writes))


def _encode_removals(refused: Errors, results: list[Result]) -> Encoded:
    for row in sorted(refused):
        results.insert(row, refused[row])
    return Encoded(codec.deletions(results))


def _encode_answers(batch: decode.Decoded, rights: Rights | None, answers: Sequence[Result]) -> Encoded:
    if rights is not None and not rights.may_read(""):
        hide_compressed_sizes(answers)
    response = codec.results(batch.with_refusals(answers))
    limit = pop_limit(batch.operations)
    if limit and response.ByteSize() > limit and _has_popped(response):
        response = codec.results(batch.with_refusals(without_reads(answers)))
    return Encoded(response)


def _has_popped(response: pb.ExchangeResponse) -> bool:
    return any(result.collection.list_pop.elements for result in response.operations.results)


def _without_values(answers: Sequence[Result]) -> list[Result]:
    """Replaces the answers that may have a value by errors."""
    return [no_room() if isinstance(answer, GetResult | ReleaseResult) else answer for answer in answers]
