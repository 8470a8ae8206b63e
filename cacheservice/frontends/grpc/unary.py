"""Connects unary gRPC calls to the gateway: the caller, the deadline, and the response."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from cacheservice.errors import CacheServiceError
from cacheservice.rpc.server import Context, Identity, PendingResponse, time_left_ms
from cacheservice.server.gateway import (
    Caller,
    Deferred,
    Gateway,
    MaybeDeferred,
    Operation,
    Result,
)

Encode: TypeAlias = Callable[[Any, int], Any]
"""Builds a response from an operation's result and the ring epoch."""


def caller_of(gateway: Gateway, call: Identity) -> Caller:
    """Authenticates the sender of a call by its certificate and metadata. Raises Unauthenticated."""
    headers = call.headers
    return gateway.authenticate(
        call.peer_names, headers.get("authorization", ""), headers.get("user-agent", "")
    )


def execute_one(
    gateway: Gateway, context: Context, operation: Operation, encode: Encode, wait_ms: int = 0
) -> Any:
    """Executes one operation; returns its response or a `PendingResponse`, or raises its error."""
    results = gateway.execute(caller_of(gateway, context), (operation,), time_left_ms(context), wait_ms)
    if isinstance(results, Deferred):
        return PendingResponse(results.future, partial(_response, gateway, results, encode))
    return _response(gateway, results, encode)


def _response(gateway: Gateway, results: MaybeDeferred[list[Result]], encode: Encode) -> Any:
    [result] = results.result() if isinstance(results, Deferred) else results
    if isinstance(result, CacheServiceError):
        raise result
    return encode(result, gateway.ring_epoch())
