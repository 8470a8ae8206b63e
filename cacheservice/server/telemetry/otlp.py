"""Pushes a node's metrics over OTLP, configured by the standard OTEL_* environment variables."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from importlib.metadata import entry_points
from threading import Thread
from typing import Any, Final

from opentelemetry.sdk.metrics.export import (
    Metric,
    MetricExporter,
    MetricsData,
    ResourceMetrics,
    ScopeMetrics,
)
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.util.instrumentation import InstrumentationScope

from cacheservice.persistence.threads import yield_cpu
from cacheservice.server.process.background import supervise
from cacheservice.server.telemetry import variables
from cacheservice.server.telemetry.deltas import Deltas
from cacheservice.server.telemetry.series import JOB
from cacheservice.telemetry.otel import SCOPE
from cacheservice.util.scheduler import Scheduler

_log = logging.getLogger(__name__)

DEFAULT_INTERVAL_SECONDS: Final = 60.0
DEFAULT_TIMEOUT_SECONDS: Final = 10.0
LAST_PUSH_SECONDS: Final = 2.0
"""Time that the last push may take when the node stops."""
_ITEMS_PER_TURN: Final = 4
_EXPORTERS = {"grpc": "otlp_proto_grpc"}
_DEFAULT_EXPORTER = "otlp_proto_http"

Collect = Callable[[], Awaitable[list[Metric]]]


def exporter_of_environment(signal: str) -> Any:
    """Creates the OTLP exporter that OTEL_* variables configure; None if there is none, or it is not
    installed or rejects them.

    `signal` is "metrics" or "traces". The exporter itself reads its endpoint and headers from
    OTEL_EXPORTER_OTLP_*.
    """
    variables.normalize()
    if not variables.is_pushed(signal):
        return None
    protocol = os.environ.get(variables.of_exporter(signal, "PROTOCOL"), "")
    exporter = _EXPORTERS.get(protocol, _DEFAULT_EXPORTER)
    # The exporter would take this variable for seconds.
    timeout = variables.seconds(variables.of_exporter(signal, "TIMEOUT"), DEFAULT_TIMEOUT_SECONDS)
    options = {} if exporter == _DEFAULT_EXPORTER else {"compression": _grpc_compression(signal)}
    if found := entry_points(group=f"opentelemetry_{signal}_exporter", name=exporter):
        return unless_rejected(signal, lambda: found[exporter].load()(timeout=timeout, **options))
    _log.warning("%s are not pushed: install opentelemetry-exporter-%s", signal, exporter.replace("_", "-"))
    return None


def _grpc_compression(signal: str) -> Any:
    """The exporter for gRPC would raise for any value but gzip, even for the specification's "none"."""
    from grpc import Compression  # Only this exporter needs grpcio.

    name = variables.of_exporter(signal, "COMPRESSION")
    if os.environ.get(name) == "deflate":
        _log.warning("ignoring %s=deflate, which must be gzip or none with the protocol grpc", name)
    return Compression.Gzip if os.environ.get(name) == "gzip" else Compression.NoCompression


def unless_rejected[T](signal: str, create: Callable[[], T]) -> T | None:
    """Creates a part of the SDK, or warns. Platforms set variables for all pods, so none may stop a node."""
    try:
        return create()
    except Exception as error:
        _log.warning("%s are not pushed, because OpenTelemetry rejects an OTEL_ variable: %r", signal, error)
        return None


class MetricsPusher:
    """Pushes the metrics at the interval OTEL_METRIC_EXPORT_INTERVAL, and when the node stops."""

    def __init__(
        self, exporter: MetricExporter, collect: Collect, resource: Resource, scheduler: Scheduler
    ) -> None:
        self._scheduler = scheduler
        self._exporter = exporter
        self._collect = collect
        self._resource = resource
        self._interval = variables.seconds("OTEL_METRIC_EXPORT_INTERVAL", DEFAULT_INTERVAL_SECONDS)
        temporality = os.environ.get("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "cumulative")
        self._deltas = None if temporality == "cumulative" else Deltas()
        self._task = asyncio.create_task(supervise("metrics push", self._run))

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait((self._task,))
        try:
            async with asyncio.timeout(LAST_PUSH_SECONDS):
                await self._export()
                await in_daemon_thread(self._exporter.shutdown)
        except TimeoutError:
            _log.warning("the last metrics could not be pushed in time")

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(self._interval)
            await self._export()

    async def _export(self) -> None:
        """Sends the metrics. The exporter logs its errors itself."""
        metrics = []
        for collected in await self._collect():
            await self._scheduler.pause(JOB)
            metric = collected if self._deltas is None else self._deltas.of(collected)
            points: Any = YieldingList(metric.data.data_points)
            metrics.append(replace(metric, data=replace(metric.data, data_points=points)))
        await self._scheduler.pause(JOB)
        scope = ScopeMetrics(InstrumentationScope(SCOPE), metrics, "")
        data = MetricsData([ResourceMetrics(self._resource, [scope], "")])
        await in_daemon_thread(partial(self._exporter.export, data))


class YieldingList(list[Any]):
    """A list of data points or spans. A thread that iterates over it releases the GIL after every few items.

    The exporter's thread encodes them for milliseconds. Meanwhile the event loop would otherwise have to wait
    for the GIL after each of its system calls, each time for Python's switch interval.
    """

    def __iter__(self) -> Iterator[Any]:
        for number, item in enumerate(super().__iter__()):
            if not number % _ITEMS_PER_TURN:
                yield_cpu()
            yield item


def in_daemon_thread(work: Callable[[], object]) -> asyncio.Future[None]:
    """Runs a blocking function in a daemon thread, which unlike asyncio's threads cannot delay process
    exit."""
    done: Future[None] = Future()
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            work()
        except Exception as error:
            done.set_exception(error)
        else:
            done.set_result(None)

    Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(done)
