"""Measurements of one process in about a second."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from cacheservice.errors import CacheServiceError
from cacheservice.tools.loadgen.histogram import Latencies, cell

_MOST_MESSAGE_CHARACTERS = 200


def _latencies() -> Latencies:
    return defaultdict(int)


@dataclass(slots=True)
class Interval:
    """Counts between two moments."""

    seconds: float = 0.0
    latencies: dict[str, Latencies] = field(default_factory=lambda: defaultdict(_latencies))
    """Latencies by kind of operation, including failed ones."""
    start_delays: Latencies = field(default_factory=_latencies)
    """Delays between the moments when operations were due and when they started."""
    misses: int = 0
    """Number of keys for which gets found no value, or had to load it."""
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

    def took(self, kind: str, seconds: float) -> None:
        self.latencies[kind][cell(seconds)] += 1

    def began_late(self, seconds: float) -> None:
        self.start_delays[cell(seconds)] += 1

    def failed_with(self, kind: str, error: CacheServiceError) -> None:
        reason = error.reason or "UNKNOWN"
        self.failed[kind] += 1
        self.errors[reason] += 1
        self.messages.setdefault(reason, error.message[:_MOST_MESSAGE_CHARACTERS])
