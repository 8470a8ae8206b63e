"""Decides which anomalies break a promise. README.md states the same rules in prose."""

from __future__ import annotations

from tests.faults.checkers import Anomaly, Kind, attempted, find_anomalies, find_outages
from tests.faults.history import Operation
from tests.faults.scenarios import Scenario

GRACE_SECONDS = 1.0
PARTITION_GRACE_SECONDS = 5.0
RECOVERY_SECONDS = 10.0

_LOSSES = {Kind.LOST_INCREMENT, Kind.LOST_ELEMENT}
_FORKS = {*_LOSSES, Kind.DUPLICATE_ELEMENT, Kind.TWO_WINNERS, Kind.TWO_LOADERS}


class Verdict:
    """The anomalies in the history of a scenario, and its longest time without service in seconds."""

    def __init__(self, history: list[Operation], scenario: Scenario, *, strict: bool = False) -> None:
        self._scenario = scenario
        self._strict = strict
        self.faults = attempted(history, "fault")
        self.anomalies = list(find_anomalies(history))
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
        spans_partition = scenario.is_partition and self._spans_fault(operation, other or operation)
        if kind is Kind.MISDELIVERY:
            return spans_partition
        if self._strict:
            return False
        if kind is Kind.OLD_READ:
            return self._spans_fault(operation)
        if kind is Kind.MISS:
            return scenario.is_full or not scenario.has_journal
        may_lose = scenario.is_full or scenario.loses_writes
        if may_lose and (kind in _LOSSES or operation.workload == "if_absent"):
            return True  # An evicted or lost key starts anew.
        return kind in _FORKS and spans_partition and scenario.hosts == 2  # Only equal halves both serve.

    def _spans_fault(self, *operations: Operation) -> bool:
        """Whether a fault or its grace period overlaps the time from the first operation to the last."""
        grace = PARTITION_GRACE_SECONDS if self._scenario.is_partition else GRACE_SECONDS
        start, end = min(op.start for op in operations), max(op.end for op in operations)
        return any(fault.start <= end and start <= fault.end + grace for fault in self.faults)

    def _recovery_seconds(self, start: float, end: float) -> float:
        """Returns for how much of an outage service was due. A strict majority owes it during faults too."""
        if self._strict and self._scenario.keeps_majority:
            return end - start
        return end - start - sum(max(0, min(end, op.end) - max(start, op.start)) for op in self.faults)
