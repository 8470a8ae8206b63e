"""A short run of `make accidents`. Durations depend on the machine, so only that command checks them."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.network import require_privileges
from tests.faults.accidents.outcome import Outcome
from tests.faults.accidents.run import AccidentRun


@pytest.mark.soak
@pytest.mark.network
def test_the_survivor_of_three_serves_and_keeps_its_entries(tmp_path: Path) -> None:
    require_privileges()
    run = AccidentRun("two-vanish", tmp_path)
    subprocess.run(
        [sys.executable, "-m", "tests.faults.accidents", run.label, f"--output={tmp_path}"], check=False
    )
    outcome = Outcome(run)
    assert not list(outcome.problems()), "\n".join(outcome.explain())
