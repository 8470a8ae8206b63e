"""The attempts that may still be executed, although their callers have given up. Later writes wait for them.

A revocation is a retry with the write's request id that changes nothing. Its completion record keeps the
write from being executed afterwards. It is sent only if a later write waits.
Invalidations and messages have no request ids, so their attempts must get a response, or expire.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from cacheservice.client.batching.batch import Batch, RevocationBatch
from cacheservice.client.batching.callers import Future
from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.cluster.nodes import NO_RESPONSE, error_of
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.rpc.channel import CallFailed


@dataclass(slots=True)
class UnansweredWrite:
    """A write of one key, with an attempt at the address `node` that got no response."""

    key: str
    request_id: int
    node: str
    expires_at: float
    caller: Future[Any] | None = None
    """The caller's result; None once it has given up."""
    revocation: Future[Any] | None = None
    """The result of the last revocation."""

    @property
    def is_abandoned(self) -> bool:
        return (self.caller is None or self.caller.done()) and not self.is_stopped

    @property
    def is_stopped(self) -> bool:
        """Whether a retry or a revocation has left a completion record."""
        caller, revocation = self.caller, self.revocation
        if caller is not None and caller.done() and not caller.cancelled() and caller.exception() is None:
            return True
        return revocation is not None and revocation.done() and revocation.exception() is None

    def revoke(self, result: Future[Any]) -> RpcOperation:
        """Returns the operation that revokes the write. Its response must go to `result`."""
        self.revocation = result
        result.add_done_callback(lambda done: done.exception())  # Or asyncio would log a failure.
        request = pb.RevokeRequest(key=self.key, request_id=self.request_id)
        return RpcOperation(self.key, request, upkeep=RevocationBatch)


@dataclass(frozen=True, slots=True)
class AbandonedCall:
    """An attempt to invalidate keys, or to publish a message."""

    expires_at: float
    response: Future[Any]

    @property
    def is_in_flight(self) -> bool:
        """Whether the attempt may still be on its way to a node, or from there to another one."""
        if not self.response.done() or self.response.cancelled():
            return True
        if not isinstance(failure := self.response.exception(), CallFailed):
            return False
        error, maybe_executed = error_of(failure)
        return maybe_executed and type(error) in NO_RESPONSE


class AbandonedWrites:
    """The writes with an attempt that got no response, and has not expired. Times are the driver's."""

    def __init__(self) -> None:
        self._writes: dict[int, UnansweredWrite] = {}
        """By request id."""
        self.calls: list[AbandonedCall] = []

    def __bool__(self) -> bool:
        return bool(self._writes or self.calls)

    def update(self, other: AbandonedWrites) -> None:
        """Adds the writes and calls of `other`, which another thread may be changing."""
        for each in other._writes.copy().values():
            if not each.is_stopped:
                self.add(UnansweredWrite(each.key, each.request_id, each.node, each.expires_at, each.caller))
        self.calls += [call for call in other.calls if call not in self.calls]

    def add(self, write: UnansweredWrite) -> None:
        known = self._writes.setdefault(write.request_id, write)
        known.node, known.expires_at = write.node, max(known.expires_at, write.expires_at)

    def add_batch(self, batch: Batch, expires_at: float) -> None:
        """Records a batch without a response. A row is abandoned once its call ends without success."""
        callers = list(batch.receiver.awaited())
        if batch.is_multi_key:
            callers *= len(batch.keys)
        for key, request_id, caller in zip(batch.keys, _request_ids(batch), callers, strict=True):
            self.add(UnansweredWrite(key, request_id, batch.node, expires_at, caller))

    def remove_batch(self, batch: Batch) -> None:
        for request_id in _request_ids(batch):
            self._writes.pop(request_id, None)

    def expire(self, now: float) -> None:
        self.calls = [call for call in self.calls if call.expires_at > now and call.is_in_flight]
        for write in list(self._writes.values()):
            if write.expires_at <= now or write.is_stopped:
                del self._writes[write.request_id]

    def may_execute(self) -> bool:
        """Whether a node may still execute an attempt whose caller has given up."""
        return any(call.is_in_flight for call in self.calls) or any(
            write.is_abandoned for write in self._writes.values()
        )

    def to_revoke(self) -> list[UnansweredWrite]:
        """Returns the abandoned writes that have no revocation in progress."""
        return [
            write
            for write in self._writes.values()
            if write.is_abandoned and (write.revocation is None or write.revocation.done())
        ]


def _request_ids(batch: Batch) -> list[int]:
    offsets: Sequence[int] = batch.offsets or range(len(batch.keys))
    return [batch.request_id + offset for offset in offsets]
