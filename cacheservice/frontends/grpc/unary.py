"""Connects unary gRPC calls to the gateway: the caller, the deadline, and the response.

The servicers inherit their methods on one key from here, because a module with coroutines is not compiled.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, TypeAlias

from mypy_extensions import mypyc_attr

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.rpc.server import Context, Identity, PendingResponse, time_left_ms
from cacheservice.server.codecs import collections, decode, encode
from cacheservice.server.gateway import (
    TO_LOAD,
    Caller,
    Deferred,
    Gateway,
    Get,
    GetResult,
    MaybeDeferred,
    Operation,
    Result,
    Set,
    SetResult,
)
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.flat import read_only_key
from cacheservice.wire.status import CLIENT_HEADER

Encode: TypeAlias = Callable[[Any], Any]
"""Builds a response from an operation's result."""
_ENCODE_GET: Final[Encode] = encode.get_in_parts
_ENCODE_GET_OR_LEASE: Final[Encode] = encode.get_or_lease
_ENCODE_SET: Final[Encode] = encode.set_


def caller_of(gateway: Gateway, call: Identity) -> Caller:
    """Authenticates the sender of a call by its certificate and metadata. Raises Unauthenticated."""
    headers = call.headers
    return gateway.authenticate(
        call.peer_names, headers.get("authorization", ""), headers.get("user-agent", "")
    )


def client_of(call: Identity) -> str:
    """Returns the name under which the sender of a call shares permits with others."""
    return call.headers.get(CLIENT_HEADER) or call.peer_address


def execute_one(
    gateway: Gateway, context: Context, operation: Operation, to_response: Encode, wait_ms: int = 0
) -> Any:
    """Executes one operation; returns its response or a `PendingResponse`, or raises its error."""
    results = gateway.execute(caller_of(gateway, context), [operation], time_left_ms(context), wait_ms)
    return _now_or_later(results, to_response)


def _now_or_later(results: MaybeDeferred[list[Result]], to_response: Encode) -> Any:
    if isinstance(results, Deferred):
        return PendingResponse(results.work, _Later(results, to_response).response)
    return _response(results, to_response)


class _Later:
    """The arguments of `_response`. In compiled code, this costs less than a `partial`."""

    def __init__(self, results: Deferred[list[Result]], to_response: Encode) -> None:
        self._results = results
        self._to_response = to_response

    def response(self) -> Any:
        return _response(self._results.result(), self._to_response)


def _response(results: list[Result], to_response: Encode) -> Any:
    [result] = results
    # Compiled code tests for a compiled class many times faster.
    if not isinstance(result, GetResult) and isinstance(result, CacheServiceError):
        raise result
    return to_response(result)


def _plain_get(message: bytes) -> Get | None:
    key = read_only_key(message)
    return Get(key) if key else None


def _plain_get_or_lease(message: bytes) -> Get | None:
    key = read_only_key(message)
    return Get(key, lease=TO_LOAD) if key else None


@mypyc_attr(allow_interpreted_subclasses=True)
class KeyServicer:
    """Serves the rpcs of CacheService and DriverService that have one key."""

    def __init__(self, gateway: Gateway, bounds: decode.Bounds) -> None:
        self._gateway = gateway
        self._bounds = bounds
        self.readers = {"Get": _plain_get, "GetOrLease": _plain_get_or_lease, "Set": decode.usual_set}

    def Get(self, request: Any, context: Context) -> Any:
        if isinstance(request, Get):
            decode.key_(request.key)
            return execute_one(self._gateway, context, request, _ENCODE_GET)
        read = decode.get(request)
        wait_ms = 0
        if read.lease:
            if wait_ms := decode.lease_wait_ms(request):
                context.wait_apart()
            read.lease = self._gateway.for_client(read.lease, client_of(context))
        return execute_one(self._gateway, context, read, _ENCODE_GET, wait_ms)

    def GetOrLease(self, request: Any, context: Context) -> Any:
        gateway = self._gateway
        if isinstance(request, Get):
            decode.key_(request.key)
        else:
            request = decode.get_or_lease(request, gateway.origin_of)
        if gateway.has_permits:
            request.lease = gateway.for_client(request.lease, client_of(context))
        results = gateway.get_or_lease(caller_of(gateway, context), request, time_left_ms(context), context)
        return _now_or_later(results, _ENCODE_GET_OR_LEASE)

    def Set(self, request: Any, context: Context) -> Any:
        try:
            write = request if isinstance(request, Set) else decode.set_(request, self._bounds)
        except InvalidArgument as error:
            self._release_invalid([request], [error], context)
            raise
        return execute_one(self._gateway, context, write, _ENCODE_SET)

    def _release_invalid(
        self, requests: Sequence[driver_pb2.SetRequest], results: Sequence[Result], context: Context
    ) -> None:
        """Tries to release the leases of invalid writes, so that nobody waits for their values."""
        releases: list[Operation] = []
        for row, result in enumerate(results):
            if isinstance(result, SetResult):  # Compiled, this test is much faster than the next.
                continue
            if isinstance(result, InvalidArgument) and requests[row].lease_token:
                with suppress(InvalidArgument):
                    releases.append(decode.release_of_invalid(requests[row], result))
        if releases:
            with suppress(CacheServiceError):
                self._gateway.execute(caller_of(self._gateway, context), releases, None)

    def Delete(self, request: driver_pb2.DeleteRequest, context: Context) -> Any:
        return execute_one(self._gateway, context, decode.delete(request), encode.delete)

    def Touch(self, request: pb.TouchRequest, context: Context) -> Any:
        return execute_one(self._gateway, context, decode.touch(request), encode.touch)

    def Increment(self, request: pb.IncrementRequest, context: Context) -> Any:
        return execute_one(self._gateway, context, decode.increment(request), encode.increment)

    def RateLimit(self, request: pb.RateLimitRequest, context: Context) -> Any:
        return execute_one(self._gateway, context, decode.rate_limit(request), encode.rate_limit)

    def ReleaseLease(self, request: driver_pb2.ReleaseLeaseRequest, context: Context) -> Any:
        return execute_one(self._gateway, context, decode.release(request), encode.release)

    def Revoke(self, request: driver_pb2.RevokeRequest, context: Context) -> Any:
        return execute_one(self._gateway, context, decode.revoke(request), encode.rpc_response)


@mypyc_attr(allow_interpreted_subclasses=True)
class CollectionCalls:
    """Executes a request of CollectionService."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    def execute(self, request: Any, context: Context) -> Any:
        return execute_one(self._gateway, context, collections.decode(request), collections.response)
