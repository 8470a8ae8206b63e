"""Reports on an Exchange stream when keys change that its caller has read for a near cache."""

from functools import lru_cache, partial

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.rpc.server import PipelineContext
from cacheservice.server.codecs.watch import prefixes
from cacheservice.server.gateway import Caller, Gateway, Reader

MAX_QUEUED_BYTES = 16 << 10
"""Size of the reports that may queue behind other messages. Further changes wait in the tracker."""


class StreamTracking:
    """The state of a stream from its first TrackRequest on. Raises InvalidArgument and Overloaded."""

    def __init__(
        self, gateway: Gateway, caller: Caller, context: PipelineContext, request: pb.TrackRequest
    ) -> None:
        self.queued_bytes = 0
        """Size of the reports since the caller last kept up. Reset it when one of its requests begins."""
        self._gateway = gateway
        self._tracker = tracker = gateway.tracker
        self._context = context
        self._reader = reader = Reader(
            self._push,
            partial(gateway.readable, caller),
            gateway.account(caller),
            prefixes(request),
        )
        tracker.open(reader)
        self.track = partial(tracker.track, reader)
        self.close = partial(tracker.close, reader)

    def response(self) -> pb.ExchangeResponse:
        """Returns the response to a TrackRequest, and sends the changes that wait ahead of it."""
        self._tracker.report(self._reader, self._send)
        return pb.ExchangeResponse(
            track=pb.TrackResponse(strict_namespaces=self._tracker.strict_namespaces())
        )

    def _push(self, keys: list[str], is_all: bool, complete_ms: int) -> bool:
        if not self._context.is_behind():
            self.queued_bytes = 0
        return self.queued_bytes < MAX_QUEUED_BYTES and self._send(keys, is_all, complete_ms)

    def _send(self, keys: list[str], is_all: bool, complete_ms: int) -> bool:
        now, epoch = self._tracker.now_ms(), self._gateway.ring_epoch()
        message = _message(tuple(keys), is_all, complete_ms, now, epoch)
        self.queued_bytes += len(message)
        self._context.send(message)
        return True


@lru_cache(1)  # Many streams in a row get the same one.
def _message(keys: tuple[str, ...], is_all: bool, complete_ms: int, now_ms: int, ring_epoch: int) -> bytes:
    changes = pb.Changes(keys=keys, all=is_all, complete_ms=complete_ms, moment_ms=now_ms)
    return pb.ExchangeResponse(changes=changes, ring_epoch=ring_epoch).SerializeToString()
