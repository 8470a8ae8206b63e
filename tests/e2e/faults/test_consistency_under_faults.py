"""Short runs of `make faults`, and its model of linearizability."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.network import require_privileges
from tests.faults.checkers import Kind, check_linearizability, find_porcupine
from tests.faults.handmade import history_of
from tests.faults.report import Report
from tests.faults.run import Run


@pytest.fixture(autouse=True)
def porcupine(tool: Callable[[str], str]) -> str:
    return find_porcupine() or tool("porcupine")


@pytest.mark.network
@pytest.mark.parametrize(
    ("scenario", "strict"), [pytest.param("pause-0.8", False, marks=pytest.mark.soak), ("partition-4", True)]
)
def test_the_promises_are_kept(tmp_path: Path, scenario: str, strict: bool) -> None:
    require_privileges()
    run = Run(scenario, 10, tmp_path, strict)
    options = [f"--seconds={run.seconds}", f"--output={tmp_path}", *["--strict"] * strict]
    done = subprocess.run([sys.executable, "-m", "tests.faults", scenario, *options], check=False)
    assert done.returncode == 0, "\n".join(Report(run).explain())


@pytest.mark.parametrize(
    ("workload", "calls", "is_linearizable"),
    [
        ("register", "set 1, set 2 & get 1, get?, delete, get 0", True),
        ("register", "set 1, set? 2, get 1, get 2", True),
        ("register", "set 1, set? 2, get 2, get 1", False),
        ("register", "delete?, set 1, get 0", True),
        ("register", "delete?, set 1, get 0, set 2, get 0", False),
        ("counter", "incr 2 & incr 1, incr?, incr 3, final 4", True),
        ("counter", "incr 2, incr?", False),
        pytest.param("counter", "incr?, " * 100 + "incr 50, incr 49", False, id="many failed increments"),
        ("if_absent", "claim?, claim 0, claim 0", True),
        ("if_absent", "claim 0, claim 1", False),
        ("if_absent", "claim?, claim 1, claim 1", False),
    ],
)
def test_porcupine_flags_only_histories_that_are_not_linearizable(
    workload: str, calls: str, is_linearizable: bool
) -> None:
    found = [anomaly.kind for anomaly in check_linearizability(history_of(workload, calls))]
    assert found == ([] if is_linearizable else [Kind.NOT_LINEARIZABLE])
