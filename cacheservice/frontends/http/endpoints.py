"""The endpoints of a node's HTTP port; docs/operations/monitoring.md describes them."""

import json
from http import HTTPStatus
from importlib.resources import files
from typing import Final
from urllib.parse import parse_qs

from cacheservice.errors import CacheServiceError, InvalidArgument, PermissionDenied
from cacheservice.frontends.http.prometheus import CONTENT_TYPE, info_of, lines_of
from cacheservice.frontends.http.server import HttpServer, Response
from cacheservice.server.diagnostics.readiness import Health
from cacheservice.server.telemetry.series import JOB, POINTS_PER_STEP
from cacheservice.server.telemetry.telemetry import NodeTelemetry

_PAGE: Final = files("cacheservice.frontends.http").joinpath("page.html").read_bytes()
_RUNBOOK: Final = files("cacheservice.frontends.http").joinpath("runbook.html").read_bytes()
_STATUSES: Final = {InvalidArgument: HTTPStatus.BAD_REQUEST, PermissionDenied: HTTPStatus.FORBIDDEN}


def http_server(telemetry: NodeTelemetry, health: Health) -> HttpServer:
    """Returns an unbound server for the status page, what that asks for and links to, metrics and probes."""

    async def page(_: str) -> Response:
        return Response(_PAGE, "text/html; charset=utf-8")

    async def runbook(_: str) -> Response:
        return Response(_RUNBOOK, "text/html; charset=utf-8")

    async def cluster(_: str) -> Response:
        return Response(await telemetry.cluster_report(), "application/json")

    async def why(query: str) -> Response:
        try:
            lines = await telemetry.why(parse_qs(query).get("key", [""])[0])
        except CacheServiceError as error:
            status = _STATUSES.get(type(error), HTTPStatus.SERVICE_UNAVAILABLE)
            return Response(f"{error.message}\n".encode(), status=status)
        return Response(json.dumps(lines).encode(), "application/json")

    async def metrics(_: str) -> Response:
        lines = [info_of(telemetry.resource.attributes)]
        for metric in await telemetry.metrics():
            for line in lines_of(metric):
                lines.append(line)
                if not len(lines) % POINTS_PER_STEP:
                    await telemetry.scheduler.pause(JOB)
        await telemetry.scheduler.pause(JOB)
        return Response("".join(lines).encode(), CONTENT_TYPE)

    async def liveness(_: str) -> Response:
        return Response(b"alive\n")

    async def readiness(_: str) -> Response:
        if health.is_ready():
            return Response(b"ready\n")
        reason = f"not ready{health.reason and ': '}{health.reason}\n"
        return Response(reason.encode(), status=HTTPStatus.SERVICE_UNAVAILABLE)

    return HttpServer(
        {
            "/": page,
            "/cluster": cluster,
            "/why": why,
            "/runbook": runbook,
            "/metrics": metrics,
            "/healthz": liveness,
            "/readyz": readiness,
        }
    )
