"""A collector gets the metrics as the standard variables say."""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import AsyncExitStack
from importlib.metadata import EntryPoints
from pathlib import Path

import pytest

from cacheservice.server.telemetry import otlp
from cacheservice.server.telemetry.otlp import exporter_of_environment
from cacheservice.testing import NodeProcess
from tests.unit.server.serving import started
from tests.unit.server.telemetry.collector import Collector, collector_fixture  # noqa: F401


@pytest.mark.slow
async def test_the_last_metrics_arrive_when_a_node_stops(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.namespace=shop")
    turns: list[None] = []
    monkeypatch.setattr(otlp, "yield_cpu", lambda: turns.append(None))
    async with AsyncExitStack() as stack:
        await started(stack, node_id="n7")
    [request] = collector.metrics
    [of_node] = request.resource_metrics
    resource = {each.key: each.value.string_value for each in of_node.resource.attributes}
    assert (resource["service.namespace"], resource["service.instance.id"]) == ("shop", "n7")
    metrics = {metric.name: metric for metric in of_node.scope_metrics[0].metrics}
    assert metrics["cacheservice.node.ready"].gauge.data_points[0].as_int == 0
    assert metrics["cacheservice.store.evictions"].sum.is_monotonic
    assert metrics["process.memory.usage"].unit == "By"
    assert len(turns) > len(metrics) / 2, "the encoder has to release the GIL"


@pytest.mark.slow
async def test_metrics_are_pushed_at_the_configured_interval(
    collector: Collector, monkeypatch: pytest.MonkeyPatch, stack: AsyncExitStack
) -> None:
    monkeypatch.setenv("OTEL_METRIC_EXPORT_INTERVAL", "50")
    await started(stack)
    async with asyncio.timeout(20):
        while len(collector.metrics) < 2:
            await asyncio.sleep(0.02)


@pytest.mark.slow
def test_a_collector_that_hangs_does_not_keep_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "600")
        node = NodeProcess(tmp_path, "n1")
        node.wait_ready()
        assert node.stop() == 0
    assert "the last metrics could not be pushed in time" in node.log.read_text()


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h", "OTEL_METRICS_EXPORTER": "none"},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h", "OTEL_METRICS_EXPORTER": "console,prometheus"},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h", "OTEL_SDK_DISABLED": "true"},
    ],
)
def test_nothing_is_pushed_unasked(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert exporter_of_environment("metrics") is None


def test_a_missing_exporter_is_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("OTEL_METRICS_EXPORTER", "otlp")
    monkeypatch.setattr(otlp, "entry_points", lambda **_: EntryPoints())
    with caplog.at_level(logging.WARNING):
        assert exporter_of_environment("metrics") is None
    assert "install opentelemetry-exporter-otlp-proto-http" in caplog.text
