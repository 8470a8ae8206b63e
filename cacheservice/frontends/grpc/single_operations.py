"""Executes the calls of CacheService that name one key."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

from cacheservice.errors import CacheServiceError
from cacheservice.node.deferred import Deferred
from cacheservice.node.node import Node
from cacheservice.node.operations import Get, GetResult, Operation, Result
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.rpc.server import Context, PendingResponse, time_left_ms
from cacheservice.server.admission import Admission
from cacheservice.server.auth.access import Access
from cacheservice.server.auth.rights import hide_compressed_sizes

EncodeResult: TypeAlias = Callable[[Any, int], Any]
"""Creates a response from an answer and the epoch of the ring."""


class SingleOperations:
    """Executes operations without a task, unless another node fails to answer."""

    def __init__(self, node: Node, admission: Admission, access: Access, default_timeout_ms: int) -> None:
        """`default_timeout_ms` is for calls without a deadline."""
        self._node = node
        self._ownership: Ownership = node.ownership
        self._shard: Shard = node.shard
        self._admission = admission
        self._access = access
        self._is_limited: bool = access.is_limited
        self._default_timeout_ms = default_timeout_ms
        self._headers: dict[str, str] = {}
        """Those of the last call. Most calls of a connection share theirs."""
        self._caller = ""

    def permit(self, context: Context, count: int = 1) -> Callable[[Operation], Operation]:
        """Same as Access.permit. From here on, operations count as those of the caller."""
        self._name_caller(context)
        return self._access.permit(context, count)

    def _name_caller(self, call: Context) -> None:
        if self._is_limited or call.headers is not self._headers:
            self._caller, self._headers = self._access.name_of(call), call.headers
        if CALLER.get() != self._caller:
            CALLER.set(self._caller)

    def execute(self, operation: Operation, encode: EncodeResult, context: Context) -> Any:
        """Executes the operation if the caller may. The results are those of Method.work."""
        if self._is_limited:
            self.permit(context)(operation)
            if isinstance(operation, Get) and not self._access.may_read(context, ""):
                encode = partial(_without_compressed_size, encode)
        else:
            self._name_caller(context)
        self._admission.check()
        timeout_ms = time_left_ms(context, self._default_timeout_ms)
        done = self._node.coordinator.execute((operation,), timeout_ms)
        if isinstance(done, Deferred):
            self._admission.acquire()
            return PendingResponse(done.future, partial(self._completed, done, encode))
        return self.answer(done, encode)

    def answer(self, answers: Sequence[Result], encode: EncodeResult) -> Any:
        """Creates the response from the only answer. Raises that if it is an error."""
        [answer] = answers
        if isinstance(answer, CacheServiceError):
            raise answer
        return encode(answer, self._ownership.ring_epoch())

    def _completed(self, done: Deferred[list[Result]], encode: EncodeResult) -> Any:
        self._admission.release()
        return self.answer(done.result(), encode)


def _without_compressed_size(encode: EncodeResult, answer: GetResult, ring_epoch: int) -> Any:
    hide_compressed_sizes((answer,))
    return encode(answer, ring_epoch)
