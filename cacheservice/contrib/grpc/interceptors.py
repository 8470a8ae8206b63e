"""The server interceptors: they wrap the handlers of methods with a policy, and send the replies."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from inspect import iscoroutinefunction
from types import ModuleType
from typing import Any, TypeAlias

import grpc
import grpc.aio

from cacheservice import Client, SyncClient
from cacheservice.client.client import ClientHost
from cacheservice.client.keys.tenants import Tenants
from cacheservice.client.loading.executor_calls import ExecutorCalls
from cacheservice.client.sync.client import SyncClientHost, blocking_twin
from cacheservice.client.sync.nodes import run_to_completion
from cacheservice.client.tenant_view import without_tenants
from cacheservice.contrib.grpc import metrics
from cacheservice.contrib.grpc.handlers import BlockingContext, Pairs, Reply, time_left
from cacheservice.contrib.grpc.headers import Metadata, tenant_in
from cacheservice.contrib.grpc.policies import CachedMethod, Policy, methods_of
from cacheservice.contrib.grpc.responses import AsyncRun, Invalidations, Reads, Run, ScopeOf
from cacheservice.contrib.shared.failed_writes import FailedWrites

Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"


class CacheInterceptor(grpc.ServerInterceptor):
    """Caches and invalidates the responses of a threaded gRPC server, as its proto files declare.

        interceptor = CacheInterceptor(SyncClient("cache:7700"), catalog_pb2)
        server = grpc.server(ThreadPoolExecutor(32), interceptors=[authentication, interceptor])

    A hit skips the handler and all later interceptors, so put this one after authentication.

    `modules` are the generated `NAME_pb2` modules of the server's services. `policies` is for proto files
    that you cannot change: it maps full names such as "shop.Catalog.GetProduct" to a `CachePolicy` or an
    `InvalidationPolicy`, which replaces the method's options. Raises ValueError if a policy breaks a rule.

    Tenants have keys and tags of their own if the client is a view from `with_tenants`, or if `tenant_header`
    names a header that your authentication sets. Without a tenant, a call bypasses the cache, or fails with
    FAILED_PRECONDITION before its handler runs if it would invalidate.

    Only the response message is stored. A handler's headers, trailers and compression apply to its own call,
    and the headers are sent when it has ended, so an interceptor that sends its own afterwards must come
    after this one. If earlier interceptors leave the call details and the context with different headers,
    only calls that agree in both share a response.
    """

    def __init__(
        self,
        client: SyncClient[Any],
        *modules: ModuleType,
        policies: Mapping[str, Policy] | None = None,
        tenant_header: str = "",
    ) -> None:
        if not isinstance(client, SyncClient):
            raise TypeError("CacheInterceptor needs a SyncClient; for grpc.aio, use AsyncCacheInterceptor")
        client, tenants = without_tenants(client)
        self._threads = _Threads(client, modules, policies or {}, _scope_of(tenants, tenant_header))

    def intercept_service(self, continuation: Callable[..., Any], handler_call_details: Any) -> Any:
        method, metadata = self._threads.method_of(handler_call_details)
        handler = continuation(handler_call_details)
        if method is None or handler is None or handler.unary_unary is None:
            return handler
        return _replacing(handler, partial(self._threads.serve, method, metadata, handler.unary_unary))

    def close(self) -> None:
        """Makes a last attempt at the invalidations that the cache has missed. It also runs at exit."""
        self._threads.finish()


class AsyncCacheInterceptor(grpc.aio.ServerInterceptor):
    """Like `CacheInterceptor`, for a server of `grpc.aio` and a `Client` of the same event loop.

    Handlers that are not async, and invalidations that have to be repeated, use a SyncClient with the same
    options. It connects only if it is needed.
    """

    def __init__(
        self,
        client: Client[Any],
        *modules: ModuleType,
        policies: Mapping[str, Policy] | None = None,
        tenant_header: str = "",
    ) -> None:
        if not isinstance(client, Client):
            raise TypeError("AsyncCacheInterceptor needs a Client; for threads, use CacheInterceptor")
        client, tenants = without_tenants(client)
        self._client, self._host = client, ClientHost(client)
        self._threads = _Threads(
            blocking_twin(client), modules, policies or {}, _scope_of(tenants, tenant_header)
        )
        self._invalidating: set[asyncio.Task[Reply | None]] = set()

    async def intercept_service(
        self, continuation: Callable[..., Awaitable[Any]], handler_call_details: Any
    ) -> Any:
        method, metadata = self._threads.method_of(handler_call_details)
        handler = await continuation(handler_call_details)
        if method is None or handler is None or handler.unary_unary is None:
            return handler
        serve: Any = self._threads.serve
        if iscoroutinefunction(handler.unary_unary):
            serve = self._read if isinstance(method, Reads) else self._change
        return _replacing(handler, partial(serve, method, metadata, handler.unary_unary))

    async def close(self) -> None:
        """Ends the invalidations that are running or pending. Await it before you close the client."""
        if self._invalidating:
            await asyncio.wait(self._invalidating)
        await asyncio.to_thread(self._threads.close)

    async def _read(
        self, method: Reads, metadata: Metadata, handler: Callable[..., Any], request: Any, context: Any
    ) -> Any:
        run = AsyncRun(handler, request, context)
        answer = await method.answer(self._host.loading(), run, metadata, request, context)
        return await _send_async(context, *answer)

    async def _change(
        self,
        method: Invalidations,
        metadata: Metadata,
        handler: Callable[..., Any],
        request: Any,
        context: Any,
    ) -> Any:
        if isinstance(invalidation := method.of_call(metadata, request, context), Reply):
            return await _send_async(context, invalidation)
        reply = None
        try:
            with ExecutorCalls() as calls:
                reply = await AsyncRun(handler, request, context).execute()
        finally:
            # A cancelled handler's query goes on in its thread, and may commit after this invalidation.
            calls.on_calls_ended = lambda _: method.defer(invalidation)
            circuit, left = self._host.loading().loads.circuit, time_left(context) if reply else 0
            task = asyncio.create_task(
                method.after(reply, invalidation, left, circuit, lambda work: work(self._client))
            )
            self._invalidating.add(task)
            task.add_done_callback(self._invalidating.discard)
        failure = await asyncio.shield(task)
        return await _send_async(context, failure or reply)


class _Threads:
    """The methods that have a policy, and how their handlers are served in threads."""

    def __init__(
        self,
        client: SyncClient[Any],
        modules: Sequence[ModuleType],
        policies: Mapping[str, Policy],
        scope_of: ScopeOf | None,
    ) -> None:
        self._client, self._host = client, SyncClientHost(client)
        self.pending = FailedWrites(client, self._host.loads.circuit)
        self.methods: dict[str, Reads | Invalidations] = {
            path: Reads(path, method, self._host.values, self.pending, scope_of)
            if isinstance(method, CachedMethod)
            else Invalidations(path, method, self.pending, self._host, scope_of)
            for path, method in methods_of(modules, policies).items()
        }
        metrics.QUEUES.add(self.pending)

    def method_of(self, details: Any) -> tuple[Reads | Invalidations | None, Metadata]:
        """Also returns the call's metadata, before later interceptors can change it."""
        if (method := self.methods.get(details.method)) is None:
            return method, ()
        metadata = details.invocation_metadata or ()
        return method, tuple(metadata.items() if isinstance(metadata, dict) else metadata)

    def serve(
        self,
        method: Reads | Invalidations,
        metadata: Metadata,
        handler: Callable[..., Any],
        request: Any,
        context: Any,
    ) -> Any:
        if isinstance(method, Reads):
            run = Run(handler, request, context)
            answer = method.answer(self._host.loading(), run, metadata, request, context)
            return _send(context, *self._host.run_loading(answer))
        if isinstance(invalidation := method.of_call(metadata, request, context), Reply):
            return _send(context, invalidation)
        recorder = BlockingContext(context)
        try:
            recorder.run(handler, request)
        finally:
            circuit, left = self._host.loads.circuit, time_left(context)
            failure = run_to_completion(method.after(recorder.reply, invalidation, left, circuit, self._call))
        return _send(context, failure or recorder.reply)

    async def _call(self, work: Callable[[Client[Any]], Any]) -> None:
        self._client.call(work, is_repeatable=True)

    def finish(self) -> None:
        for method in self.methods.values():
            if isinstance(method, Invalidations):
                method.defer_scheduled()
        self.pending.close()

    def close(self) -> None:
        self.finish()
        self._client.close()


