"""Decides which anomalies break a promise. README.md states the same rules in prose."""

from collections.abc import Iterator
from dataclasses import replace

from tests.faults.checkers import (
    NEAR_CACHE_LAG_SECONDS,
    Anomaly,
    Kind,
    attempted,
    find_anomalies,
    find_outages,
)
from tests.faults.history import Operation
from tests.faults.scenarios import MINORITY_CLIENT, Scenario

GRACE_SECONDS = 1.0
PARTITION_GRACE_SECONDS = 5.0
FAILBACK_SECONDS = 5.0
"""Time after a fault in which a node that has returned takes its keys back."""
READ_LEASE_SECONDS = 1.0
RECOVERY_SECONDS = 10.0

Period = tuple[float, float]

_LOSSES = {Kind.LOST_INCREMENT, Kind.LOST_ELEMENT}
_FORKS = {*_LOSSES, Kind.DUPLICATE_ELEMENT, Kind.TWO_WINNERS}


class Verdict:
    """The anomalies in the history of a scenario, and its longest time without service in seconds."""

    def __init__(self, history: list[Operation], scenario: Scenario, *, strict: bool = False) -> None:
        self._scenario = scenario
        self._strict = strict
        self.faults = attempted(history, "fault")
        self.anomalies = [*find_anomalies(history), *self._find_undone_writes(history)]
        self.longest_outage = 0.0
        for first, last in find_outages(history):
            self.longest_outage = max(self.longest_outage, last.end - first.start)
            if not last.ok or self._recovery_seconds(first.start, last.end) > RECOVERY_SECONDS:
                self.anomalies.append(Anomaly(Kind.LONG_OUTAGE, first, last))

    @property
    def violations(self) -> list[Anomaly]:
        return [anomaly for anomaly in self.anomalies if not self.allows(anomaly)]

    def allows(self, anomaly: Anomaly) -> bool:
        kind, operation, other = anomaly
        scenario = self._scenario
        if kind is Kind.MISDELIVERY:
            return scenario.is_partition and _overlaps(self._faulty_periods(), operation, other or operation)
        if kind is Kind.TWO_LOADERS:  # Only the primary knows a lease, and a fault may change the primary.
            periods = [(fault.start, fault.end + FAILBACK_SECONDS) for fault in self.faults]
            return _overlaps(periods, operation, other or operation)
        if self._strict:
            return False
        if kind is Kind.OLD_READ:
            return self._allows_old_read(operation, other)
        if kind is Kind.MISS:
            return scenario.is_full or not scenario.has_journal
        may_lose = scenario.is_full or scenario.loses_writes
        if may_lose and (kind in _LOSSES or operation.workload == "if_absent"):
            return True  # An evicted or lost key starts anew.
        return kind in _FORKS and any(_overlaps(self._split_periods(), op) for op in (operation, other) if op)

    def _allows_old_read(self, read: Operation, replacement: Operation | None) -> bool:
        scenario = self._scenario
        if not _overlaps(self._faulty_periods(), read):
            return False
        if scenario.has_journal or scenario.has_halves or _overlaps(self._split_periods(), read):
            return True
        # A node that is cut off still reads until its lease ends, which may be after its exclusion.
        lag = NEAR_CACHE_LAG_SECONDS if read.workload == "near" else 0
        is_leased = replacement is not None and read.start <= replacement.end + READ_LEASE_SECONDS + lag
        return is_leased and (scenario.is_partition or scenario.cuts_off)

    def _faulty_periods(self) -> list[Period]:
        """Returns the faults, each with the time that the nodes have to notice its end."""
        grace = PARTITION_GRACE_SECONDS if self._scenario.is_partition else GRACE_SECONDS
        return [(fault.start, fault.end + grace) for fault in self.faults]

    def _split_periods(self) -> list[Period]:
        """Returns the times in which a side without a majority may serve everything."""
        scenario = self._scenario
        if not scenario.is_partition or scenario.has_journal or scenario.has_min_members:
            return []
        return [
            (fault.start + scenario.minority_seconds, fault.end + PARTITION_GRACE_SECONDS)
            for fault in self.faults
            if fault.end - fault.start >= scenario.minority_seconds
        ]

    def _find_undone_writes(self, history: list[Operation]) -> Iterator[Anomaly]:
        """The majority's calls must be exact if those of the minority count as failed: they may be lost."""
        periods = self._split_periods()
        if not periods or not self._scenario.has_sides:
            return
        majority_view = [
            replace(op, error="on the minority")
            if op.client == MINORITY_CLIENT and _overlaps(periods, op)
            else op
            for op in history
        ]
        for kind, operation, other in find_anomalies(majority_view):
            if kind in _FORKS - {Kind.TWO_LOADERS}:  # A load that has failed has still queried.
                yield Anomaly(Kind.UNDONE, operation, other)

    def _recovery_seconds(self, start: float, end: float) -> float:
        """Returns for how much of an outage service was due. A strict majority owes it during faults too."""
        if self._strict and self._scenario.keeps_majority:
            return end - start
        return end - start - sum(max(0, min(end, op.end) - max(start, op.start)) for op in self.faults)


def _overlaps(periods: list[Period], *operations: Operation) -> bool:
    """Whether a period overlaps the time from the first operation to the last."""
    start, end = min(op.start for op in operations), max(op.end for op in operations)
    return any(first <= end and start <= last for first, last in periods)
