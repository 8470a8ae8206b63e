"""Turns a node's cumulative metrics into their changes since the last push, for backends that want these."""

from dataclasses import replace
from typing import Any

from opentelemetry.sdk.metrics.export import AggregationTemporality, Histogram, Metric, NumberDataPoint, Sum


class Deltas:
    """Remembers the last point of each counter and histogram, as long as that series exists."""

    def __init__(self) -> None:
        self._last: dict[str, dict[frozenset[Any], Any]] = {}

    def of(self, metric: Metric) -> Metric:
        data = metric.data
        if not isinstance(data, Sum | Histogram):
            return metric
        before = self._last.get(metric.name, {})
        now = {frozenset((each.attributes or {}).items()): each for each in data.data_points}
        self._last[metric.name] = now
        points = [_since(before.get(labels), point) for labels, point in now.items()]
        changes: Any = {"data_points": points, "aggregation_temporality": AggregationTemporality.DELTA}
        return replace(metric, data=replace(data, **changes))


def _since(last: Any, point: Any) -> Any:
    if last is None:
        return point
    point = replace(point, start_time_unix_nano=last.time_unix_nano)
    if isinstance(point, NumberDataPoint):
        # A counter that has fallen has begun anew, as when its namespace was among the busiest again.
        return replace(point, value=point.value - last.value) if point.value >= last.value else point
    counts = tuple(new - old for new, old in zip(point.bucket_counts, last.bucket_counts, strict=True))
    return replace(point, count=sum(counts), sum=point.sum - last.sum, bucket_counts=counts)
