"""Renders OpenTelemetry metrics in Prometheus' text format.

Names follow OpenTelemetry's rules for Prometheus: dots become underscores, and the unit and `_total` are
appended. OpenTelemetry's own exporter is not used, since pip pairs its 0.42b0 with the SDK 1.46.1, and label
values then get the wrong names. Nor is the renderer of prometheus-client, which takes milliseconds for a
metric with many labels, and cannot pause.
"""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import accumulate
from typing import Any

from opentelemetry.sdk.metrics.export import Gauge, Histogram, HistogramDataPoint, Metric, Sum
from prometheus_client.utils import floatToGoString

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_UNITS = {"s": "seconds", "By": "bytes", "1": "ratio"}
_KINDS = {Sum: "counter", Gauge: "gauge", Histogram: "histogram"}
_INVALID = re.compile(r"[^A-Za-z0-9_]|^(?=\d|$)")
"""Matches where a name needs an underscore: at invalid characters, and before a leading digit."""


def lines_of(metric: Metric) -> Iterator[str]:
    """Yields the lines of a counter, gauge or histogram; none if it has no values yet."""
    data, name, unit = metric.data, _sanitize(metric.name), _UNITS.get(metric.unit or "", "")
    if unit and not name.endswith(f"_{unit}"):
        name += f"_{unit}"
    if isinstance(data, Sum):
        name += "_total"
    if data.data_points:
        yield _header(name, metric.description or "", _KINDS[type(data)])
    if isinstance(data, Histogram):
        for histogram in data.data_points:
            yield from _histogram_lines(name, histogram)
    elif isinstance(data, Sum | Gauge):
        for point in data.data_points:
            yield _line(name, _labels(point.attributes), point.value)


def info_of(resource: Mapping[str, Any]) -> str:
    """Renders the metric `target_info`, whose labels are the node's OpenTelemetry resource attributes."""
    header = _header("target_info", "The node that these metrics are from.", "gauge")
    return header + _line("target_info", _labels(resource), 1)


def _histogram_lines(name: str, point: HistogramDataPoint) -> Iterator[str]:
    labels = _labels(point.attributes)
    for bound, count in zip((*point.explicit_bounds, "+Inf"), accumulate(point.bucket_counts), strict=True):
        yield _line(f"{name}_bucket", sorted([*labels, f'le="{bound}"']), count)
    yield _line(f"{name}_sum", labels, point.sum)
    yield _line(f"{name}_count", labels, point.count)


def _header(name: str, description: str, kind: str) -> str:
    return f"# HELP {name} {_escape(description)}\n# TYPE {name} {kind}\n"


def _line(name: str, labels: list[str], value: float) -> str:
    braces = f"{{{','.join(labels)}}}" if labels else ""
    return f"{name}{braces} {floatToGoString(value)}\n"  # type: ignore[no-untyped-call]


def _labels(attributes: Mapping[str, Any] | None) -> list[str]:
    """Returns `name="value"` for each attribute, sorted. If two get the same name, the last one is kept."""
    values = {_sanitize(name): _escape(str(value)) for name, value in (attributes or {}).items()}
    return [name + '="' + value.replace('"', r"\"") + '"' for name, value in sorted(values.items())]


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


@lru_cache(maxsize=1_000)
def _sanitize(name: str) -> str:
    return _INVALID.sub("_", name)
