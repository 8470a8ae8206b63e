"""The contract from another language: stubs as a Go user generates them, and a program that uses them."""

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from cacheservice.client.cluster.placement import ring_of
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from cacheservice.v1.cache_pb2 import DeleteRequest, GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from cacheservice.v1.cluster_pb2 import Topology
from tests.e2e.go_program import BUILD_SECONDS, built, run
from tests.e2e.processes import patient_cluster

KEY = "go:greeting"
pytestmark = pytest.mark.timeout(2 * BUILD_SECONDS)


@pytest.fixture(scope="module")
def program(tool: Callable[[str], str], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Go program, built from a copy in which the stubs are generated."""
    tools = {Path(tool(name)).parent for name in ("protoc-gen-go", "protoc-gen-go-grpc")}
    if shutil.which("go") is None:
        pytest.skip("Go is not installed")
    return built(tmp_path_factory.mktemp("go") / "go_client", tools.pop())


def test_a_go_program_uses_the_cluster(program: Path, shared_cluster: ProcessCluster) -> None:
    topology = shared_cluster.nodes[0].topology()
    owner, *others = _nodes_of(KEY, topology)
    address = {member.node_id: member.address for member in topology.members}
    output = run(
        [str(program), *(address[node] for node in others)], program.parent, None, 2 * DEADLINE_SECONDS
    )
    summary = json.loads(output)
    version = summary.pop("version")
    assert summary == {
        "key": KEY,
        "outcome": "GET_OUTCOME_HIT",
        "value": "hello from Go",
        "replicas": 2,
        "served_by": owner,
        "hops": 1,
        "batch": ["value of go:one", "value of go:two", "value of go:three", "-"],
        "exchange": ["4", "5", "-"],
        "refused": {
            "code": "InvalidArgument",
            "message": "ttl_seconds must be a number from 0 to 315360000, got -1.0",
            "reason": "INVALID_ARGUMENT",
            "domain": "cacheservice",
            "field": "ttl_seconds",
        },
    }

    with grpc.insecure_channel(address[owner]) as channel:
        stub = CacheServiceStub(channel)
        read = stub.Get(GetRequest(key=KEY), timeout=DEADLINE_SECONDS)
        assert (read.value, read.version) == (b"hello from Go", version)
        stub.Delete(DeleteRequest(key=KEY), timeout=DEADLINE_SECONDS)


@pytest.fixture
def five_nodes(tmp_path: Path) -> Iterator[ProcessCluster]:
    cluster = patient_cluster(tmp_path, 5)
    yield cluster
    cluster.kill()


@pytest.mark.soak
def test_a_load_in_go_does_not_notice_that_a_node_is_killed_and_started_anew(
    program: Path, five_nodes: ProcessCluster
) -> None:
    """The program tries the next node when one is UNAVAILABLE, and nothing else."""
    with subprocess.Popen(
        [str(program), "exercise", *five_nodes.addresses],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as load:
        assert load.stdin is not None
        assert load.stdout is not None
        try:
            operations = [load.stdout.readline() for _ in range(4)]
            five_nodes["n2"].kill()
            operations += [load.stdout.readline() for _ in range(4)]
            rest = {node.node_id for node in five_nodes.running}
            wait_until(lambda: all(node.in_ring() == rest for node in five_nodes.running), "n2 is dead")
            five_nodes.add("n2")
            five_nodes.wait_converged()
            operations += [load.stdout.readline() for _ in range(4)]
            output, _ = load.communicate("\n", timeout=DEADLINE_SECONDS)
        finally:
            load.kill()
    assert all(operations)
    report = json.loads(output.splitlines()[-1])
    assert (report["failures"], report["lost"]) == ([], [])
    assert report["acknowledged"] == 8 * 50


def _nodes_of(key: str, topology: Topology) -> tuple[str, ...]:
    return ring_of(topology).owners(key, len(topology.members))
