"""Real nodes that are drained, added, killed or started anew: nothing of it may be noticed."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from cacheservice.testing import NodeProcess, ProcessCluster, wait_until
from cacheservice.v1.cache_pb2 import InvalidateTagRequest, InvalidateTagResponse
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.e2e.load import COPIES, TIMEOUT, Load, all_owners_have, drain, fill
from tests.e2e.processes import FAILOVER, patient_cluster, read_via, settled, stored_versions

StartCluster = Callable[..., ProcessCluster]


@pytest.fixture
def start_cluster(tmp_path: Path) -> Iterator[StartCluster]:
    """Starts so many nodes, with these flags; they end with the test."""
    with ExitStack() as stack:

        def start(count: int, *flags: str, patient: bool = True) -> ProcessCluster:
            cluster = (
                patient_cluster(tmp_path, count, *flags)
                if patient
                else settled(ProcessCluster(count, *flags, folder=tmp_path))
            )
            stack.callback(cluster.kill)
            return cluster

        yield start


def invalidate_tag(node: NodeProcess, tag: str) -> InvalidateTagResponse:
    with grpc.insecure_channel(node.address) as channel:
        return CacheServiceStub(channel).InvalidateTag(InvalidateTagRequest(tag=tag), timeout=TIMEOUT)


@pytest.mark.soak
async def test_a_rolling_restart_is_not_noticed(start_cluster: StartCluster) -> None:
    cluster = start_cluster(5)
    load = Load(cluster.addresses)

    def restart_each() -> None:
        for node in list(cluster.nodes):
            drain(node)
            cluster.add(node.node_id)
        cluster.wait_converged()

    await load.during(restart_each)
    await load.check([node.address for node in cluster.running])


@pytest.mark.soak
async def test_a_rolling_change_of_what_decides_places_is_not_noticed(start_cluster: StartCluster) -> None:
    """Each node is stopped as soon as the one before says that it is ready."""
    cluster = start_cluster(3)
    load = Load(cluster.addresses)

    def change_each() -> None:
        for node in list(cluster.nodes):
            drain(node)
            cluster.add(node.node_id, "--replication-factor", "3", "--vnodes", "64")
        cluster.wait_converged()

    await load.during(change_each)
    await load.check([node.address for node in cluster.running])
    for node in cluster.running:
        topology = node.topology()
        assert (topology.replication_factor, topology.virtual_nodes) == (3, 64)


async def test_growing_and_shrinking_is_not_noticed(start_cluster: StartCluster) -> None:
    cluster = start_cluster(3)
    load = Load(cluster.addresses)

    def grow_and_shrink() -> None:
        cluster.add("n4")
        cluster.add("n5")
        cluster.wait_converged()
        drain(cluster["n4"])
        drain(cluster["n5"])
        cluster.wait_converged()

    await load.during(grow_and_shrink)
    await load.check([node.address for node in cluster.running])


@pytest.mark.soak
async def test_a_killed_node_is_not_missed_and_gets_its_entries_back(start_cluster: StartCluster) -> None:
    cluster = start_cluster(5)
    load = Load(cluster.addresses, copies=COPIES)

    def kill_and_restart() -> None:
        cluster["n2"].kill()
        rest = {node.node_id for node in cluster.running}
        wait_until(lambda: all(node.in_ring() == rest for node in cluster.running), "n2 is known to be dead")
        cluster.add("n2")
        cluster.wait_converged()

    await load.during(kill_and_restart)
    assert set(load.acknowledged) == set(load.keys)
    wait_until(lambda: all_owners_have(cluster.running, load.keys), "both owners of each key have it")
    cluster["n3"].kill()
    await load.check([node.address for node in cluster.running])


async def test_entries_held_only_by_a_drained_node_survive(start_cluster: StartCluster) -> None:
    cluster = start_cluster(3, "--replication-factor", "1")
    keys = [f"key:{number}" for number in range(300)]
    await fill(cluster.addresses, keys)
    held = stored_versions(cluster["n2"], keys)
    assert drain(cluster["n2"]) == len(held) > 0
    for node in cluster.running:
        assert list(read_via(node, keys)) == keys


async def test_an_invalidated_tag_is_gone_everywhere_even_where_it_could_not_be_told(
    start_cluster: StartCluster,
) -> None:
    cluster = start_cluster(5, *FAILOVER, patient=False)  # One of them has to notice that it paused.
    keys = [f"key:{number}" for number in range(100)]
    first, stopped, *_ = cluster.nodes
    await fill(cluster.addresses, keys, "one")
    done = invalidate_tag(first, "one")
    assert (done.removed, list(done.unreachable)) == (len(keys), [])
    assert [read_via(node, keys) for node in cluster.nodes] == [{}] * 5

    await fill(cluster.addresses, keys, "two")
    stopped.pause()
    done = invalidate_tag(first, "two")
    assert list(done.unreachable) == [stopped.node_id]
    assert done.removed == len(keys)
    stopped.resume()
    assert [read_via(node, keys) for node in (stopped, *cluster.nodes)] == [{}] * 6
