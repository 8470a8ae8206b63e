"""Histograms of durations. Every call adds to one, so they are compiled, unlike the code that reads them."""

from bisect import bisect_left
from collections.abc import Sequence

from cacheservice.telemetry.otel import Labels


class DurationHistogram:
    """A histogram of durations. `boundaries` are the upper bounds of the buckets, in seconds."""

    __slots__ = ("_boundaries", "counts", "total")

    def __init__(self, boundaries: Sequence[float]) -> None:
        self._boundaries = boundaries
        self.counts = [0] * (len(boundaries) + 1)
        self.total = 0.0

    def add(self, seconds: float, weight: int = 1) -> None:
        self.counts[bisect_left(self._boundaries, seconds)] += weight
        self.total += seconds * weight


class DurationHistograms:
    """Histograms with the same boundaries, by their attributes."""

    def __init__(self, boundaries: Sequence[float]) -> None:
        self.boundaries = boundaries
        self.by_labels: dict[Labels, DurationHistogram] = {}

    def of(self, *labels: tuple[str, str | int]) -> DurationHistogram:
        """Returns the histogram for these labels, creating it if needed. Callers must bound the
        cardinality."""
        found = self.by_labels.get(labels)
        if found is None:
            found = self.by_labels[labels] = DurationHistogram(self.boundaries)
        return found
