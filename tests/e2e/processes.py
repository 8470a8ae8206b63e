"""Helpers for tests with a ProcessCluster: long timeouts, and a look into single nodes."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from cacheservice.client import SyncClient
from cacheservice.driver.v1.driver_pb2 import BatchGetRequest
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.errors import CacheServiceError
from cacheservice.peer.v1.peer_pb2 import (
    AgreeRequest,
    HeldRequest,
    PeerServiceExchangeRequest,
    PeerServiceExchangeResponse,
)
from cacheservice.peer.v1.peer_pb2_grpc import PeerServiceStub
from cacheservice.server.codecs.configuration import status_from_proto
from cacheservice.server.peers.requests import PeerHeaders
from cacheservice.testing import NodeProcess, ProcessCluster, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from cacheservice.util.certificates import Tls
from cacheservice.v1.cache_pb2 import GET_OUTCOME_HIT
from cacheservice.wire.status import from_status

PATIENT = (
    *("--replication-timeout-seconds", "10", "--forward-timeout-seconds", "20"),
    *("--default-timeout-seconds", "30", "--join-timeout-seconds", "30"),
)
"""Flags for timeouts long enough for a busy machine."""
PATIENT_VARIABLES = {"PYTHONPATH": str(Path(__file__).with_name("patience"))}
"""Environment with which a process and all its children get long timeouts, also those without a flag."""
FAILOVER = ("--replication-timeout-seconds", "2.5", "--forward-timeout-seconds", "2.5")
"""Flags with which a paused node is excluded before gossip declares it dead, but one that is busy is not."""


def patient_cluster(folder: Path, nodes: int, *flags: str, tls: Tls | None = None) -> ProcessCluster:
    """Starts nodes that do not treat a stall of a few seconds as a failure.

    Otherwise a busy machine makes them exclude each other. Not for tests of failover from a paused node.
    """
    return settled(
        ProcessCluster(nodes, *PATIENT, *flags, folder=folder, tls=tls, module="tests.e2e.patient_node")
    )


def settled(cluster: ProcessCluster) -> ProcessCluster:
    """Returns a new cluster after `wait_settled`. Kills it if that fails."""
    with ExitStack() as on_failure:
        on_failure.enter_context(cluster)
        wait_settled(cluster.nodes)
        on_failure.pop_all()
    return cluster


def wait_settled(nodes: Sequence[NodeProcess]) -> None:
    """Waits until the nodes are the members of one term, without a handoff or hints.

    Being ready and alive is not enough: nodes that start slowly may each found a cluster, and merge later.
    """
    cluster_id = nodes[0].topology().cluster_id

    def settled_term(node: NodeProcess) -> int:
        header = PeerHeaders(cluster_id, "").to(node.node_id)
        request = PeerServiceExchangeRequest(header=header, agree=AgreeRequest())
        with node.channel() as channel:
            response = next(PeerServiceStub(channel).Exchange(iter([request]), timeout=DEADLINE_SECONDS))
        vote = status_from_proto(response.agree, 0).vote
        current = vote.accepted
        is_whole = len(current.records) == len(nodes) and not (current.is_moving or current.lagging)
        return current.term if vote.is_committed and is_whole else 0

    def agree() -> bool:
        term = settled_term(nodes[0])
        return term > 0 and all(settled_term(node) == term for node in nodes[1:])

    wait_until(agree, "the nodes have settled")


def member_address(node: NodeProcess, member_id: str) -> str:
    """Returns the address that the node has recorded for a member."""
    [member] = [member for member in node.topology().members if member.node_id == member_id]
    return member.address


def stored_versions(node: NodeProcess, keys: Sequence[str]) -> dict[str, int]:
    """Returns the version of each key that has an entry or a tombstone in the node's own store."""
    topology = node.topology()
    header = PeerHeaders(topology.cluster_id, "").to(node.node_id)
    header.ring_epoch = topology.ring_epoch
    response = PeerServiceExchangeResponse()

    def exchange(request: PeerServiceExchangeRequest) -> PeerServiceExchangeResponse:
        return next(PeerServiceStub(channel).Exchange(iter([request]), timeout=DEADLINE_SECONDS))

    def responds() -> bool:
        """The node refuses requests of other terms, and all requests between two terms."""
        nonlocal response
        vote = exchange(PeerServiceExchangeRequest(header=header, agree=AgreeRequest())).agree.vote
        if vote.is_committed:  # Otherwise the request would tell the node that the term is committed.
            held = HeldRequest(keys=keys)
            response = exchange(PeerServiceExchangeRequest(header=header, held=held, term=vote.accepted.term))
        return response.HasField("held")

    with node.channel() as channel:
        wait_until(responds, f"{node.node_id} is a member")
    return {key: version for key, version in zip(keys, response.held.versions, strict=True) if version}


def read_via(node: NodeProcess, keys: Sequence[str]) -> dict[str, tuple[int, bytes] | CacheServiceError]:
    """Reads the keys through one node. Returns (version, value) or an error for each, and omits misses."""
    with node.channel() as channel:
        response = DriverServiceStub(channel).BatchGet(BatchGetRequest(keys=keys), timeout=DEADLINE_SECONDS)
    found: dict[str, tuple[int, bytes] | CacheServiceError] = {}
    for key, result in zip(keys, response.results, strict=True):
        if result.HasField("error"):
            found[key] = from_status(result.error)
        elif result.response.outcome == GET_OUTCOME_HIT:
            found[key] = result.response.version, result.response.value
    return found


def short_leases(folder: Path, namespace: str) -> tuple[str, str]:
    """Flags with which leases last a second in the namespace, for a test that waits until they expire."""
    file = folder / "node.toml"
    file.write_text(f"[namespaces.{namespace}]\nlease_seconds = 1\n")
    return "--config", str(file)


def emptied_client(node: NodeProcess) -> Iterator[SyncClient]:
    """Yields a client for a fixture, and deletes all of the node's entries afterwards."""
    with SyncClient(node.address, timeout=10) as client:
        yield client
        client.delete_many([entry.key for entry in client.scan()])
