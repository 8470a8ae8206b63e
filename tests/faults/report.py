"""Checks the files of a run, and presents the result."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.faults.checkers import Kind, attempted, check_linearizability
from tests.faults.history import read_history
from tests.faults.run import Run
from tests.faults.verdict import Verdict

EXAMPLES_PER_KIND = 10
_EVENTS = {"query", "unleased query", "subscribed", "received", "gap", "ended"}
_COLUMNS = (
    Kind.OLD_READ,
    Kind.MISS,
    Kind.LOST_INCREMENT,
    Kind.LOST_ELEMENT,
    Kind.DUPLICATE_ELEMENT,
    Kind.TWO_WINNERS,
)


def table_header() -> str:
    titles = ("scenario", "faults", "calls", "errors", *_COLUMNS, "other", "longest outage", "promises")
    return header(*titles)


def header(*titles: object) -> str:
    return row(*titles) + "\n" + "|---" * len(titles) + "|"


def row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def logs_with_tracebacks(folder: Path) -> list[Path]:
    return [log for log in sorted(folder.glob("n*.log")) if b"Traceback" in log.read_bytes()]


class Report:
    def __init__(self, run: Run) -> None:
        self._folder = run.folder
        self._history = read_history(run.folder / "history.jsonl")
        self._verdict = Verdict(self._history, run.scenario, strict=run.strict)
        if run.strict:
            self._verdict.anomalies += check_linearizability(self._history)
        self._logs_with_tracebacks = logs_with_tracebacks(run.folder)
        self.is_complete = bool(attempted(self._history, "completed"))
        self.has_passed = self.is_complete and not self._verdict.violations and not self._logs_with_tracebacks

    def table_row(self) -> str:
        """Returns a Markdown row. A cell counts violations, then all anomalies if some are allowed."""
        verdict = self._verdict
        calls = [op for op in self._history if op.workload != "run" and op.action not in _EVENTS]
        found = Counter(anomaly.kind for anomaly in verdict.anomalies)
        forbidden = Counter(anomaly.kind for anomaly in verdict.violations)

        def count(kind: Kind) -> str:
            return f"{forbidden[kind]}" + (f" ({found[kind]})" if found[kind] > forbidden[kind] else "")

        other = [f"{kind}: {count(kind)}" for kind in found if kind not in _COLUMNS]
        other += [f"traceback in {log.name}" for log in self._logs_with_tracebacks]
        failure = "**broken**" if self.is_complete else "**aborted**"
        return row(
            self._folder.name,
            len(verdict.faults),
            f"{len(calls):,}",
            f"{sum(not op.ok and 'RpcError' not in op.error for op in calls):,}",  # Not those of stubs.
            *map(count, _COLUMNS),
            ", ".join(other) or 0,
            f"{verdict.longest_outage:.1f} s",
            "kept" if self.has_passed else failure,
        )

    def explain(self) -> Iterator[str]:
        """Yields the faults, the errors, and examples of each kind of anomaly with violations first."""
        yield f"\n{self._folder}"
        for op in attempted(self._history, "fault", "stall"):
            yield f"{op.start:.3f} to {op.end:.3f} {op.action} of {op.key}"
        errors = Counter(op.error.partition(":")[0] for op in self._history if not op.ok)
        yield from (f"{name}: {count}" for name, count in errors.most_common())
        anomalies = sorted(self._verdict.anomalies, key=self._verdict.allows)
        for kind in Kind:
            for anomaly in [each for each in anomalies if each.kind is kind][:EXAMPLES_PER_KIND]:
                yield f"{kind}, {'allowed' if self._verdict.allows(anomaly) else 'FORBIDDEN'}:"
                yield from (f"    {op}" for op in (anomaly.operation, anomaly.other) if op)
        for log in self._logs_with_tracebacks:
            yield f"{log.name}: Traceback{log.read_text().partition('Traceback')[2][:3_000]}"
        if not self.is_complete:
            yield (self._folder / "clients.log").read_text()[-3_000:]
