"""Decides what a call of a method with a policy ends with, for both kinds of server.

Like the client's loading, which has all rules about who loads and who waits, this is written as coroutines.
In a threaded server they block instead of suspending.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, Final

import grpc
from google.rpc import error_details_pb2, status_pb2

from cacheservice import Client
from cacheservice.client.client import ClientHost
from cacheservice.client.keys.tenants import Scope
from cacheservice.client.loading.circuit_breaker import CircuitBreaker
from cacheservice.client.loading.error_kinds import raised_grpc_code
from cacheservice.client.loading.read_through import ReadThrough, load_options
from cacheservice.client.loading.uncached import Reason, bypass
from cacheservice.client.loading.waiting import LoadCall
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.client.tenant_view import stored_load
from cacheservice.client.values.values import Values
from cacheservice.contrib.grpc import metrics
from cacheservice.contrib.grpc.handlers import AsyncContext, BlockingContext, HandlerStatus, Reply, time_left
from cacheservice.contrib.grpc.headers import Metadata
from cacheservice.contrib.grpc.policies import Bypass, CachedMethod, InvalidatingMethod, Invalidation
from cacheservice.contrib.grpc.shapes import ResponseCodec
from cacheservice.contrib.shared.failed_writes import FailedWrites
from cacheservice.contrib.shared.refusals import retry_after
from cacheservice.errors import CacheServiceError, DeadlineExceeded, InvalidArgument, LoadFailed
from cacheservice.keys import namespace_of
from cacheservice.util import exits

HEADER: Final = "cache-status"
STATUSES: Final = {
    "hit": "cacheservice; hit",
    "miss": "cacheservice; fwd=miss",
    "stale": "cacheservice; fwd=stale; detail=fallback",
    "bypass": "cacheservice; fwd=bypass",
    "refused": "cacheservice; detail=refused",
}
"""The value of HEADER for each outcome, in the manner of RFC 9211."""
COLLAPSED: Final = "cacheservice; fwd=miss; collapsed"
"""The value for a hit that has waited for another call's handler."""
REFRESHED: Final = "cacheservice; fwd=stale"
"""The value for a miss whose handler has run to replace an entry."""
MIN_INVALIDATION_SECONDS: Final = 0.1
"""For how long a response waits for its invalidation, however close the call's deadline is."""
LATE_COMMIT_SECONDS: Final = 5.0
"""When an invalidation is repeated if its handler was cut short: the database may have committed since."""

_STRANGERS: Final = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
_ANY_NAMESPACE: Final = "NAMESPACE:"

_log = logging.getLogger(__name__)


ScopeOf = Callable[[Metadata, Any], Scope]
"""Finds the tenant of a call, given its metadata and its context."""


class _CallerLeft(BaseException):
    """Gives a load up without a value or a failure, so that a waiting caller is next."""


