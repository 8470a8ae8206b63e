"""What the history of an accident shows, and which bounds it misses."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator

from tests.faults.accidents.load import PROBES_PER_SECOND, REFUSABLE
from tests.faults.accidents.run import ENTRIES, AccidentRun
from tests.faults.checkers import acknowledged, attempted
from tests.faults.history import Operation, read_history
from tests.faults.report import logs_with_tracebacks

TITLES = ("without service", "entries kept", "failed probes")
REFUSAL_TITLES = tuple(f"{name} refused" for name in REFUSABLE)


class Outcome:
    """Seconds and failed probes are those of the kind of client that fared worst."""

    def __init__(self, run: AccidentRun) -> None:
        self._run = run
        history = read_history(run.folder / "history.jsonl")
        self.is_complete = bool(attempted(history, "completed"))
        self.has_healed = bool(attempted(history, "healed"))
        start = next((op.start for op in attempted(history, "fault")), math.inf)
        end = next((op.start for op in attempted(history, "end of load")), math.inf)
        probes = [op for op in attempted(history, "probe") if start <= op.start < end]
        self._failures = [op for op in probes if not op.ok]
        self._timelines = {
            client: _timeline([op for op in probes if op.workload == client], start)
            for client in sorted({op.workload for op in probes})
        }
        refusable = [op for op in attempted(history, "refusable") if start <= op.start < end]
        self._refusals = {
            name: _timeline([op for op in refusable if op.workload == name], start) for name in REFUSABLE
        }
        self._errors = Counter(f"{op.workload}: {op.error}" for op in probes + refusable if not op.ok)
        self.seconds = max((line.count("X") for line in self._timelines.values()), default=0)
        self.failed_probes = max(Counter(op.workload for op in self._failures).values(), default=0)
        self.kept_percent = next(
            (100 * op.value / len(ENTRIES) for op in acknowledged(history, "count")), None
        )
        """None if the entries could not be read."""

    def problems(self) -> Iterator[str]:
        """Yields what is wrong regardless of the machine's speed."""
        if not self.is_complete:
            yield "aborted"
            return
        if not self.has_healed:
            yield "does not heal"
        if self.kept_percent is None or self.kept_percent < self._run.accident.min_kept_percent:
            yield "too few entries"
        yield from (f"traceback in {log.name}" for log in logs_with_tracebacks(self._run.folder))

    def misses(self) -> Iterator[str]:
        """Yields the problems, and the bounds of time that are exceeded."""
        yield from self.problems()
        accident = self._run.accident
        max_failed = accident.max_failed_probes
        if max_failed is None:
            max_failed = (accident.max_seconds + 1) * PROBES_PER_SECOND
        if self.seconds > accident.max_seconds:
            yield "down too long"
        elif self.failed_probes > max_failed:
            yield "too many failed probes"

    def cells(self) -> tuple[str, str, str]:
        """Returns the figures under TITLES."""
        if not self.is_complete:
            return "aborted", "", ""
        kept = "unreadable" if self.kept_percent is None else f"{math.floor(self.kept_percent)} %"
        if not self.has_healed and any("X" in line[-3:] for line in self._timelines.values()):
            return "does not return", kept, ""
        return f"{self.seconds} s", kept, f"{self.failed_probes}"

    def refusal_cells(self) -> Iterator[str]:
        """Yields the figures under REFUSAL_TITLES: the seconds in which any probe failed."""
        for line in self._refusals.values():
            seconds = f"{len(line) - line.count('.')} s" + ", to the end" * bool(line[-3:].strip("."))
            yield seconds if self.is_complete else ""

    def explain(self) -> Iterator[str]:
        """Yields each client's timeline, and the most frequent errors."""
        yield f"\n{self._run.folder}: {', '.join(self.misses()) or 'within bounds'}"
        yield from (
            f"{client:>10} {line}" for client, line in (self._timelines | self._refusals).items() if line
        )
        yield from (f"{count:>10} {error}" for error, count in self._errors.most_common(8))
        if not self.is_complete:
            yield (self._run.folder / "clients.log").read_text()[-3_000:]


def _timeline(probes: list[Operation], start: float) -> str:
    """Returns a character for each second: X if most probes that began in it failed, x if some did."""
    results = defaultdict(list)
    for op in probes:
        results[int(op.start - start)].append(op.ok)
    return "".join("." if all(oks) else "X" if 2 * sum(oks) < len(oks) else "x" for oks in results.values())
