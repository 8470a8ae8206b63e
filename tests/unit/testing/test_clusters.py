"""LocalCluster and ProcessCluster, used as docs/guides/testing.md describes."""

import errno
import socket
import sys
import threading
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from cacheservice import Client, SyncClient
from cacheservice.errors import CacheServiceError
from cacheservice.testing import LocalCluster, ProcessCluster, free_port, wait_until
from cacheservice.util.address import split_address

pytestmark = pytest.mark.usefixtures("ignore_stalls")
ENTRIES = {f"key:{number}": b"value" for number in range(50)}


@pytest.mark.slow
def test_a_cluster_in_a_thread_replicates_at_once_and_leaves_nothing_running() -> None:
    with LocalCluster(3) as cluster, SyncClient(cluster.addresses, timeout=30) as cache:
        addresses = cluster.addresses
        assert {cache.set(key, value).replicas for key, value in ENTRIES.items()} == {2}
    assert "LocalCluster" not in [thread.name for thread in threading.enumerate()]
    for address in addresses:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(split_address(address))


async def test_an_added_node_takes_over_from_a_removed_one() -> None:
    async with LocalCluster() as cluster:
        async with Client(cluster.addresses, timeout=30) as cache:
            await cache.set_many(ENTRIES)
        with pytest.raises(ValueError, match="already running"):
            await cluster.add("n1")
        await cluster.add("n2")
        await cluster.remove("n1")
        await cluster.wait_converged()
        async with Client(cluster.addresses, timeout=30) as cache:
            assert await cache.get_many(ENTRIES) == ENTRIES


def test_the_environment_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CACHESERVICE_MAX_MEMORY", "invalid")
    with LocalCluster() as cluster:
        assert cluster.addresses


@pytest.mark.parametrize("kind", [LocalCluster, ProcessCluster])
def test_a_misspelt_setting_is_refused(kind: type[LocalCluster | ProcessCluster]) -> None:
    with pytest.raises(ValueError, match="max_memroy"), kind(max_memroy="1MiB"):
        pass


def test_a_failed_start_stops_the_nodes_that_were_running() -> None:
    port = free_port()
    with pytest.raises(OSError, match=str(port)), LocalCluster(2, listen=f"127.0.0.1:{port}"):
        pass
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


@pytest.mark.slow
def test_entries_survive_a_node_that_is_killed_restarted_and_paused() -> None:
    namespaces = {"key": {"default_ttl_seconds": 3_600}}
    with ProcessCluster(2, replication_timeout_seconds=20, namespaces=namespaces) as cluster:
        node, addresses = cluster["n1"], cluster.addresses
        with SyncClient(addresses, timeout=30) as cache:
            cache.set_many(ENTRIES)
            wait_until(lambda: cluster["n2"].stats().entries == len(ENTRIES), "n2 has all replicas")
            node.kill()
            assert cache.get_many(ENTRIES) == ENTRIES
        node.restart()
        assert cluster.addresses == addresses
        node.pause()
        with SyncClient(node.address, timeout=0.2) as cache, pytest.raises(CacheServiceError):
            cache.get("key:1")
        node.resume()
        wait_until(lambda: node.stats().entries == len(ENTRIES), "n1 has its entries back")
    assert not cluster.running
    assert not node.log.exists()


ABANDONS_A_NODE = """
import sys, threading
from cacheservice.testing import ProcessCluster

clusters = []
starting = threading.Thread(target=lambda: clusters.append(ProcessCluster(1, folder=sys.argv[1])))
starting.start()
starting.join()
clusters[0]["n1"].stats()
clusters[0]["n1"].pause()
print(*clusters[0].addresses, flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_a_paused_node_ends_with_a_test_that_is_killed(tmp_path: Path) -> None:
    def is_closed() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) == errno.ECONNREFUSED

    with Popen((sys.executable, "-c", ABANDONS_A_NODE, tmp_path), stdin=PIPE, stdout=PIPE, text=True) as test:
        assert test.stdout is not None
        address = split_address(test.stdout.readline().strip())
        assert not is_closed()
        test.kill()
    wait_until(is_closed, "the node has ended")
