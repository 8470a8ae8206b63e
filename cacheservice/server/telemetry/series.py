"""Builds OpenTelemetry SDK metrics from the counters that a node already keeps."""

from collections.abc import Iterator, Mapping
from typing import Any

from opentelemetry.sdk.metrics.export import (
    AggregationTemporality,
    Gauge,
    Histogram,
    HistogramDataPoint,
    Metric,
    NumberDataPoint,
    Sum,
)

from cacheservice.server.telemetry.histograms import DurationHistograms
from cacheservice.telemetry.otel import Labels
from cacheservice.util.scheduler import Scheduler

LabelledValues = Iterator[tuple[Labels, float]]
MetricValues = float | Mapping[Labels, float] | LabelledValues
"""The value of a metric, or its values by their attributes. An iterator is read later, in several steps."""

JOB = "metrics"
POINTS_PER_STEP = 16


class Series:
    """Builds the list of metrics for one scrape or push. Times are in nanoseconds since 1970.

    Metrics follow OpenTelemetry's conventions: names have dots, and units are UCUM codes.
    """

    def __init__(self, started: int, now: int) -> None:
        self._added: list[tuple[Metric, list[Any], Iterator[Any]]] = []
        """Each metric, the list of its points, and the points that are still to be put there."""
        self._started = started
        self._now = now

    def counter(self, name: str, unit: str, description: str, values: MetricValues) -> None:
        """Adds a counter, which only grows while the process runs."""
        self._add(name, unit, description, Sum, self._points(values), AggregationTemporality.CUMULATIVE, True)

    def gauge(self, name: str, unit: str, description: str, values: MetricValues) -> None:
        self._add(name, unit, description, Gauge, self._points(values))

    def histogram(self, name: str, description: str, durations: DurationHistograms) -> None:
        """Adds a histogram metric, omitting label sets that have no measurements yet."""
        points = (
            HistogramDataPoint(
                dict(labels),
                self._started,
                self._now,
                sum(each.counts),
                each.total,
                tuple(each.counts),
                durations.boundaries,
                None,
                None,
            )
            for labels, each in list(durations.by_labels.items())
            if any(each.counts)
        )
        self._add(name, "s", description, Histogram, points, AggregationTemporality.CUMULATIVE)

    async def metrics(self, scheduler: Scheduler) -> list[Metric]:
        """Returns the metrics that were added. Makes their points in short steps."""
        for _, points, pending in self._added:
            await scheduler.pause(JOB)
            for point in pending:
                points.append(point)
                if not len(points) % POINTS_PER_STEP:
                    await scheduler.pause(JOB)
        return [metric for metric, _, _ in self._added]

    def _add(
        self, name: str, unit: str, description: str, kind: type, pending: Iterator[Any], *fields: object
    ) -> None:
        points: list[Any] = []
        self._added.append((Metric(name, description, unit, kind(points, *fields)), points, pending))

    def _points(self, values: MetricValues) -> Iterator[NumberDataPoint]:
        if isinstance(values, int | float):
            values = {(): values}
        return (
            NumberDataPoint(dict(labels), self._started, self._now, value)
            for labels, value in (list(values.items()) if isinstance(values, Mapping) else values)
        )


def by(attribute: str, values: Mapping[str, float]) -> dict[Labels, float]:
    """Converts {name: value} into metric values that have the label `attribute`=name."""
    return {((attribute, name),): value for name, value in values.items()}
