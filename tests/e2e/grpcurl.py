"""Calls a cluster with a real grpcurl, which knows nothing but what reflection tells it."""

import base64
import json
import re
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from cacheservice.ring import Ring, RingMember
from cacheservice.testing import ProcessCluster
from cacheservice.testing.processes import DEADLINE_SECONDS

Json = dict[str, Any]

PACKAGE = "cacheservice.v1"

OWNER, REPLICA, OUTSIDER = range(3)
"""The three nodes of the cluster, as a key sees them."""

_FIRST_ERROR_EXIT = 64
"""grpcurl exits with this plus the number of the status."""
_PRINTED_ERROR = re.compile(
    r"ERROR:\n  Code: (?P<code>\w+)\n  Message: (?P<message>[^\n]*)\n"
    r"(?:  Details:\n  1\)\t(?P<detail>\{.*\})\n)?",
    re.DOTALL,
)


@dataclass(frozen=True)
class Refusal:
    """An error as grpcurl prints it."""

    number: int
    code: str
    message: str
    info: Json | None


class Grpcurl:
    """grpcurl with the address of one node."""

    def __init__(self, program: str, address: str) -> None:
        self._program = program
        self._address = address

    def ask(self, *question: str) -> str:
        done = self._run("-plaintext", self._address, *question)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def call(self, rpc: str, request: Json) -> Json:
        done = self._call(rpc, request)
        assert done.returncode == 0, done.stderr
        answer: Json = json.loads(done.stdout)
        return answer

    def refusal(self, rpc: str, request: Json) -> Refusal:
        done = self._call(rpc, request)
        assert done.stdout == ""
        printed = _PRINTED_ERROR.fullmatch(done.stderr)
        assert printed, done.stderr
        detail = printed["detail"]
        return Refusal(
            done.returncode - _FIRST_ERROR_EXIT,
            printed["code"],
            printed["message"],
            json.loads(detail) if detail else None,
        )

    def _call(self, rpc: str, request: Json) -> subprocess.CompletedProcess[str]:
        method = rpc if rpc.startswith("grpc.") else f"{PACKAGE}.{rpc}"
        return self._run("-plaintext", "-d", "@", self._address, method, stdin=json.dumps(request))

    def _run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [self._program, "-max-time", str(DEADLINE_SECONDS), *arguments]
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=2 * DEADLINE_SECONDS, check=False
        )


class Nodes:
    """The cluster as its first node describes it, and the ring computed from that."""

    def __init__(self, program: str, address: str) -> None:
        self._program = program
        self.any = Grpcurl(program, address)
        topology = self.any.call("ClusterService/Describe", {})["topology"]
        self.ring_epoch: str = topology["ring_epoch"]
        self._addresses = {member["node_id"]: member["address"] for member in topology["members"]}
        self.ring = Ring(
            [
                RingMember(m["node_id"], m.get("zone", ""), m["weight"], m.get("failure_domain", ""))
                for m in topology["members"]
            ],
            topology["virtual_nodes"],
        )

    def name(self, key: str, place: int) -> str:
        return self.ring.owners(key, len(self._addresses))[place]

    def at(self, key: str, place: int) -> Grpcurl:
        return Grpcurl(self._program, self._addresses[self.name(key, place)])


@pytest.fixture(name="nodes", scope="module")
def nodes_fixture(shared_cluster: ProcessCluster, tool: Callable[[str], str]) -> Nodes:
    return Nodes(tool("grpcurl"), shared_cluster.addresses[0])


@pytest.fixture(name="key")
def key_fixture(request: pytest.FixtureRequest, nodes: Nodes) -> Iterator[str]:
    """A key of this test alone; its entry is removed in the end."""
    key = f"grpcurl:{request.node.name}"
    yield key
    nodes.any.call("CacheService/Delete", {"key": key})


@pytest.fixture(name="grpcurl")
def grpcurl_fixture(nodes: Nodes, key: str) -> Grpcurl:
    """Aimed at the node that holds no copy of `key`."""
    return nodes.at(key, OUTSIDER)


def encoded(value: bytes) -> str:
    return base64.b64encode(value).decode()


def stored(grpcurl: Grpcurl, key: str, value: bytes = b"value", **more: Any) -> str:
    """Writes the entry, and gives its version."""
    answer = grpcurl.call("CacheService/Set", {"key": key, "value": encoded(value), **more})
    assert answer["outcome"] == "SET_OUTCOME_STORED"
    version: str = answer["version"]
    return version
