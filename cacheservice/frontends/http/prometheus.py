"""Writes metrics in Prometheus' text format.

Names follow the translation that OpenTelemetry specifies for Prometheus: dots become underscores, and the
unit and `_total` are appended. The exporter that exists for this keeps metrics in a registry of its own, and
pip combines it with versions of the SDK that it does not fit: it then confuses the names of labels.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Any

from opentelemetry.sdk.metrics.export import Gauge, Histogram, HistogramDataPoint, Metric, Sum

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_UNITS = {"s": "seconds", "By": "bytes", "1": "ratio"}
_NO_NAME = re.compile(r"[^A-Za-z0-9_]|^(?=\d|$)")
"""What becomes an underscore: invalid characters, and the start of names that begin with a digit."""
_ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})
_HELP_ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n"})


def text_of(metric: Metric) -> str:
    """Returns the lines of one metric; none if it has no values yet."""
    data = metric.data
    if not data.data_points:
        return ""
    name = name_of(metric)
    if isinstance(data, Histogram):
        kind, lines = "histogram", [line for point in data.data_points for line in _histogram(name, point)]
    elif isinstance(data, Sum | Gauge):
        kind = "counter" if isinstance(data, Sum) else "gauge"
        lines = [f"{name}{_labels(point.attributes)} {_number(point.value)}" for point in data.data_points]
    else:
        raise TypeError(f"{metric.name} has a kind that is not used here")
    description = (metric.description or "").translate(_HELP_ESCAPES)
    return "\n".join((f"# HELP {name} {description}", f"# TYPE {name} {kind}", *lines, ""))


def name_of(metric: Metric) -> str:
    """Returns the metric's name in Prometheus."""
    name = _valid(metric.name)
    unit = _UNITS.get(metric.unit or "", "")
    if unit and not name.endswith(f"_{unit}"):
        name += f"_{unit}"
    return f"{name}_total" if isinstance(metric.data, Sum) else name


def info_of(resource: Mapping[str, Any]) -> str:
    """Returns the metric `target_info`, whose labels describe the process."""
    report = "# HELP target_info The node that these metrics are from.\n# TYPE target_info gauge\n"
    return f"{report}target_info{_labels(resource)} 1\n"


def _histogram(name: str, point: HistogramDataPoint) -> Iterator[str]:
    bounds: Sequence[str] = [*map(_number, point.explicit_bounds), "+Inf"]
    labels = _labels(point.attributes)
    before = f"{labels[:-1]}," if labels else "{"
    for bound, count in zip(bounds, accumulate(point.bucket_counts), strict=True):
        yield f'{name}_bucket{before}le="{bound}"}} {count}'
    yield f"{name}_sum{labels} {_number(point.sum)}"
    yield f"{name}_count{labels} {point.count}"


def _labels(attributes: Mapping[str, Any] | None) -> str:
    if not attributes:
        return ""
    labels = {_valid(name): str(value).translate(_ESCAPES) for name, value in attributes.items()}
    pairs = ",".join(f'{name}="{value}"' for name, value in labels.items())
    return f"{{{pairs}}}"


@lru_cache(maxsize=1_000)
def _valid(name: str) -> str:
    return _NO_NAME.sub("_", name)


def _number(value: float) -> str:
    return repr(value) if isinstance(value, float) else str(value)
