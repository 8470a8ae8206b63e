"""Measurements of the load generator: per process and second, and in total."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from cacheservice.errors import CacheServiceError
from cacheservice.tools.loadgen.histogram import Histogram, Latencies, cell

_MAX_MESSAGE_CHARACTERS = 200


def _latencies() -> Latencies:
    return defaultdict(int)


@dataclass(slots=True)
class Interval:
    """Latencies and error counts that one load process recorded in about one second."""

    seconds: float = 0.0
    latencies: dict[str, Latencies] = field(default_factory=lambda: defaultdict(_latencies))
    """Latencies by kind of operation, including failed ones."""
    start_delays: Latencies = field(default_factory=_latencies)
    """Delays between the moments when operations were due and when they started."""
    misses: int = 0
    """Number of keys for which gets found no value, or had to load it."""
    loads: int = 0
    """Number of calls of the loader, including refreshes in the background."""
    failed: Counter[str] = field(default_factory=Counter)
    """Number of failed operations by kind."""
    errors: Counter[str] = field(default_factory=Counter)
    """Number of failed operations by reason."""
    messages: dict[str, str] = field(default_factory=dict)
    """First error message for each reason."""
    processor_seconds: float = 0.0
    """CPU time of the process, with all its threads."""
    not_started: int = 0
    """Number of operations that were due at the end but had not started. Only the last interval has it."""
    is_last: bool = False

    def record_latency(self, kind: str, seconds: float) -> None:
        self.latencies[kind][cell(seconds)] += 1

    def record_start_delay(self, seconds: float) -> None:
        self.start_delays[cell(seconds)] += 1

    def record_error(self, kind: str, error: CacheServiceError) -> None:
        reason = error.reason or "UNKNOWN"
        self.failed[kind] += 1
        self.errors[reason] += 1
        self.messages.setdefault(reason, error.message[:_MAX_MESSAGE_CHARACTERS])


@dataclass(frozen=True, slots=True)
class Second:
    """About a second of the load: when it ended, operations per second, and latencies in milliseconds."""

    ended: float
    rate: float
    p50: float
    p99: float
    max: float
    failed: int
    count: int
    """Number of operations, including failed ones."""
    loads: int


class Report:
    """Combines the intervals of `processes` processes, which may arrive in any order among processes."""

    def __init__(self, processes: int) -> None:
        self.histograms: dict[str, Histogram] = {}
        self.start_delays = Histogram()
        self.failed: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.messages: dict[str, str] = {}
        self.misses = 0
        """Number of keys for which gets found no value."""
        self.not_started = 0
        self.series: list[Second] = []
        self._seconds = [0.0] * processes
        self._processor_seconds = [0.0] * processes
        self._waiting: list[list[Interval]] = [[] for _ in range(processes)]

    @property
    def seconds(self) -> float:
        """Duration of the measurement, until the last operation completed."""
        return max(self._seconds)

    @property
    def count(self) -> int:
        """Number of operations, including failed ones."""
        return sum(histogram.count for histogram in self.histograms.values())

    @property
    def rate(self) -> float:
        """Operations per second, without failed ones."""
        return (self.count - self.failed.total()) / self.seconds if self.seconds else 0.0

    @property
    def process_share(self) -> float:
        """CPU time per second of the busiest process; above 1 if several of its threads are busy."""
        spent = zip(self._processor_seconds, self._seconds, strict=True)
        return max(processor / seconds if seconds else 0.0 for processor, seconds in spent)

    def add(self, process: int, interval: Interval) -> None:
        for kind, latencies in interval.latencies.items():
            self.histograms.setdefault(kind, Histogram()).add(latencies)
        self.start_delays.add(interval.start_delays)
        self.failed += interval.failed
        self.errors += interval.errors
        self.messages = interval.messages | self.messages
        self.misses += interval.misses
        self.not_started += interval.not_started
        self._seconds[process] += interval.seconds
        self._processor_seconds[process] += interval.processor_seconds
        self._waiting[process].append(interval)
        if all(self._waiting):
            self._end_second([intervals.pop(0) for intervals in self._waiting])

    def _end_second(self, together: list[Interval]) -> None:
        histogram = Histogram()
        for interval in together:
            for latencies in interval.latencies.values():
                histogram.add(latencies)
        seconds = max(interval.seconds for interval in together)
        if not seconds:
            return
        p50, p99 = histogram.at((50, 99)).values()
        failed = sum(interval.failed.total() for interval in together)
        before = self.series[-1].ended if self.series else 0.0
        rate = (histogram.count - failed) / seconds
        loads = sum(interval.loads for interval in together)
        self.series.append(
            Second(before + seconds, rate, p50, p99, histogram.max, failed, histogram.count, loads)
        )
