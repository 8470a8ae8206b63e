"""Three real nodes that talk nothing but TLS, and want certificates of all who call them."""

import json
import os
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import grpc
import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.errors import Unavailable
from cacheservice.testing import NodeProcess, ProcessCluster, wait_until
from cacheservice.util.address import split_address
from cacheservice.util.certificates import Tls
from cacheservice.v1.cache_pb2 import GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.certificates import NAME, Authority, flags_of
from tests.e2e.processes import patient_cluster

CLIENT = "client.test"

pytestmark = pytest.mark.usefixtures("patient_connections")


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


@pytest.fixture(scope="module")
def tls(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Tls:
    """A client's."""
    return authority.issue(tmp_path_factory.mktemp("tls") / "client", CLIENT)


@pytest.fixture(scope="module")
def cluster(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    folder = tmp_path_factory.mktemp("cluster")
    made = patient_cluster(folder, 3, tls=authority.issue(folder / "tls"))
    yield made
    assert made.stop() == [0, 0, 0]


def cli(*arguments: str) -> Result:
    return CliRunner().invoke(app, arguments)


@pytest.mark.parametrize("routing", ["direct", "proxy"])
def test_entries_are_kept_on_two_nodes(cluster: ProcessCluster, tls: Tls, routing: str) -> None:
    values = {f"{routing}:{number}": str(number).encode() for number in range(200)}
    with SyncClient(cluster.addresses[0], routing=routing, tls=tls, timeout=10) as cache:  # type: ignore[arg-type]
        cache.set_many(values)
        wait_until(lambda: replicas(cache, routing) == {2}, "every write is on two nodes")
        assert cache.get_many(values) == values
        served_by = {cache.lookup(key).served_by for key in values}
    assert served_by == {"n1", "n2", "n3"}


def test_values_that_fill_the_socket_arrive_whole(cluster: ProcessCluster, tls: Tls) -> None:
    values = {f"large:{size}": os.urandom(size) for size in (900_000, 900_001, 3_000_000)}
    with SyncClient(cluster.addresses, tls=tls, timeout=30) as cache:
        cache.set_many(values)
        assert cache.get_many(values) == values


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_connections_keep_no_memory_for_a_large_response(cluster: ProcessCluster, tls: Tls) -> None:
    """TLS kept 0.7 MiB for each, which the node took from its entries."""
    node, request = cluster.nodes[0], GetRequest(key="shared-by-many")
    with SyncClient(node.address, tls=tls, timeout=30) as cache:
        cache.set(request.key, bytes(1 << 20))
    credentials = grpc.ssl_channel_credentials(
        *(Path(each or "").read_bytes() for each in (tls.ca, tls.key, tls.cert))
    )
    sizes = []
    with ExitStack() as stack:
        for _ in range(50):
            channel = grpc.secure_channel(node.address, credentials, [("grpc.use_local_subchannel_pool", 1)])
            assert CacheServiceStub(stack.enter_context(channel)).Get(request, timeout=60).value
            [kib] = re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())
            sizes.append(int(kib) << 10)
    assert sizes[-1] - sizes[9] < 15 << 20


def replicas(cache: SyncClient, prefix: str) -> set[int]:
    return {cache.set(f"{prefix}:{number}", str(number).encode()).replicas for number in range(50)}


@pytest.mark.parametrize("routing", ["direct", "proxy"])
def test_a_refused_client_is_told_why(
    cluster: ProcessCluster, tls: Tls, tmp_path: Path, routing: str
) -> None:
    stranger = Authority().issue(tmp_path / "stranger", CLIENT)
    problems = {
        None: "it may require TLS, or a client certificate",
        replace(tls, cert=None, key=None): "refused this caller.s certificate, or needs one",
        replace(tls, cert=stranger.cert, key=stranger.key): "refused this caller.s certificate, or needs one",
        replace(tls, ca=stranger.ca): "not signed by the CA given here",
        replace(tls, server_name="other.test"): "for another name",
    }
    for given, problem in problems.items():
        with SyncClient(cluster.addresses, routing=routing, tls=given, timeout=10) as cache:  # type: ignore[arg-type]
            for call in (lambda: cache.get("k"), lambda: cache.incr("k"), lambda: cache.lookup("k")):
                with pytest.raises(Unavailable, match=problem):
                    call()


def test_the_log_says_who_was_refused_and_why(cluster: ProcessCluster, tls: Tls, tmp_path: Path) -> None:
    node = cluster.nodes[0]
    stranger = Authority().issue(tmp_path / "stranger", CLIENT)
    problems = {
        None: "it does not use TLS",
        replace(tls, cert=None, key=None): "it has no certificate",
        replace(tls, cert=stranger.cert, key=stranger.key): "its certificate is not accepted: ",
    }
    for given in problems:
        with SyncClient(node.address, tls=given, timeout=10) as cache, pytest.raises(Unavailable):
            cache.get("k")
    # asyncio and grpcio only hang up on a node that they do not trust; others say so.
    distrustful = ssl.create_default_context(cafile=stranger.ca)
    with socket.create_connection(split_address(node.address)) as plain, pytest.raises(ssl.SSLError):
        distrustful.wrap_socket(plain, server_hostname="localhost")
    for problem in (*problems.values(), "it does not accept this node's certificate: unknown ca"):
        line = f" WARNING n1 cacheservice.rpc.refused_handshakes: refused 127.0.0.1: {problem}"
        wait_until(partial(has_logged, node, line), f"the log has {line!r}")


def has_logged(node: NodeProcess, line: str) -> bool:
    return line in node.log.read_text()


def test_a_client_with_tls_is_told_that_a_node_has_none(shared_cluster: ProcessCluster, tls: Tls) -> None:
    target = shared_cluster.addresses[0]
    with SyncClient(target, tls=tls, timeout=10) as cache, pytest.raises(Unavailable, match="not use TLS"):
        cache.get("k")


def test_commands_take_the_files_as_flags_and_as_variables(
    cluster: ProcessCluster, tls: Tls, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = ("--target", cluster.addresses[0])
    done = cli("set", "cli:k", "value", *target, *flags_of(tls))
    assert (done.exit_code, done.stderr) == (0, "")
    monkeypatch.setenv("CACHESERVICE_TARGET", cluster.addresses[1])
    for name, path in (("CA", tls.ca), ("CERT", tls.cert), ("KEY", tls.key), ("SERVER_NAME", NAME)):
        monkeypatch.setenv(f"CACHESERVICE_TLS_{name}", str(path))
    assert cli("get", "cli:k").stdout == "value"
    members = json.loads(cli("members", "--json").stdout)["members"]
    assert [member["node_id"] for member in members] == ["n1", "n2", "n3"]
    done = cli("bench", "--seconds", "0.2", "--keys", "10", "--timeout", "10")
    assert done.exit_code == 0, done.stderr
    for command in (["ring"], ["stats"], ["hotkeys"], ["scan", "cli:"], ["touch", "cli:k", "60"]):
        done = cli(*command)
        assert (done.exit_code, done.stderr) == (0, ""), command


def test_commands_say_what_is_wrong_with_tls(cluster: ProcessCluster, tls: Tls, tmp_path: Path) -> None:
    target = ("--target", cluster.addresses[0])
    done = cli("get", "k", *target)
    assert done.exit_code == 1
    assert "it may require TLS" in done.stderr
    stranger = Authority().issue(tmp_path / "stranger")
    done = cli("get", "k", *target, *flags_of(replace(tls, ca=stranger.ca)))
    assert done.exit_code == 1
    assert "not signed by the CA given here" in done.stderr
    done = cli("get", "k", *target, "--tls-ca", str(tmp_path / "missing"))
    assert done.exit_code == 2
    assert "--tls-ca: cannot read" in done.stderr
    for flag, value in (("--tls-cert", str(tls.cert)), ("--tls-server-name", NAME)):
        done = cli("get", "k", *target, flag, value)
        assert done.exit_code == 2
        assert f"TLS is off without --tls-ca: {flag} cannot be used" in done.stderr


def test_the_log_says_whether_tls_is_required(
    cluster: ProcessCluster, shared_cluster: ProcessCluster
) -> None:
    for nodes, words, who in (
        (cluster, "tls=required\n", "with a certificate signed by tls_ca"),
        (shared_cluster, "tls=off\n", "who can connect"),
    ):
        for node in nodes.running:
            assert words in node.log.read_text()
            assert f"is off: anyone {who} has full access" in node.log.read_text()


def test_grpcurl_connects_with_certificates(
    cluster: ProcessCluster, tls: Tls, tool: Callable[[str], str]
) -> None:
    files = ["-cacert", tls.ca, "-cert", tls.cert, "-key", tls.key, "-servername", NAME]
    command = [tool("grpcurl"), *map(str, files), cluster.addresses[0], "list"]
    listed = subprocess.run(command, capture_output=True, check=True, text=True, timeout=60).stdout
    assert "cacheservice.v1.CacheService" in listed.split()


@pytest.mark.parametrize("name", ["ca", "cert", "key"])
def test_a_node_with_files_that_cannot_be_used_says_which(tls: Tls, tmp_path: Path, name: str) -> None:
    garbage = tmp_path / "garbage"
    garbage.touch()
    flags = [*flags_of(tls), f"--tls-{name}", str(garbage)]
    command = [sys.executable, "-m", "cacheservice", "serve", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert done.stderr.startswith(f"error: tls_{name}: {garbage} contains no ")


def test_new_files_are_in_use_without_a_restart(tmp_path: Path) -> None:
    """All have certificates of another authority, from one moment to the next; then a node is killed."""
    authority = Authority()
    tls = authority.issue(tmp_path / "client", CLIENT)
    cluster = patient_cluster(tmp_path, 3, tls=authority.issue(tmp_path / "nodes"))
    try:
        [first, second, third] = cluster.addresses
        with SyncClient([first, second], tls=tls, timeout=10) as cache:
            wait_until(lambda: replicas(cache, "k") == {2}, "every write is on two nodes")
            other = Authority()
            other.issue(tmp_path / "nodes")
            other.issue(tmp_path / "client", CLIENT)
            assert cache.get_many(["k:1", "k:2"]) == {"k:1": b"1", "k:2": b"2"}
            cluster["n3"].kill()
            cluster.add("n3", listen=third)
            wait_until(lambda: cluster["n1"].alive() == {"n1", "n2", "n3"}, "n1 sees all three")
            wait_until(lambda: replicas(cache, "k") == {2}, "every write is on two nodes again")
            wait_until(
                lambda: len({cache.lookup(f"k:{number}").served_by for number in range(50)}) == 3,
                "the client reaches all three",
            )
    finally:
        cluster.stop()
