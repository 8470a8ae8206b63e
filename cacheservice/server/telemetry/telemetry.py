"""Sets up a node's telemetry: instruments request handlers, collects metrics, and pushes over OTLP."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

from opentelemetry.sdk.metrics.export import Metric
from opentelemetry.sdk.resources import OTELResourceDetector, Resource

from cacheservice.errors import NotReady, PermissionDenied
from cacheservice.explain.key import describe_key
from cacheservice.node.node import Node
from cacheservice.node.pubsub.topics import Topics
from cacheservice.persistence.snapshot import SnapshotStats
from cacheservice.rpc.refused_handshakes import RefusedHandshakes
from cacheservice.rpc.server import MaybePending, Method
from cacheservice.server.auth.access import Access
from cacheservice.server.codecs.decode import key_
from cacheservice.server.config import Settings
from cacheservice.server.diagnostics.explain import Explainer
from cacheservice.server.diagnostics.readiness import Health
from cacheservice.server.diagnostics.status import NodeStatus
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.gossip import Gossip
from cacheservice.server.process.memory import NodeBuffers
from cacheservice.server.requests.admission import Admission
from cacheservice.server.telemetry.cluster_report import ClusterReport
from cacheservice.server.telemetry.garbage import GarbageCollections
from cacheservice.server.telemetry.node_metrics import Durations, NodeMetrics
from cacheservice.server.telemetry.otlp import MetricsPusher, exporter_of_environment, unless_rejected
from cacheservice.server.telemetry.redis_stats import RedisStats
from cacheservice.server.telemetry.series import Series
from cacheservice.server.telemetry.slow_calls import SlowCalls
from cacheservice.server.telemetry.timing import BeginBatch, TimedBatches, timed, with_slow_log
from cacheservice.telemetry.otel import SCOPE
from cacheservice.util.certificates import Certificates
from cacheservice.util.scheduler import Scheduler
from cacheservice.v1.admin_pb2 import Problem
from cacheservice.wire.status import EXCHANGE, PEER_EXCHANGE

if TYPE_CHECKING:
    from cacheservice.server.telemetry.tracing import Tracing

VERSION = version("cacheservice")
"""Read once, because parsing the package's metadata takes milliseconds."""
DELAY_MS = 100
"""Interval at which the delay of the event loop is measured."""


class NodeTelemetry:
    """A node's telemetry. Only the slow call log is active unless `http_listen` or an OTLP push is set."""

    scheduler: Scheduler
    """The node's scheduler, from `start` on."""

    def __init__(
        self, settings: Settings, health: Health, access: Access, certificates: Certificates | None
    ) -> None:
        self._access = access
        self._certificates = certificates
        self._settings = settings
        self._health = health
        self.resource = _resource_of(settings)
        self._exporter = exporter_of_environment("metrics")
        self._tracing = _tracing_of_environment(self.resource)
        self._is_enabled = (settings.http_listen, self._exporter, self._tracing) != (None, None, None)
        self._durations = Durations()
        self.slow_calls = SlowCalls()
        self.redis = RedisStats(self.slow_calls)
        self.refused_handshakes = RefusedHandshakes()
        self._delay: asyncio.Future[None] | None = None
        self._metrics: NodeMetrics | None = None
        self._push: MetricsPusher | None = None
        self._report: ClusterReport | None = None
        self._explainer: Explainer | None = None
        self._collections: GarbageCollections | None = None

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
        more_metrics: Callable[[Series], None],
        more_certificates: Mapping[str, Certificates],
        status: NodeStatus,
        explainer: Explainer,
    ) -> None:
        """Starts collecting metrics from the given components, and pushing them if configured."""
        self.scheduler = node.scheduler
        self.scheduler.on_long_step = self.slow_calls.add_step
        if not self._is_enabled:
            return
        self._metrics = NodeMetrics(
            node,
            gossip,
            admission,
            buffers,
            self._health.is_ready,
            self._durations,
            snapshots,
            topics,
            self._access,
            self.slow_calls,
            self._settings,
            self._certificates,
            self.refused_handshakes,
            self.redis,
            more_metrics,
            more_certificates,
            status.current,
        )
        self._report = ClusterReport(self._settings, node, gossip, channels, status.response)
        self._explainer = explainer
        delays, ticker = self._durations.loop.of(), self.scheduler.ticker
        self._delay = ticker.repeat(DELAY_MS, lambda: delays.add(ticker.late_ms / 1_000))
        if self._exporter is not None:
            self._push = MetricsPusher(self._exporter, self._metrics.collect, self.resource, self.scheduler)

    def port_warnings(self) -> list[Problem]:
        """Returns the warnings about callers that the ports have refused recently."""
        handshakes = [
            Problem(cause="tls-handshakes-are-refused", reason=reason, action=action)
            for reason, action in self.refused_handshakes.warnings()
        ]
        return handshakes + self.redis.refusals.warnings()

    def watch_garbage_collector(self) -> None:
        """Counts the process's garbage collections as a job of this node. Call it after `start`."""
        self._collections = GarbageCollections(self.scheduler)

    async def close(self) -> None:
        """Pushes the final metrics and spans, and stops all background tasks."""
        if self._report is not None:
            await self._report.close()
        await asyncio.gather(*(each.close() for each in (self._push, self._tracing) if each is not None))
        if self._delay is not None:
            self._delay.cancel()
        if self._collections is not None:
            self._collections.close()

    async def metrics(self) -> list[Metric]:
        """Returns the current values of all metrics; none before `start`, or if telemetry is disabled."""
        return await self._metrics.collect() if self._metrics else []

    async def cluster_report(self) -> bytes:
        """Returns the state and statistics of all members as JSON, for the status page."""
        return await self._report.report() if self._report else b"{}"

    async def why(self, key: str) -> dict[str, str]:
        """Returns the lines of `cacheservice why`, for the status page. Raises CacheServiceError."""
        if self._settings.http_keys != "shown":
            raise PermissionDenied('keys are hidden on this port, unless http_keys is "shown"')
        if self._explainer is None:
            raise NotReady("this node is starting")
        timeout_ms = round(self._settings.default_timeout_seconds * 1_000)
        response = await self._explainer.explain(key_(key), timeout_ms)
        if response.loads.failures:
            response.loads.reason = ""  # A loader's error may quote data, and the page needs no token.
        return describe_key(response)


def _tracing_of_environment(resource: Resource) -> Tracing | None:
    exporter = exporter_of_environment("traces")
    if exporter is None:
        return None
    # The SDK reads its limits when it is imported, so the invalid ones must have been removed by now.
    from cacheservice.server.telemetry.tracing import Tracing

    return unless_rejected("traces", lambda: Tracing(exporter, resource))


def _resource_of(settings: Settings) -> Resource:
    """Returns the node's OpenTelemetry resource. OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES override
    it."""
    own = {
        "service.name": SCOPE,
        "service.namespace": settings.cluster_id,
        "service.instance.id": settings.node_id,
        "service.version": VERSION,
    }
    return Resource(own).merge(OTELResourceDetector().detect())