class Reads:
    """Answers the calls of one cached method."""

    def __init__(
        self,
        path: str,
        method: CachedMethod,
        values: Values[Any],
        pending: FailedWrites,
        scope_of: ScopeOf | None,
    ) -> None:
        self._method, self._pending, self._scope_of = method, pending, scope_of
        codec = ResponseCodec(method.descriptor.output_type)
        self._response, self._values = codec.type, values.with_codec(codec)
        policy = method.policy
        self._options = load_options(
            policy.ttl_seconds or None,
            policy.stale_seconds,
            policy.stale_if_error_seconds,
            policy.not_found_ttl_seconds,
            (),
        )
        self._counts = metrics.counts_of(metrics.CALLS, path, STATUSES)
        self._warned_at = -inf

    async def answer(
        self, loading: ReadThrough, run: Run, metadata: Metadata, request: Any, context: Any
    ) -> tuple[Reply, tuple[str, str]]:
        """Returns what the call ends with, and the header that says where that is from."""
        key = self._method.key(request, metadata, context)
        found = (
            key
            if isinstance(key, Bypass)
            else await self._through_cache(loading, run, key, metadata, request, context)
        )
        reply, outcome = (await run.execute(), "bypass") if isinstance(found, Bypass) else found
        if isinstance(found, Bypass) and reply.is_ok:
            loading.count_uncached(*found)
        if not reply.has_status and (seconds := retry_after(reply.error)):
            reply, outcome = _refusal(seconds), "refused"
        self._counts[outcome].add(1)
        if run.call is not None and outcome == "hit" and run.call.has_waited:
            return reply, (HEADER, COLLAPSED)
        if run.call is not None and outcome == "miss" and run.call.refreshes:
            return reply, (HEADER, REFRESHED)
        return reply, (HEADER, STATUSES[outcome])

    async def _through_cache(
        self, loading: ReadThrough, run: Run, key: str, metadata: Metadata, request: Any, context: Any
    ) -> tuple[Reply, str] | Bypass:
        options, left = self._options, partial(time_left, context)
        if tags := self._method.tags(request):
            options = replace(options, tags=tags)
        if self._scope_of is not None:
            try:
                if not (scope := self._scope_of(metadata, context)).has(key):
                    return Bypass(key, Reason.NO_TENANT)
                key, options = stored_load(scope, key, options)
            except InvalidArgument as error:
                self._warn(error)
                return Bypass(
                    key, Reason.NO_TENANT if error.metadata.get("field") == "tenant" else Reason.UNSTORABLE
                )
        if self._pending.covers(key, options.tags):
            key, options = bypass(key, options, None)
        try:
            response = await loading.get_one(
                key,
                run.load,
                (self._value_of,),
                self._values,
                options,
                None,
                time_left=left,
                on_call=run.note,
            )
        except _CallerLeft:
            return run.reply or _late("the call has ended"), "miss"
        except Exception as error:
            if run.reply is not None:
                return run.reply, "miss"
            if isinstance(error, LoadFailed):
                return _refusal(error.retry_after), "refused"
            if isinstance(error, DeadlineExceeded):
                return _late("another call was still loading the response"), "refused"
            if not isinstance(error, CacheServiceError):
                raise
            self._warn(error)
            return Bypass(key, Reason.UNSTORABLE, error.message)
        if run.reply is not None and self._is_cacheable(run.reply):
            return run.reply, "miss"
        outcome = "hit" if run.reply is None else "stale"
        if response is None:
            return Reply(code=grpc.StatusCode.NOT_FOUND, details="not found", is_aborted=True), outcome
        return Reply(response), outcome

    def _is_cacheable(self, reply: Reply) -> bool:
        if reply.code is grpc.StatusCode.NOT_FOUND:
            return self._options.absent_ttl_ms > 0
        return reply.is_ok and isinstance(reply.response, self._response)

    def _value_of(self, reply: Reply) -> Any:
        """Returns or raises a handler's reply as a loader would."""
        if self._is_cacheable(reply):
            return reply.response if reply.is_ok else None
        if reply.code is not None and reply.has_status:
            raise HandlerStatus(reply.code, str(reply.details or ""))
        raise reply.error or TypeError(f"the handler has returned no {self._response.__name__}")

    def _warn(self, error: CacheServiceError) -> None:
        if time.monotonic() >= self._warned_at + 60:
            self._warned_at = time.monotonic()
            _log.warning("calls of %s bypass the cache: %s", self._method.descriptor.full_name, error)


class Run:
    """A call's handler, which may or may not be run. This class is for those that block their thread."""

    reply: Reply | None = None
    """What the handler has ended with, once it has."""
    call: LoadCall | None = None
    """The client's record of the call, unless its first read was a hit."""

    def __init__(self, handler: Callable[..., Any], request: Any, context: Any) -> None:
        self._handler, self._request, self._context = handler, request, context

    def note(self, call: LoadCall) -> None:
        self.call = call

    async def execute(self) -> Reply:
        (recorder := BlockingContext(self._context)).run(self._handler, self._request)
        return recorder.reply

    def load(self, value_of: Callable[[Reply], Any]) -> Any:
        """Runs the handler as the loader of its response."""
        self._check_caller()
        (recorder := BlockingContext(self._context)).run(self._handler, self._request)
        return self._loaded(recorder, value_of)

    def _loaded(self, recorder: BlockingContext | AsyncContext, value_of: Callable[[Reply], Any]) -> Any:
        self.reply = recorder.reply
        if recorder.heeds_caller:
            self._check_caller()  # The response may be incomplete, and a failure says nothing of the origin.
        return value_of(self.reply)

    def _check_caller(self) -> None:
        if time_left(self._context) <= 0:
            raise _CallerLeft


class AsyncRun(Run):
    async def execute(self) -> Reply:
        await (recorder := AsyncContext(self._context)).run(self._handler, self._request)
        return recorder.reply

    async def load(self, value_of: Callable[[Reply], Any]) -> Any:
        self._check_caller()
        await (recorder := AsyncContext(self._context)).run(self._handler, self._request)
        return self._loaded(recorder, value_of)


def _refusal(seconds: int) -> Reply:
    """Says nothing of the cause, which may be another caller's error."""
    code, text = grpc.StatusCode.UNAVAILABLE, f"the response cannot be loaded now; retry in {seconds} s"
    status = status_pb2.Status(code=code.value[0], message=text)
    status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay={"seconds": seconds}))
    trailers = (
        ("grpc-status-details-bin", status.SerializeToString()),
        ("grpc-retry-pushback-ms", str(seconds * 1_000)),
    )
    return Reply(code=code, details=text, trailers=trailers, is_aborted=True)


