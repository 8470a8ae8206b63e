"""Encodes what the responses on Exchange streams share: common fields and size limits."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.limits import POP_HEADROOM_BYTES
from cacheservice.node.batches.response_size import ROW_BYTES, pop_limit, without_reads
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import GetResult, Operation, ReleaseResult, Result
from cacheservice.peer.v1.peer_pb2 import PeerServiceExchangeResponse
from cacheservice.rpc.deadlines import clock_ms
from cacheservice.rpc.server import PendingResponse, internal_error, no_room
from cacheservice.server.codecs import columns
from cacheservice.server.codecs.decode import Decoded
from cacheservice.wire.format import varint

_ID_TAG: Final = b"\x08"
"""The tag of field 1 as a varint: `batch_id` for clients, and `request_id` for peers."""


class ResponseHeads:
    """Serialises the fields that every response has: the request's id, the ring epoch and the clock.

    Protobuf merges concatenated messages, so a head and any serialised response form one message.
    """

    def __init__(self, template: pb.ExchangeResponse | PeerServiceExchangeResponse) -> None:
        """The fields of `template` are part of every head."""
        self._template = template
        self._ring_epoch = self._clock_ms = -1
        self._shared = b""
        """The serialised template, which the responses of one millisecond and ring epoch share."""

    def of(self, request_id: int, ring_epoch: int) -> bytes:
        now = clock_ms()
        if now != self._clock_ms or ring_epoch != self._ring_epoch:
            self._template.clock_ms = self._clock_ms = now
            self._template.ring_epoch = self._ring_epoch = ring_epoch
            self._shared = self._template.SerializeToString()
        return _ID_TAG + varint(request_id) + self._shared


def pending_response(
    deferred: Deferred[Any],
    encode: Callable[[Any], bytes],
    encode_error: Callable[[CacheServiceError], bytes],
) -> PendingResponse:
    """Returns the response to a deferred request. A failure becomes a message, and leaves the stream open."""

    def build() -> bytes:
        try:
            return encode(deferred.result())
        except CacheServiceError as error:
            return encode_error(error)
        except Exception:
            return encode_error(internal_error())

    response = PendingResponse(deferred.work, build)
    response.waits_apart = deferred.waits_apart
    return response


class ReceiveLimit:
    """Keeps responses within what the caller can receive, on a stream that carries pops of lists.

    A larger response would end the stream, and lose popped elements in flight. gRPC does not announce a
    receive limit, but the `max_bytes` of a pop implies it. A stream without pops has no limit.
    """

    def __init__(self) -> None:
        self._max_bytes = 0
        """The highest `max_bytes` of the stream's pops; 0 before the first pop."""
        self._largest_sent = 0

    def admit(self, operations: Sequence[Operation]) -> None:
        """Adopts the limit of a batch's pops. Raises InvalidArgument if a response has exceeded it."""
        max_bytes = pop_limit(operations)
        if max_bytes > self._max_bytes:
            needed = self._largest_sent - POP_HEADROOM_BYTES
            if max_bytes < needed:
                bound = f"at least {needed} on a stream that had a response of {self._largest_sent} bytes"
                raise InvalidArgument.of("max_bytes", bound, str(max_bytes))
            self._max_bytes = max_bytes

    def allows(self, size: int) -> bool:
        """Whether a response of `size` bytes may be sent."""
        return not self._max_bytes or size <= self._max_bytes + POP_HEADROOM_BYTES

    def record(self, message: bytes) -> bytes:
        """Notes the size of a response that is about to be sent, and returns the response."""
        self._largest_sent = max(self._largest_sent, len(message))
        return message


def shortened_results(batch: Decoded, results: Sequence[Result], limit: ReceiveLimit) -> pb.ExchangeResponse:
    """Encodes a batch's results without its reads, and if they still exceed `limit`, without error texts."""
    response = columns.results(batch.with_refusals(without_reads(results)))
    if not limit.allows(response.ByteSize() + ROW_BYTES):  # The batch id and ring epoch are added later.
        for error in response.errors:
            error.status.message = "the message was omitted to leave room for popped elements"
    return response


def without_values(results: Sequence[Result]) -> list[Result]:
    """Replaces the results that can carry a value with Overloaded, when there is no memory to send them."""
    return [no_room() if isinstance(result, GetResult | ReleaseResult) else result for result in results]
