"""Implements rpc.server.Server with this package's own HTTP/2 stack."""

import asyncio
from collections.abc import Mapping
from functools import partial

from cacheservice.errors import CacheServiceError, Overloaded
from cacheservice.rpc.builtin.calls import Methods, admit
from cacheservice.rpc.builtin.pipelines import Pipelines
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.http2.dispatch import ConnectionLimit
from cacheservice.rpc.http2.headers import trailers
from cacheservice.rpc.http2.server import Server
from cacheservice.rpc.server import CallCheck, Identity, MemoryBudget, Method, ServerOptions, call_status

CONNECT_RETRY_MS = 1_000
"""Time after which a client should retry if the node has too many connections."""
_NO_MEMORY = "as many clients are connected to this node as it has memory for (memory_limit)"


def _too_many(reason: str) -> bytes:
    return trailers(call_status(Overloaded(reason, retry_after_ms=str(CONNECT_RETRY_MS))))


class BuiltinServer:
    """The default gRPC server. See rpc.server.Server for its methods.

    All connections share the memory `budget`. Those beyond `max_connections`, or for which the `pool` has no
    room, only reach priority services.
    """

    def __init__(
        self,
        options: ServerOptions,
        budget: MemoryBudget | None = None,
        max_connections: int | None = None,
        pool: ConnectionPool | None = None,
    ) -> None:
        self._priority_paths = tuple(f"/{service}/" for service in options.priority_services)
        self._methods = Methods(options.accounts)
        self._pipelines = Pipelines()
        tls = limit = None
        if options.certificates is not None:
            tls = partial(options.certificates.server_context, options.client_certificates)
        if max_connections is not None:
            reason = f"{max_connections:,} clients are connected to this node already (max_connections)"
            paths = self._priority_paths + tuple(f"/{service}/" for service in options.reserved_services)
            of_peers = tuple(f"/{service}/" for service in options.peer_services)
            of_nodes = tuple(f"/{service}/" for service in options.node_services)
            limit = ConnectionLimit(
                max_connections, paths, _too_many(reason), _too_many(_NO_MEMORY), of_peers, of_nodes
            )
        self._http2 = Server(
            self._methods.handlers,
            options.max_message_bytes,
            tls,
            budget,
            limit,
            partial(admit, options),
            None if options.accounts is None else options.accounts.account_of,
            options.scheduler,
            options.refused_handshakes,
        )
        if pool is not None:
            self._http2.share(pool)

    def bind(self, host: str, port: int) -> int:
        return self._http2.bind(host, port)

    async def start(self, methods: Mapping[str, Method]) -> None:
        for path, method in methods.items():
            if method.is_pipelined:
                self._methods.handlers[path] = self._pipelines.handler(method)
            else:
                self._methods.add(path, method, has_priority=path.startswith(self._priority_paths))
        self._http2.start()

    def hold(self, seconds: float) -> None:
        self._methods.hold(seconds)

    def release(self) -> None:
        self._methods.release()

    def end_calls(self, check: CallCheck) -> None:
        self._http2.end_calls(partial(_refusal, check))

    async def stop(self, grace: float) -> None:
        self._pipelines.close()
        await self._http2.go_away()
        await asyncio.gather(self._methods.finish(grace), self._pipelines.finished(grace))
        await self._http2.close()


def _refusal(check: CallCheck, caller: Identity, path: str) -> bytes:
    """Returns the encoded trailers for a call that `check` refuses; b"" for a call that it accepts."""
    try:
        check(caller, path)
    except CacheServiceError as error:
        return trailers(call_status(error))
    return b""
