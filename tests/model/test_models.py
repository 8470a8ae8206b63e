"""Checks the models exhaustively, and checks that each of their rules is needed. See README.md."""

import subprocess
from pathlib import Path

import pytest

from tests.programs import installed

pytestmark = pytest.mark.slow


def verify(folder: Path, model: str, defines: str, optimization: str) -> str:
    """Returns the report of Spin's verifier, which stops at the first counterexample."""
    source = Path(__file__).with_name(f"{model}.pml")
    generate = (installed("spin"), *(f"-D{each}" for each in defines.split()), "-a", str(source))
    build = (installed("gcc"), "-w", optimization, "-DSAFETY", "-DNOREDUCE", "-o", "pan", "pan.c")
    for command in generate, build:
        subprocess.run(command, cwd=folder, check=True)
    # -E: a run may end anywhere. -b: reaching the depth limit is an error.
    report = subprocess.check_output(("./pan", "-E", "-b", "-n", "-w22"), cwd=folder, text=True)
    print(report)
    return report


@pytest.mark.parametrize(
    ("model", "bounds"),
    [
        ("agreement", "TERMS=3"),
        ("lifelines", ""),
        ("minority", "VOTERS=4"),
        ("minority", "VOTERS=5"),
        ("merge", ""),
        ("delayed_rebalancing", ""),
        ("given_up", ""),
        ("replication", "NODES=3 COPIES=2 WRITES=2 FAULTS=2"),
        pytest.param("replication", "NODES=3 COPIES=2 WRITES=1 FAULTS=3 JOINING=1", marks=pytest.mark.soak),
        pytest.param("replication", "NODES=4 COPIES=3 WRITES=2 FAULTS=1 JOINING=1", marks=pytest.mark.soak),
    ],
)
def test_no_reachable_state_has_an_anomaly(tmp_path: Path, model: str, bounds: str) -> None:
    report = verify(tmp_path, model, bounds, "-O1")
    assert "errors: 0" in report
    assert "Full statespace search" in report
    assert "Search not completed" not in report


@pytest.mark.parametrize(
    ("model", "defines"),
    [
        ("agreement", "NO_MAJORITY"),
        ("agreement", "NO_JOINT_VOTERS"),
        ("agreement", "NO_PROMISE"),
        ("agreement", "NO_DISK_IDENTITY"),
        ("lifelines", "NO_LIFELINE"),
        ("lifelines", "NO_CLOSED_PORT"),
        ("minority", "NO_MINORITY"),
        ("minority", "NO_PATIENCE"),
        ("minority", "NO_CLIENTS"),
        ("minority", "NO_KEPT_VOTES"),
        ("merge", "NO_EDIT_FLAG"),
        ("merge", "NO_SAME_BASE"),
        ("merge", "NO_ORIGINS"),
        ("merge", "NO_COPIES"),
        ("merge", "NO_WINNERS_LIST"),
        ("merge", "NO_WRITTEN_KEYS"),
        ("merge", "NO_FLUSH"),
        ("delayed_rebalancing", "NO_GAPS"),
        ("delayed_rebalancing", "NO_PROCESS"),
        ("delayed_rebalancing", "NO_PURGE"),
        ("delayed_rebalancing", "NO_TEMPORARY_LIST"),
        ("delayed_rebalancing", "NO_SHARING"),
        ("delayed_rebalancing", "NO_TEMPORARY_RANK"),
        ("given_up", "NO_OFFERS"),
        ("given_up", "NO_UNFINISHED_DRAINS"),
        ("given_up", "NO_OWN_LIST"),
        ("given_up", "NO_REPLICAS_LIST"),
        ("given_up", "NO_REPORTS"),
        ("given_up", "NO_COMPLETENESS"),
        ("given_up", "NO_MISSED_KEYS"),
        ("given_up", "NO_SENDER"),
        ("given_up", "NO_WITNESS"),
        ("given_up", "NO_INTENTS"),
        ("given_up", "NO_CLOSED_LOG"),
        ("given_up", "NO_CLOCK"),
        ("replication", "NO_FENCING ANOMALIES=LOST_UPDATE FAULTS=1"),
        ("replication", "NO_RANKS ANOMALIES=LOST_UPDATE FAULTS=1"),
        ("replication", "NO_ABSENCE ANOMALIES=RESURRECTION FAULTS=1 WRITES=1"),
        ("replication", "NO_REVERIFICATION ANOMALIES=RESURRECTION WRITES=1"),
        ("replication", "NO_LANES ANOMALIES=RESURRECTION FAULTS=1 WRITES=1 JOINING=4"),
        ("replication", "NO_ABSENT_SENDERS WRITES=1"),
        ("replication", "NO_POSTPONING ANOMALIES=BEGUN_ANEW FAULTS=1 WRITES=0 JOINING=1"),
        ("replication", "NO_EARLIER_OWNERS WRITES=1 JOINING=1"),
        ("replication", "NO_CONFIRMATION ANOMALIES=STALE_READ FAULTS=1 WRITES=1"),
        ("replication", "NO_OVERWRITE ANOMALIES=LOST_UPDATE"),
        ("replication", "NO_REFUSAL ANOMALIES=BEGUN_ANEW WRITES=0"),
        ("replication", "NO_DEADLINE ANOMALIES=LATE_WRITE FAULTS=0"),
    ],
)
def test_each_rule_prevents_an_anomaly(tmp_path: Path, model: str, defines: str) -> None:
    report = verify(tmp_path, model, defines, "-O0")
    assert "assertion violated" in report
    assert "invalid array index" not in report
