"""A collector gets the metrics as the standard variables say."""

import asyncio
import logging
import os
import socket
from contextlib import AsyncExitStack
from functools import partial
from importlib.metadata import EntryPoint, EntryPoints
from pathlib import Path

import grpc
import pytest
from opentelemetry import environment_variables as of_api
from opentelemetry.proto.metrics.v1.metrics_pb2 import AGGREGATION_TEMPORALITY_DELTA
from opentelemetry.sdk import environment_variables as of_sdk

from cacheservice import Client
from cacheservice.server.telemetry import otlp, variables
from cacheservice.server.telemetry.otlp import exporter_of_environment
from cacheservice.testing import LocalCluster, NodeProcess
from tests.unit.server.serving import started
from tests.unit.server.telemetry.collector import Collector, collector_fixture  # noqa: F401
from tests.waiting import until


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
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "600000")
        node = NodeProcess(tmp_path, "n1")
        node.wait_ready()
        assert node.stop() == 0
    assert "the last metrics could not be pushed in time" in node.log.read_text()


@pytest.mark.parametrize(
    "environment",
    [
        {},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h", "OTEL_METRICS_EXPORTER": "none"},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h", "OTEL_METRICS_EXPORTER": "console,prometheus"},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h", "OTEL_SDK_DISABLED": "true"},
    ],
)
def test_nothing_is_pushed_unasked(environment: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert exporter_of_environment("metrics") is None


@pytest.mark.parametrize("chosen", ["prometheus, otlp", "OTLP", "console,otlp", ""])
def test_exporters_are_a_list_of_names_in_any_case(chosen: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setenv("OTEL_METRICS_EXPORTER", chosen)
    assert exporter_of_environment("metrics") is not None


def test_the_timeout_is_in_milliseconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "2500")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "500")
    names = [variables.of_exporter(signal, "TIMEOUT") for signal in ("metrics", "traces")]
    assert [variables.seconds(name, 10) for name in names] == [2.5, 0.5]


@pytest.mark.slow
async def test_invalid_variables_get_a_warning_and_their_default(
    collector: Collector, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    invalid = {
        "OTEL_METRIC_EXPORT_INTERVAL": "30s",
        "OTEL_EXPORTER_OTLP_TIMEOUT": "-1",
        "OTEL_EXPORTER_OTLP_COMPRESSION": "zip",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/json",
        "OTEL_BSP_SCHEDULE_DELAY": "0",
        "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT": "many",
    }
    for name, value in {**invalid, "OTEL_BSP_MAX_QUEUE_SIZE": "100"}.items():
        monkeypatch.setenv(name, value)
    async with AsyncExitStack() as stack:
        await started(stack)
    assert len(collector.metrics) == 1
    for name, value in invalid.items():
        assert caplog.text.count(f"ignoring {name}={value}, which must be") == 1


@pytest.mark.slow
@pytest.mark.parametrize("spared", [(), ("PROVIDER", "CERTIFICATE", "KEY")])
def test_a_node_starts_with_nonsense_in_every_variable(
    spared: tuple[str, ...], collector: Collector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (*vars(of_api), *vars(of_sdk)):
        if name.startswith(("OTEL_", "_OTEL_")) and not name.endswith(("ENDPOINT", "_EXPORTER", *spared)):
            monkeypatch.setenv(getattr(of_api, name, None) or getattr(of_sdk, name), "nonsense")
    node = NodeProcess(tmp_path, "n1")
    node.wait_ready()
    assert node.stop() == 0
    assert ("are not pushed" in node.log.read_text()) is not bool(spared)
    assert spared or not collector.metrics


@pytest.mark.parametrize("ratio", ["2", "-1", "nan", "half"])
def test_an_invalid_ratio_of_traces_gets_its_default(ratio: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "parentbased_traceidratio")
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", ratio)
    variables.normalize()
    assert "OTEL_TRACES_SAMPLER_ARG" not in os.environ


@pytest.mark.parametrize("value", ["gzip", "none", "deflate"])
def test_the_exporter_for_grpc_is_told_its_compression(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without it, that optional package would read the variable, and raise."""
    recorder = EntryPoint("otlp_proto_grpc", "builtins:dict", "opentelemetry_metrics_exporter")
    monkeypatch.setattr(otlp, "entry_points", EntryPoints([recorder]).select)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_COMPRESSION", value)
    expected = grpc.Compression.Gzip if value == "gzip" else grpc.Compression.NoCompression
    assert exporter_of_environment("metrics")["compression"] is expected


@pytest.mark.slow
async def test_deltas_add_up_to_the_total(collector: Collector, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_METRIC_EXPORT_INTERVAL", "20")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "Delta")
    async with LocalCluster(1) as cluster, Client(cluster.addresses) as client:
        for number in range(3):
            await client.set(f"a:{number}", b"")
            await until(partial(lambda seen: len(collector.metrics) > seen + 1, len(collector.metrics)))
    pushed = [each for it in collector.metrics for each in it.resource_metrics[0].scope_metrics[0].metrics]
    writes = [each.sum for each in pushed if each.name == "cacheservice.writes" and each.sum.data_points]
    assert {each.aggregation_temporality for each in writes} == {AGGREGATION_TEMPORALITY_DELTA}
    assert sum(point.as_int + point.as_double for each in writes for point in each.data_points) == 3
    delays = [each.histogram for each in pushed if each.name == "cacheservice.batch.duration"]
    points = [point for each in delays for point in each.data_points]
    assert sum(point.count for point in points) == sum(sum(point.bucket_counts) for point in points) <= 3


def test_a_missing_exporter_is_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("OTEL_METRICS_EXPORTER", "otlp")
    monkeypatch.setattr(otlp, "entry_points", lambda **_: EntryPoints())
    with caplog.at_level(logging.WARNING):
        assert exporter_of_environment("metrics") is None
    assert "install opentelemetry-exporter-otlp-proto-http" in caplog.text
