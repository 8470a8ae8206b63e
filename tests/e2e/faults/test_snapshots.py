"""Real clusters whose processes all end at once, and are started again."""

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from cacheservice.client import SyncClient
from cacheservice.errors import Unavailable
from cacheservice.testing import NodeProcess, ProcessCluster, free_port
from cacheservice.testing.processes import wait_until
from tests.e2e.processes import patient_cluster, settled, wait_settled
from tests.unit.persistence.lives import contents, fill

VALUES = {f"key:{number}": f"{number}".encode() * 200 for number in range(5_000)}


@contextmanager
def started(folder: Path, *flags: str) -> Iterator[ProcessCluster]:
    """Three nodes, which are killed in the end."""
    folder.mkdir()
    cluster = patient_cluster(folder, 3, *flags)
    try:
        yield cluster
    finally:
        cluster.kill()


def test_restarted_nodes_are_ready_without_one_that_stays_away(tmp_path: Path) -> None:
    with started(tmp_path / "logs", "--data-dir", str(tmp_path / "data")) as cluster:
        with SyncClient(cluster.addresses, timeout=30) as client:
            client.set_many(VALUES)
        assert cluster.stop() == [0, 0, 0]
        for node in cluster.nodes[1:]:
            node.restart(wait=False)
        for node in cluster.nodes[1:]:
            node.wait_ready()
            assert "may have entries for this node" not in node.log.read_text()
        with SyncClient([node.address for node in cluster.nodes[1:]], timeout=30) as client:
            assert client.get_many(list(VALUES)) == VALUES


@pytest.mark.parametrize("nodes", [2, pytest.param(3, marks=pytest.mark.soak)])
def test_nodes_that_restart_bring_back_what_a_paused_one_has_missed(tmp_path: Path, nodes: int) -> None:
    def entries(value: bytes, *kinds: str) -> dict[str, bytes]:
        return {f"{kind}:{number}": value for kind in kinds for number in range(50)}

    def serves_old_values() -> bool:
        with suppress(Unavailable):
            return b"old" in [client.get(key) for key in entries(b"", "deleted")]
        return False

    old = entries(b"old", "deleted", "replaced", "invalidated", "later", "kept")
    flags = "--data-dir", str(tmp_path / "data"), "--drain-seconds", "1"
    with settled(ProcessCluster(nodes, *flags, folder=tmp_path)) as cluster:
        *stopping, paused = cluster.nodes
        with SyncClient(stopping[0].address, timeout=30, routing="proxy") as client:
            client.set_many(old)
            paused.pause()
            client.set_many(entries(b"new", "replaced", "added"))
            client.delete_many(list(entries(b"", "deleted")))
            client.invalidate_prefix("invalidated:")
        for node in stopping:
            node.signal(signal.SIGTERM)
        assert [node.wait() for node in stopping] == [0] * len(stopping)
        paused.resume()
        with SyncClient(paused.address, timeout=30, routing="proxy") as client:
            wait_until(serves_old_values, "the node to serve alone")
            client.delete_many(list(entries(b"", "later")))
            client.set_many(entries(b"new", "apart"))
            for node in stopping:
                node.restart(wait=False)
            for node in stopping:
                node.wait_ready()
            wait_settled(cluster.nodes)
            found = client.get_many([*old, *entries(b"", "added", "apart")])
        assert found == entries(b"old", "kept") | entries(b"new", "replaced", "added", "apart")


def test_nodes_whose_drains_run_out_of_time_bring_their_entries_back(tmp_path: Path) -> None:
    values = {key: os.urandom(1_000) for key in list(VALUES)[:600]}
    deleted, replaced = list(values)[::10], dict.fromkeys(list(values)[1::10], b"new")
    flags = "--data-dir", str(tmp_path / "data"), "--drain-seconds", "1", "--handoff-rate", "64KiB"
    with settled(ProcessCluster(3, *flags, folder=tmp_path)) as cluster:
        staying, *stopping = cluster.nodes
        with SyncClient(staying.address, timeout=30, routing="proxy") as client:
            client.set_many(values)
            for node in stopping:
                node.signal(signal.SIGTERM)
            assert [node.wait() for node in stopping] == [0, 0]
            assert len(client.get_many(list(values))) < len(values)
            client.delete_many(deleted)
            client.set_many(replaced)
            client.invalidate_prefix("key:14")
            for node in stopping:
                node.restart(wait=False)
            wait_settled(cluster.nodes)
            found = client.get_many(list(values))
        gone = {*deleted, *(key for key in values if key.startswith("key:14"))}
        assert found == {key: value for key, value in (values | replaced).items() if key not in gone}


@pytest.mark.parametrize("fault", ["unwritable folder", "damaged file of a worker"])
def test_a_node_that_cannot_use_its_files_says_so_and_exits(tmp_path: Path, fault: str) -> None:
    folder = tmp_path / "data" / ("n1-w0" if "worker" in fault else "n1")
    asyncio.run(fill(folder.parent, node_id=folder.name))
    flags = ["--data-dir", str(folder.parent)]
    if "worker" in fault:
        flags += ["--workers", "2"]
        named = max(folder.glob("*.snapshot"))
        with named.open("r+b") as file:
            file.seek(60)
            file.write(b"rot")
    else:
        named = folder
        folder.chmod(0o500)
    before = contents(folder)
    # Root may write everywhere, unless it gives up that right.
    prefix = ("setpriv", "--bounding-set=-dac_override") if os.geteuid() == 0 else ()
    node = NodeProcess(tmp_path, "n1", *flags, listen=f"127.0.0.1:{free_port(2)}", prefix=prefix)
    try:
        assert node.wait() == 1
    finally:
        node.kill()
        folder.chmod(0o700)
    [error] = [line for line in node.log.read_text().splitlines() if line.startswith("error: ")]
    assert "cannot start" in error
    assert str(named) in error
    assert "Traceback" not in node.log.read_text()
    assert contents(folder) == before


def test_a_stopped_node_exits_although_its_disk_hangs(tmp_path: Path) -> None:
    flags = ("--data-dir", str(tmp_path / "data"), "--drain-seconds", "0")
    node = NodeProcess(tmp_path, "n1", *flags, module="tests.e2e.faults.hung_disk_node")
    try:
        node.wait_ready()
        node.signal(signal.SIGUSR1)
        assert node.stop() == 1
    finally:
        node.kill()
    assert "exiting without them" in node.log.read_text().splitlines()[-1]
