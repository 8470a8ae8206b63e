"""The Java client's PrimaryRouter, as an application with a token. Certificates name no addresses."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict

from cacheservice.client.cluster.placement import ring_of
from cacheservice.testing import ProcessCluster, free_port, wait_until
from cacheservice.v1.cluster_pb2 import MEMBER_PHASE_SERVING, MEMBER_STATE_ALIVE, Topology
from tests.certificates import Authority
from tests.documents import ROOT
from tests.e2e import java_program
from tests.e2e.processes import wait_settled

CONFIG = ROOT / "clients/service-config.json"
TOKEN = "a-token-of-the-shop-that-is-long-enough"
ACCESS = f"""
[nodes]
certificates = ["cacheservice"]
[applications.shop]
tokens = ["sha256:{sha256(TOKEN.encode()).hexdigest()}"]
read = ["user:", "jobs:"]
write = ["user:"]
"""
KEYS = [key for n in range(34) for key in (f"user:{n}", f"user:{{{n}}}:cart", f"jobs:{n}")]

# On busy cores, the router would rightly bypass members that are only slow.
pytestmark = [pytest.mark.alone, pytest.mark.timeout(900)]


@dataclass
class Routed:
    """Routed.java and its cluster."""

    process: subprocess.Popen[str]
    cluster: ProcessCluster

    def ask(self, *words: str) -> Any:
        assert self.process.stdin
        assert self.process.stdout
        print(json.dumps(words), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def call(self, method: str, key: str) -> Any:
        """Returns the response or the error as text, and the addresses of the members that were tried."""
        self.ask("begin", method, key)
        return self.ask("end", method, key)

    def wait_direct(self) -> None:
        self.cluster.wait_converged()
        wait_until(lambda: all(self.ask("direct", key) for key in KEYS), "all reads are direct")


@pytest.fixture
def routed(tmp_path: Path) -> Iterator[Routed]:
    java = java_program.command("Routed", f"-Djdk.net.hosts.file={tmp_path}/hosts")
    tls = replace(Authority().issue(tmp_path / "tls", "cacheservice"), server_name="cacheservice")
    (tmp_path / "access.toml").write_text(ACCESS)
    (tmp_path / "hosts").write_text("".join(f"127.0.0.{number} headless\n" for number in (1, 2, 3)))
    with ExitStack() as stack:
        cluster = ProcessCluster(
            0,
            folder=tmp_path,
            tls=tls,
            tls_client_auth="optional",
            access_file=tmp_path / "access.toml",
            namespaces={"jobs": {"colocate": True}},
        )
        stack.enter_context(cluster)
        port = free_port()
        for number in (1, 2, 3):
            cluster.add(f"n{number}", listen=f"127.0.0.{number}:{port}", wait=False)
        cluster.wait_converged()
        wait_settled(cluster.nodes)
        command = [*java, f"headless:{port}", str(CONFIG), str(tls.ca), TOKEN]
        process = stack.enter_context(subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True))
        stack.callback(process.kill)
        yield Routed(process, cluster)


def test_calls_go_to_their_primaries_and_bypass_failed_members(routed: Routed) -> None:
    """One test, so that parallel workers do not each build the program."""
    check_the_vectors(routed)
    routed.wait_direct()
    routed.ask("keep reading", *KEYS)
    check_calls_that_are_not_repeated(routed)
    check_shed_calls(routed)
    check_unreachable_members(routed)
    check_a_hanging_member(routed)
    routed.wait_direct()
    # The same id, at another address: the loss of a second node could cost the majority.
    joined = routed.cluster.add("n3", "--weight", "2")
    routed.wait_direct()
    joined.kill()
    routed.wait_direct()
    assert routed.ask("direct", *KEYS * 5) >= 0.99 * len(KEYS * 5)
    assert routed.ask("failed reads") == []


def check_the_vectors(routed: Routed) -> None:
    def primaries(topology: Topology, keys: list[str]) -> Any:
        return routed.ask("primaries", topology.SerializeToString().hex(), *keys)

    vectors = json.loads((ROOT / "clients/conformance/vectors/ring.json").read_text())
    for each in vectors["positions"]:
        assert routed.ask("positions", each["key"]) == [each["position"]]
    for each in vectors["rings"]:
        expected = [owners[0] for owners in each["owners"].values()]
        assert primaries(ParseDict(each["topology"], Topology()), list(each["owners"])) == expected
    large = Topology(virtual_nodes=256, replication_factor=2)
    for n in range(200):
        large.members.add(node_id=f"n{n}", weight=1, state=MEMBER_STATE_ALIVE, phase=MEMBER_PHASE_SERVING)
    ring = ring_of(large)
    assert primaries(large, KEYS) == [ring.owners(key, 1)[0] for key in KEYS]


def check_calls_that_are_not_repeated(routed: Routed) -> None:
    assert "lease_token" in routed.call("GetOrLease", "user:slow")[0]
    probes, primary = routed.ask("probes"), routed.ask("begin", "GetOrLease", "user:slow")
    wait_until(lambda: routed.ask("probes") > probes, "the waiting call causes a probe")
    routed.call("Set", "user:slow")
    response, tried = routed.ask("end", "GetOrLease", "user:slow")
    assert ("Ada" in response, tried) == (True, primary)
    response, tried = routed.call("Set", "jobs:1")
    assert (response.partition(":")[0], len(tried)) == ("PERMISSION_DENIED", 1)
    response, tried = routed.call("BatchGet", "user:slow")
    assert ("Ada" in response, len(tried)) == (True, 1)


def check_shed_calls(routed: Routed) -> None:
    for method, expected in (("Get", "Ada"), ("Set", "RESOURCE_EXHAUSTED")):
        routed.ask("shed")
        response, tried = routed.call(method, "user:slow")
        assert expected in response
        assert tried
        routed.wait_direct()


def check_unreachable_members(routed: Routed) -> None:
    routed.ask("cut off")
    response, tried = routed.call("Set", "user:unsent")
    assert "SET_OUTCOME_STORED" in response
    assert tried
    wait_until(lambda: not routed.call("Get", "user:unsent")[1], "no member is tried")
    assert "Ada" in routed.call("Get", "user:unsent")[0]
    routed.ask("reconnect")
    routed.wait_direct()


def check_a_hanging_member(routed: Routed) -> None:
    node = routed.cluster["n3"]
    ring = ring_of(node.topology())
    key, lost, *_ = (key for n in range(200) if ring.owners(key := f"user:h{n}", 1)[0] == "n3")
    wait_until(lambda: routed.call("Set", key)[1] == [node.address], "n3 gets its calls")
    node.pause()
    for call in (("Set", lost), ("GetOrLease", key), ("Get", key)):
        assert routed.ask("begin", *call) == [node.address]
    assert "Ada" in routed.ask("end", "Get", key)[0]
    assert "Ada" in routed.ask("end", "GetOrLease", key)[0]
    response, tried = routed.call("Set", key)
    assert "SET_OUTCOME_STORED" in response
    assert node.address not in tried
    node.kill()
    response, tried = routed.ask("end", "Set", lost)
    assert ("outcome is unknown" in response, tried) == (True, [node.address])
    assert "MISS" in routed.call("Get", lost)[0]