def _scope_of(tenants: Tenants | None, header: str) -> ScopeOf | None:
    if header:
        known, name = tenants or Tenants(), header.lower()
        return lambda metadata, context: known.scope_of(tenant_in(name, metadata, context))
    return None if tenants is None else lambda _metadata, _context: tenants.scope()


def _replacing(handler: Handler, behavior: Callable[..., Any]) -> Handler:
    if (pool := getattr(handler.unary_unary, "experimental_thread_pool", None)) is not None:
        vars(behavior)["experimental_thread_pool"] = pool
    return grpc.unary_unary_rpc_method_handler(
        behavior, handler.request_deserializer, handler.response_serializer
    )


def _headers(reply: Reply, own: Pairs) -> Pairs | None:
    """A failure gets no headers unless its handler has sent some, because headers stop a caller's retries."""
    return (*(reply.headers or ()), *own) if reply.headers is not None or (own and reply.is_ok) else None


def _send(context: Any, reply: Reply, *own: tuple[str, str]) -> Any:
    """Ends a call as the reply says. `own` is the interceptor's metadata."""
    if (headers := _headers(reply, own)) is not None:
        with suppress(ValueError, grpc.RpcError, grpc.aio.BaseError):  # Sent already, or the call is over.
            context.send_initial_metadata(headers)
            own = ()
    _set_status(context, reply, own)
    if reply.is_aborted:
        return context.abort(reply.code, reply.details or "")
    if reply.error is not None:
        raise reply.error
    return reply.response


async def _send_async(context: Any, reply: Reply, *own: tuple[str, str]) -> Any:
    if (headers := _headers(reply, own)) is not None:
        with suppress(grpc.aio.BaseError):
            await context.send_initial_metadata(headers)
            own = ()
    _set_status(context, reply, own)
    if reply.is_aborted:
        await context.abort(reply.code, reply.details or "")
    if reply.error is not None:
        raise reply.error
    return reply.response


def _set_status(context: Any, reply: Reply, own: Pairs) -> None:
    if (trailers := reply.trailers) is None and own:
        trailers = getattr(context, "trailing_metadata", tuple)() or ()  # Those of an earlier interceptor.
    if trailers is not None:
        context.set_trailing_metadata((*trailers, *own))
    if reply.code is not None:
        context.set_code(reply.code)
    if reply.details is not None:
        context.set_details(reply.details)
