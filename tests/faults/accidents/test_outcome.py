from pathlib import Path

import pytest

from tests.faults.accidents.load import PROBES_PER_SECOND
from tests.faults.accidents.outcome import Outcome
from tests.faults.accidents.run import ENTRIES, AccidentRun
from tests.faults.history import Operation, to_json_lines

WELL = ("healed", "completed")


def outcome_of(
    folder: Path, name: str, failures: list[int], kept: float | None, events: tuple[str, ...] = WELL
) -> Outcome:
    """`failures` are the failed probes of the Redis port in each second. Those of the Python client work."""
    history = [Operation("run", event, "", 0, 0) for event in ("fault", *events)]
    history.append(Operation("run", "count", "", 0, 0, round((kept or 0) * len(ENTRIES))))
    history[-1].error = "Unavailable" if kept is None else ""
    for second, failed in enumerate(failures):
        for number in range(PROBES_PER_SECOND):
            time = second + number / PROBES_PER_SECOND
            history.append(Operation("python", "probe", "", time, time))
            history.append(
                Operation("redis-port", "probe", "", time, time, error="Error" * (number < failed))
            )
    run = AccidentRun(name, folder)
    run.folder.mkdir()
    (run.folder / "history.jsonl").write_text(to_json_lines(history))
    return Outcome(run)


@pytest.mark.parametrize(
    ("name", "failures", "kept", "cells", "misses"),
    [
        ("two-killed", [10] * 5 + [5, 0], 0.6, ("5 s", "60 %", "55"), []),
        ("two-killed", [6] * 6 + [0], 0.6, ("6 s", "60 %", "36"), ["down too long"]),
        ("two-killed", [3] * 21 + [0], 0.6, ("0 s", "60 %", "63"), ["too many failed probes"]),
        ("two-killed", [0], 0.599, ("0 s", "59 %", "0"), ["too few entries"]),
        ("dead-seed", [0], None, ("0 s", "unreadable", "0"), ["too few entries"]),
        ("stalls", [1, 0], 1, ("0 s", "100 %", "1"), ["too many failed probes"]),
    ],
)
def test_an_outcome_reports_the_bounds_that_it_misses(
    tmp_path: Path,
    name: str,
    failures: list[int],
    kept: float | None,
    cells: tuple[str, ...],
    misses: list[str],
) -> None:
    outcome = outcome_of(tmp_path, name, failures, kept)
    assert (outcome.cells(), list(outcome.misses())) == (cells, misses)


@pytest.mark.parametrize(("event", "problem"), [("completed", "does not heal"), ("healed", "aborted")])
def test_a_run_must_heal_and_complete(tmp_path: Path, event: str, problem: str) -> None:
    assert list(outcome_of(tmp_path, "two-vanish", [0], 1, (event,)).problems()) == [problem]


def test_refused_locks_and_noeviction_keys_are_counted_apart(tmp_path: Path) -> None:
    outcome_of(tmp_path, "two-vanish", [0] * 6, 1)
    run = AccidentRun("two-vanish", tmp_path)
    probes = [
        Operation(name, "refusable", "", time, time, error="Error" * (time in failed))
        for name, failed in (("locks", (0, 0.5, 2)), ("noeviction", (4, 5.5)))
        for time in (half / 2 for half in range(12))
    ]
    with (run.folder / "history.jsonl").open("a") as history:
        history.write(to_json_lines(probes))
    outcome = Outcome(run)
    assert list(outcome.refusal_cells()) == ["2 s", "2 s, to the end"]
    assert (outcome.cells(), list(outcome.misses())) == (("0 s", "100 %", "0"), [])
