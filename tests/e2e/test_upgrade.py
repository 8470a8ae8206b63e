"""A rolling update from an earlier version of the nodes, and back."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cacheservice.testing import ProcessCluster
from tests.e2e.processes import PATIENT
from tests.e2e.test_elasticity import Load, drain

ROOT = Path(__file__).resolve().parents[2]
EARLIER = "e782e0d"
"""The commit to upgrade from; after a release, that of the latest one."""


@pytest.fixture
def earlier(tmp_path: Path) -> Path:
    """The package as it was."""
    folder = tmp_path / "earlier"
    folder.mkdir()
    packed = subprocess.run(
        ["git", "archive", EARLIER, "cacheservice"], cwd=ROOT, capture_output=True, check=False
    )
    if packed.returncode:
        pytest.skip(f"the history here does not reach back to {EARLIER}")
    subprocess.run(["tar", "--extract", "--directory", folder], input=packed.stdout, check=True)
    return folder


@pytest.fixture
def cluster(tmp_path: Path, earlier: Path) -> Iterator[ProcessCluster]:
    cluster = ProcessCluster(3, *PATIENT, source=earlier, folder=tmp_path)
    yield cluster
    cluster.stop()


async def test_an_update_and_its_undoing_are_not_noticed(cluster: ProcessCluster, earlier: Path) -> None:
    load = Load(cluster.addresses)

    def replace(*, by: Path | None) -> None:
        for node in cluster.running:
            drain(node)
            cluster.add(node.node_id, source=by)
        cluster.wait_converged()

    def update_and_undo() -> None:
        replace(by=None)
        assert {member.protocol for member in cluster.running[0].topology().members} == {2}
        replace(by=earlier)

    await load.during(update_and_undo)
    await load.check([node.address for node in cluster.running])