def _late(text: str) -> Reply:
    return Reply(code=grpc.StatusCode.DEADLINE_EXCEEDED, details=text, is_aborted=True)


class Invalidations:
    """Removes what the calls of one invalidating method may have changed."""

    def __init__(
        self,
        path: str,
        method: InvalidatingMethod,
        pending: FailedWrites,
        host: SyncClientHost[Any],
        scope_of: ScopeOf | None,
    ) -> None:
        self._method, self._scope_of = method, scope_of
        self._pending, self._host = pending, host
        self._scheduled: dict[object, Invalidation] = {}
        """Those that are to be repeated, by the names of their jobs."""
        self._counts = metrics.counts_of(metrics.INVALIDATIONS, path, ("done", "deferred", "skipped"))

    def of_call(self, metadata: Metadata, request: Any, context: Any) -> Invalidation | Reply:
        """Returns what to remove, or the reply to a call that must not run because it has no tenant."""
        named = self._method.invalidation(request)
        if self._scope_of is None:
            return named
        try:
            scope = self._scope_of(metadata, context)
            return Invalidation([*map(scope.key, named.keys)], [*map(scope.tag, named.tags)])
        except InvalidArgument as error:
            text = f"the call's cached responses cannot be invalidated: {error.message}"
            return Reply(code=grpc.StatusCode.FAILED_PRECONDITION, details=text, is_aborted=True)

    async def after(
        self,
        reply: Reply | None,
        invalidation: Invalidation,
        left: float,
        circuit: CircuitBreaker,
        call: Callable[[Callable[[Client[Any]], Any]], Awaitable[None]],
    ) -> Reply | None:
        """Invalidates now, or else later. `reply` is None if the handler was interrupted.

        If it can do neither, it returns the reply that takes the place of a successful one.

        It waits for half of the seconds that the call has `left`, so that its caller still gets the reply.
        `call` runs a function with the asyncio client.
        """
        if reply is not None and (reply.code or raised_grpc_code(reply.error)) in _STRANGERS:
            self._counts["skipped"].add(1)
            return None
        if left <= 0 and not (reply is not None and reply.is_ok):
            self._scheduled[name := object()] = invalidation
            self._host.schedule(name, LATE_COMMIT_SECONDS, partial(self._again, name))
            exits.register(self.defer_scheduled)
        seconds = max(left / 2, MIN_INVALIDATION_SECONDS) if 0 < left < 3_600 else None
        began, is_done = time.monotonic(), False
        try:
            if circuit.may_call():
                await call(partial(_remove, invalidation, seconds))
                is_done = True
                circuit.succeeded()
        except CacheServiceError as error:
            circuit.failed(began, error)
        except TimeoutError:
            circuit.cancelled(began)
        finally:
            is_lost = not (is_done or self.defer(invalidation))
            self._counts["done" if is_done else "deferred"].add(1)
        if is_lost and reply is not None and reply.is_ok:
            # Not UNAVAILABLE, because the caller must not repeat the change.
            text = "the call has taken effect, but its cached responses could not be invalidated"
            return Reply(code=grpc.StatusCode.INTERNAL, details=text, is_aborted=True)
        return None

    async def _again(self, name: object, host: ClientHost[Any]) -> None:
        """Defers only after a failure, because the callers of a pending key share no load."""
        if (invalidation := self._scheduled.get(name)) is not None:
            try:
                await _remove(invalidation, None, host.view(self._host.values))
            except CacheServiceError:
                self.defer(invalidation)
            self._scheduled.pop(name, None)

    def defer_scheduled(self) -> None:
        """Leaves the repetitions that are not yet due to the last attempt, which also runs at exit."""
        exits.unregister(self.defer_scheduled)
        for name, invalidation in self._scheduled.copy().items():
            self._scheduled.pop(name, None)
            self._host.upkeep.jobs.pop(name, None)
            self.defer(invalidation)

    def defer(self, invalidation: Invalidation) -> bool:
        """Returns whether the queue had room for all of it."""
        added = [self._pending.add("key", [key], f"{namespace_of(key)}:") for key in invalidation.keys]
        return self._pending.add("tag", invalidation.tags, _ANY_NAMESPACE) and all(added)


async def _remove(invalidation: Invalidation, seconds: float | None, cache: Client[Any]) -> None:
    async with asyncio.timeout(seconds):
        if invalidation.keys:
            await cache.delete_many(invalidation.keys)
        if invalidation.tags:
            await cache.invalidate_tag(*invalidation.tags)
