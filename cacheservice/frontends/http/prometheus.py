"""Converts OpenTelemetry metrics for prometheus-client, which renders Prometheus' text format.

Names follow OpenTelemetry's rules for Prometheus: dots become underscores, and the unit and `_total` are
appended. OpenTelemetry's own exporter is not used; see findings/otel-prometheus-pairing.sh.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate
from typing import Any

from opentelemetry.sdk.metrics.export import Gauge, Histogram, HistogramDataPoint, Metric, Sum
from prometheus_client import generate_latest
from prometheus_client.core import Metric as MetricFamily
from prometheus_client.registry import Collector

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_UNITS = {"s": "seconds", "By": "bytes", "1": "ratio"}
_INVALID = re.compile(r"[^A-Za-z0-9_]|^(?=\d|$)")
"""Matches where a name needs an underscore: at invalid characters, and before a leading digit."""


class _FamilyCollector(Collector):
    """A collector of one metric family, so that a scrape can yield to the event loop between families."""

    def __init__(self, family: MetricFamily) -> None:
        self._family = family

    def collect(self) -> list[MetricFamily]:
        return [self._family] if self._family.samples else []


def text_of(metric: Metric) -> str:
    """Renders a counter, gauge or histogram in Prometheus' text format; "" if it has no values yet."""
    data, unit = metric.data, _UNITS.get(metric.unit or "", "")
    kind = {Sum: "counter", Gauge: "gauge", Histogram: "histogram"}[type(data)]
    family = MetricFamily(_sanitize(metric.name), metric.description or "", kind, unit)
    if isinstance(data, Histogram):
        for histogram in data.data_points:
            _add_histogram(family, histogram)
    elif isinstance(data, Sum | Gauge):
        name = f"{family.name}_total" if isinstance(data, Sum) else family.name
        for point in data.data_points:
            family.add_sample(name, _labels(point.attributes), point.value)
    return generate_latest(_FamilyCollector(family)).decode()


def info_of(resource: Mapping[str, Any]) -> str:
    """Renders the metric `target_info`, whose labels are the node's OpenTelemetry resource attributes."""
    family = MetricFamily("target", "The node that these metrics are from.", "info")
    family.add_sample("target_info", _labels(resource), 1)
    return generate_latest(_FamilyCollector(family)).decode()


def _add_histogram(family: MetricFamily, point: HistogramDataPoint) -> None:
    labels = _labels(point.attributes)
    for bound, count in zip((*point.explicit_bounds, "+Inf"), accumulate(point.bucket_counts), strict=True):
        family.add_sample(f"{family.name}_bucket", {**labels, "le": str(bound)}, count)
    family.add_sample(f"{family.name}_sum", labels, point.sum)
    family.add_sample(f"{family.name}_count", labels, point.count)


def _labels(attributes: Mapping[str, Any] | None) -> dict[str, str]:
    return {_sanitize(name): str(value) for name, value in (attributes or {}).items()}


@lru_cache(maxsize=1_000)
def _sanitize(name: str) -> str:
    return _INVALID.sub("_", name)
