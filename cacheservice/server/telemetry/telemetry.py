"""Sets up a node's telemetry: instruments request handlers, collects metrics, and pushes over OTLP."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from http import HTTPStatus
from importlib.metadata import version
from typing import Any

from opentelemetry.sdk.resources import OTELResourceDetector, Resource

from cacheservice.certificates import Certificates
from cacheservice.frontends.grpc.health import Health
from cacheservice.node.node import Node
from cacheservice.node.pubsub.topics import Topics
from cacheservice.otel import SCOPE
from cacheservice.persistence.snapshot import SnapshotStats
from cacheservice.rpc.server import MaybePending, Method
from cacheservice.server.admission import Admission
from cacheservice.server.auth.access import Access
from cacheservice.server.config import Settings
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.gossip import Gossip
from cacheservice.server.process.memory import NodeBuffers
from cacheservice.server.readiness import READINESS
from cacheservice.server.telemetry.http import HttpServer, Response
from cacheservice.server.telemetry.node_metrics import Durations, NodeMetrics
from cacheservice.server.telemetry.otlp import MetricsPusher, exporter_of_environment
from cacheservice.server.telemetry.page import PAGE, ClusterReport
from cacheservice.server.telemetry.prometheus import CONTENT_TYPE, info_of, text_of
from cacheservice.server.telemetry.slow_calls import SlowCalls
from cacheservice.server.telemetry.timing import BeginBatch, LoopDelay, TimedBatches, timed, with_slow_log
from cacheservice.server.telemetry.tracing import Tracing
from cacheservice.wire import EXCHANGE, PEER_EXCHANGE

_CHARACTERS_A_TURN = 16_000
"""Length of the text of metrics after which other tasks get a turn."""


class NodeTelemetry:
    """A node's telemetry. Only the slow call log is active unless `http_listen` or an OTLP push is set."""

    def __init__(
        self, settings: Settings, health: Health, access: Access, certificates: Certificates | None
    ) -> None:
        self._access = access
        self._certificates = certificates
        self._settings = settings
        self._health = health
        self._resource = _resource_of(settings)
        self._exporter = exporter_of_environment("metrics")
        spans = exporter_of_environment("traces")
        self._tracing = None if spans is None else Tracing(spans, self._resource)
        self._is_enabled = (settings.http_listen, self._exporter, self._tracing) != (None, None, None)
        self._durations = Durations()
        self.slow_calls = SlowCalls()
        self._delay = LoopDelay(self._durations.loop)
        self._metrics: NodeMetrics | None = None
        self._push: MetricsPusher | None = None
        self._page: ClusterReport | None = None
        self.server = HttpServer(
            {
                "/": self._html,
                "/cluster": self._report,
                "/metrics": self._text,
                "/healthz": self._alive,
                "/readyz": self._ready,
            }
        )

    def observed(self, path: str, method: Method) -> Method:
        """Adds the slow call log, spans and metrics to a unary method. Returns streaming methods
        unchanged."""
        if method.request_streaming or method.response_streaming:
            return method
        name = path.removeprefix("/")
        handler = with_slow_log(self.slow_calls, name, method.handler)
        if self._tracing is not None:
            handler = self._tracing.unary(name, handler)
        if self._is_enabled:
            handler = timed(self._durations.calls, name, handler)
        return method._replace(handler=handler)

    def timed(self, begin: BeginBatch) -> BeginBatch:
        """Wraps the handler of client batches with latency metrics and tracing, if these are enabled."""
        if not self._is_enabled:
            return begin
        timed = TimedBatches(begin, self._durations.batches)
        return timed if self._tracing is None else self._tracing.batches(EXCHANGE[1:], "batch", timed)

    def traced(self, begin: Callable[[Any, Any], MaybePending]) -> Callable[[Any, Any], MaybePending]:
        """Wraps the handler of other nodes' requests with tracing, if it is enabled."""
        return begin if self._tracing is None else self._tracing.batches(PEER_EXCHANGE[1:], "request", begin)

    async def start(
        self,
        node: Node,
        gossip: Gossip,
        channels: PeerChannels,
        admission: Admission,
        buffers: NodeBuffers,
        snapshots: SnapshotStats,
        topics: Topics,
    ) -> None:
        """Starts collecting metrics from the given components, and pushing them if configured."""
        if not self._is_enabled:
            return
        self._metrics = NodeMetrics(
            node,
            gossip,
            admission,
            buffers,
            self._is_ready,
            self._durations,
            snapshots,
            topics,
            self._access,
            self.slow_calls,
            self._settings,
            self._certificates,
        )
        self._page = ClusterReport(self._settings, node, gossip, channels)
        self._delay.start()
        if self._exporter is not None:
            self._push = MetricsPusher(self._exporter, self._metrics.collect, self._resource)
        await self.server.start()

    async def close(self) -> None:
        """Pushes the final metrics and spans, and stops all background tasks."""
        if self._page is not None:
            await self._page.close()
        await asyncio.gather(*(each.close() for each in (self._push, self._tracing) if each is not None))
        self._delay.stop()
        await self.server.close()
        if self._metrics is not None:
            await self._metrics.close()

    def _is_ready(self) -> bool:
        return self._health.is_serving(READINESS)

    async def _html(self) -> Response:
        return Response(PAGE, "text/html; charset=utf-8")

    async def _report(self) -> Response:
        return Response(await self._page.report() if self._page else b"{}", "application/json")

    async def _text(self) -> Response:
        """The metrics for Prometheus. Other tasks can run in between."""
        size = 0
        texts = [info_of(self._resource.attributes)]
        for metric in await self._metrics.collect() if self._metrics else ():
            texts.append(text_of(metric))
            size += len(texts[-1])
            if size >= _CHARACTERS_A_TURN:
                size = 0
                await asyncio.sleep(0)
        return Response("".join(texts).encode(), CONTENT_TYPE)

    async def _alive(self) -> Response:
        return Response(b"alive\n")

    async def _ready(self) -> Response:
        if self._is_ready():
            return Response(b"ready\n")
        reason = f"not ready{self._health.reason and ': '}{self._health.reason}\n"
        return Response(reason.encode(), status=HTTPStatus.SERVICE_UNAVAILABLE)


def _resource_of(settings: Settings) -> Resource:
    """Returns the node's OpenTelemetry resource. OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES override
    it."""
    own = {
        "service.name": SCOPE,
        "service.namespace": settings.cluster_id,
        "service.instance.id": settings.node_id,
        "service.version": version("cacheservice"),
    }
    return Resource(own).merge(OTELResourceDetector().detect())
