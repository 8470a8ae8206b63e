"""The standard gRPC health service (grpc.health.v1), for probes and load balancers."""

from typing import Any

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from cacheservice.rpc.server import Context
from cacheservice.server.diagnostics.readiness import Health
from cacheservice.server.streams.notifier import Notifier


class HealthServicer:
    """Serves a node's `Health` over gRPC. A slow watcher delays neither updates nor other watchers."""

    List: Any = None
    """Not served, so that callers get UNIMPLEMENTED."""

    def __init__(self, health: Health) -> None:
        self._health = health
        self._notifier = Notifier()
        health.listeners.append(self._notifier.changed)

    def _status(self, service: str) -> Any:
        is_serving = self._health.serving.get(service)
        if is_serving is None:
            return HealthCheckResponse.SERVICE_UNKNOWN
        return HealthCheckResponse.SERVING if is_serving else HealthCheckResponse.NOT_SERVING

    async def Check(self, request: HealthCheckRequest, context: Context) -> HealthCheckResponse:
        status = self._status(request.service)
        if status == HealthCheckResponse.SERVICE_UNKNOWN:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"no service {request.service[:100]!r}")
        if self._health.reason and status != HealthCheckResponse.SERVING:
            context.set_trailing_metadata((("reason", self._health.reason),))
        return HealthCheckResponse(status=status)

    async def Watch(self, request: HealthCheckRequest, context: Context) -> None:
        def current() -> Any:
            return self._status(request.service)

        async def send(status: Any) -> None:
            await context.write(HealthCheckResponse(status=status))

        await self._notifier.stream(current, send)
