"""The standard gRPC health service (grpc.health.v1), for probes and load balancers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from cacheservice.frontends.grpc.subscribers import Changes
from cacheservice.rpc.server import Context


class Health:
    """Reports the health of services as given to `set`. Slow watchers delay neither `set` nor each other."""

    List: Any = None
    """Not served, so that callers get UNIMPLEMENTED."""

    def __init__(self) -> None:
        self.reason = ""
        """Why the node is not ready, for people. Sent as metadata `reason` with negative answers."""
        self._statuses: dict[str, Any] = {}
        self._changes = Changes()

    def set(self, serving: Mapping[str, bool]) -> None:
        """Sets which services are healthy. The empty name stands for the whole node."""
        for service, is_serving in serving.items():
            self._statuses[service] = (
                HealthCheckResponse.SERVING if is_serving else HealthCheckResponse.NOT_SERVING
            )
        self._changes.changed()

    def is_serving(self, service: str) -> bool:
        return bool(self._statuses.get(service) == HealthCheckResponse.SERVING)

    async def Check(self, request: HealthCheckRequest, context: Context) -> HealthCheckResponse:
        status = self._statuses.get(request.service)
        if status is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"no service {request.service[:100]!r}")
        if self.reason and status != HealthCheckResponse.SERVING:
            context.set_trailing_metadata((("reason", self.reason),))
        return HealthCheckResponse(status=status)

    async def Watch(self, request: HealthCheckRequest, context: Context) -> None:
        def current() -> Any:
            return self._statuses.get(request.service, HealthCheckResponse.SERVICE_UNKNOWN)

        async def send(status: Any) -> None:
            await context.write(HealthCheckResponse(status=status))

        await self._changes.tell(current, send)
