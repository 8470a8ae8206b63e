"""Holds later writes back while an attempt that was given up may still be executed.

A revocation is a retry with the write's request id that changes nothing. Its completion record keeps the
write from being executed afterwards. It is sent only if the key is written again before the attempt expires.
Invalidations and messages have no request ids, so their attempts must get a response, or expire.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from cacheservice.client.batching.batch import Batch
from cacheservice.client.batching.callers import Future
from cacheservice.client.cluster.nodes import NO_RESPONSE, error_of
from cacheservice.errors import InvalidArgument, OutcomeUnknown, Unavailable
from cacheservice.rpc.channel import CallFailed
from cacheservice.v1 import cache_pb2 as pb

_NO_SUCH_VERSION = 1

Send = Callable[[str, pb.KeyOperation], Future[Any]]
"""Executes a key's revocation, ahead of the writes that wait for it."""


@dataclass(slots=True)
class _Write:
    expires_at: float
    caller: Future[Any] | None
    """The caller's result; None once it has given up."""
    is_being_revoked: bool = False
    error: BaseException | None = None
    """Why the last revocation failed."""


@dataclass(frozen=True, slots=True)
class AbandonedCall:
    """An attempt to invalidate keys with the prefix `name`, or to publish to the topic `name`."""

    name: str
    is_topic: bool
    expires_at: float
    response: Future[Any]

    def blocks(self, name: str, *, is_topic: bool) -> bool:
        matches = name == self.name if is_topic else name.startswith(self.name)
        return matches and is_topic == self.is_topic and self.is_in_flight

    @property
    def is_in_flight(self) -> bool:
        """Whether the attempt may still be on its way to a node, or from there to another one."""
        if not self.response.done() or self.response.cancelled():
            return True
        if not isinstance(failure := self.response.exception(), CallFailed):
            return False
        error, maybe_executed = error_of(failure)
        return maybe_executed and type(error) in (*NO_RESPONSE, OutcomeUnknown)


class AbandonedWrites:
    """The writes with an attempt that got no response, and has not expired. Times are the driver's."""

    def __init__(self) -> None:
        self.by_key: dict[str, dict[int, _Write]] = {}
        """The writes by key and request id."""
        self.calls: list[AbandonedCall] = []

    def __bool__(self) -> bool:
        return bool(self.by_key or self.calls)

    def update(self, other: AbandonedWrites) -> None:
        """Adds the writes and calls of `other`, which another thread may be changing."""
        for key, writes in other.by_key.copy().items():
            for request_id, write in writes.copy().items():
                self.add(key, request_id, write.expires_at, write.caller)
        self.calls += [call for call in other.calls if call not in self.calls]

    def add(self, key: str, request_id: int, expires_at: float, caller: Future[Any] | None = None) -> None:
        write = self.by_key.setdefault(key, {}).setdefault(request_id, _Write(expires_at, caller))
        write.expires_at = max(write.expires_at, expires_at)

    def add_batch(self, batch: Batch, expires_at: float) -> None:
        """Records a batch whose connection broke. Its rows count as abandoned unless a retry succeeds."""
        callers = list(batch.receiver.awaited())
        for key, offset, caller in zip(
            batch.keys,
            batch.offsets or range(len(batch.keys)),
            callers * len(batch.keys) if batch.is_multi_key else callers,
            strict=True,
        ):
            self.add(key, batch.request_id + offset, expires_at, caller)

    def expire(self, now: float) -> None:
        self.calls = [call for call in self.calls if call.expires_at > now and call.is_in_flight]
        for key, writes in list(self.by_key.items()):
            for request_id in [each for each, write in writes.items() if write.expires_at <= now]:
                self._remove(key, request_id)

    def has_call_for(self, name: str, *, is_topic: bool = False) -> bool:
        """Whether a write of this key, or a message to this topic, must wait for one of `calls`."""
        return any(call.blocks(name, is_topic=is_topic) for call in self.calls)

    def blocks(self, key: str, send: Send) -> bool:
        """Whether a new write of the key must wait. Starts the revocations that it waits for.

        Raises Unavailable if one has failed; the next call tries again.
        """
        is_blocked = self.has_call_for(key)
        for request_id, write in list(self.by_key.get(key, {}).items()):
            if write.caller is not None and not write.caller.done():
                continue
            if write.caller is not None and not write.caller.cancelled() and write.caller.exception() is None:
                self._remove(key, request_id)
                continue
            if write.error is not None:
                error, write.error = write.error, None
                raise Unavailable(f"an abandoned write of the key could not be revoked: {error}")
            is_blocked = True
            if not write.is_being_revoked:
                self._revoke(key, request_id, write, send)
        return is_blocked

    def _revoke(self, key: str, request_id: int, write: _Write, send: Send) -> None:
        request = pb.DeleteRequest(key=key, if_version=_NO_SUCH_VERSION)
        request.attempt.request_id, request.attempt.retry_window_ms = request_id, 1
        write.is_being_revoked = True
        sent = send(key, pb.KeyOperation(delete=request))
        sent.add_done_callback(partial(self._on_response, key, request_id, write))

    def _on_response(self, key: str, request_id: int, write: _Write, sent: Future[Any]) -> None:
        write.is_being_revoked, write.error = False, sent.exception()
        # InvalidArgument means that the id has a record already: the write itself came first.
        if write.error is None or isinstance(write.error, InvalidArgument):
            self._remove(key, request_id)

    def _remove(self, key: str, request_id: int) -> None:
        writes = self.by_key.get(key, {})
        if writes.pop(request_id, None) and not writes:
            del self.by_key[key]
