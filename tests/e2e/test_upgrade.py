"""A rolling update from an earlier version of the nodes, and back."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cacheservice.client import Client
from tests.e2e.processes import ClusterProcesses, NodeProcess, free_port
from tests.e2e.test_elasticity import Load, drain

ROOT = Path(__file__).resolve().parents[2]
EARLIER = "0ac7ca5"
"""A commit whose nodes do not announce their protocol yet."""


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


async def test_single_operations_while_a_node_is_replaced_by_a_later_version(
    earlier: Path, tmp_path: Path
) -> None:
    """The earlier one knows no batches of them, and gets a call for each."""
    listen = f"127.0.0.1:{free_port()}"
    async with Client(listen, timeout=20) as cache:
        for version, source in (("earlier", earlier), ("this", None)):
            folder = tmp_path / f"{version} version"
            folder.mkdir()
            node = NodeProcess(folder, "n1", listen=listen, source=source)
            try:
                await asyncio.to_thread(node.wait_ready)
                counts = await asyncio.gather(*(cache.incr("n") for _ in range(50)))
                assert sorted(counts) == list(range(1, 51))
                assert await cache.set("k", b"v", if_absent=True)
                assert await cache.touch("k", 60)
                assert (await cache.lookup("k")).value == b"v"
                assert cache._router().stream("k").takes_operations == (source is None)
            finally:
                await asyncio.to_thread(node.stop)


@pytest.fixture
def cluster(tmp_path: Path, earlier: Path) -> Iterator[ClusterProcesses]:
    cluster = ClusterProcesses(tmp_path, 3, source=earlier)
    yield cluster
    cluster.stop()


@pytest.mark.slow
async def test_an_update_and_its_undoing_are_not_noticed(cluster: ClusterProcesses, earlier: Path) -> None:
    load = Load(cluster.addresses)

    def replace(*, by: Path | None) -> None:
        for node in cluster.running:
            drain(node)
            cluster.add(node.node_id, source=by)
        cluster.wait_whole()

    def update_and_undo() -> None:
        replace(by=None)
        assert {member.protocol for member in cluster.running[0].topology().members} == {1}
        replace(by=earlier)

    await load.during(update_and_undo)
    await load.check([node.address for node in cluster.running])
