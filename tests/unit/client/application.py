"""An application that has set up an OpenTelemetry SDK, or will."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from typing import Any

import pytest
from opentelemetry import metrics, trace
from opentelemetry.metrics import _internal as metrics_internal
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import HistogramDataPoint, InMemoryMetricReader
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind
from opentelemetry.util._once import Once

from cacheservice.client import Client
from cacheservice.telemetry.otel import sdk
from cacheservice.testing import LocalCluster

DEADLINE_SECONDS = 20


class Application:
    """An application's SDK, and what it has recorded."""

    def __init__(self) -> None:
        self._exporter = InMemorySpanExporter()
        self._reader = InMemoryMetricReader()

    def set_up(self) -> None:
        self.set_up_traces()
        self.set_up_metrics()

    def set_up_traces(self) -> None:
        tracers = TracerProvider(shutdown_on_exit=False)
        tracers.add_span_processor(SimpleSpanProcessor(self._exporter))
        trace.set_tracer_provider(tracers)

    def set_up_metrics(self) -> None:
        metrics.set_meter_provider(MeterProvider([self._reader], shutdown_on_exit=False))

    def spans(self) -> list[ReadableSpan]:
        """Those of the client that have ended, in that order."""
        return [span for span in self._exporter.get_finished_spans() if span.kind is SpanKind.CLIENT]

    def all_spans(self) -> dict[str, ReadableSpan]:
        return {span.name: span for span in self._exporter.get_finished_spans()}

    def names(self) -> list[str]:
        return [span.name for span in self.spans()]

    def points(self, name: str) -> list[Any]:
        """The metric's data points as they are now."""
        data = self._reader.get_metrics_data()
        return [
            point
            for resource in (data.resource_metrics if data is not None else [])
            for scope in resource.scope_metrics
            for metric in scope.metrics
            if metric.name == name
            for point in metric.data.data_points
        ]

    def counts(self, name: str, *attributes: str) -> dict[tuple[Any, ...], float]:
        """The metric's values, or how many were recorded, by these attributes."""
        counts: dict[tuple[Any, ...], float] = {}
        for point in self.points(name):
            key = tuple(point.attributes.get(attribute) for attribute in attributes)
            value = point.count if isinstance(point, HistogramDataPoint) else point.value
            counts[key] = counts.get(key, 0) + value
        return {key: count for key, count in counts.items() if count}

    def reads(self) -> dict[str, float]:
        counts = self.counts("cacheservice.client.reads", "cacheservice.outcome")
        return {outcome: count for (outcome,), count in counts.items()}

    def loads(self) -> dict[str, float]:
        counts = self.counts("cacheservice.client.loader.duration", "cacheservice.load.result")
        return {result: count for (result,), count in counts.items()}


@pytest.fixture(name="application")
def application_fixture(monkeypatch: pytest.MonkeyPatch) -> Application:
    """A process in which no SDK has been set up yet; an SDK is for good otherwise."""
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER_SET_ONCE", Once())
    monkeypatch.setattr(metrics_internal, "_METER_PROVIDER", None)
    monkeypatch.setattr(metrics_internal, "_METER_PROVIDER_SET_ONCE", Once())
    monkeypatch.setattr(metrics_internal, "_PROXY_METER_PROVIDER", metrics_internal._ProxyMeterProvider())
    monkeypatch.setattr(sdk, "telemetry", None)
    return Application()


@pytest.fixture(name="address")
async def address_fixture(stack: AsyncExitStack) -> str:
    cluster = await stack.enter_async_context(LocalCluster())
    return cluster.addresses[0]


@pytest.fixture(name="cache")
async def cache_fixture(application: Application, address: str, stack: AsyncExitStack) -> Client:
    application.set_up()
    return await stack.enter_async_context(Client(address, timeout=20))


def attributes(span: ReadableSpan) -> Mapping[str, Any]:
    assert span.attributes is not None
    return span.attributes


def parent(span: ReadableSpan) -> Any:
    return None if span.parent is None else span.parent.span_id


def identity(span: ReadableSpan) -> Any:
    assert span.context is not None
    return span.context.span_id
