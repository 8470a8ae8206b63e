"""Three real nodes: what a client sees while one of them is killed, hangs, stops or comes back."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from importlib.metadata import version
from pathlib import Path
from random import Random
from urllib.request import urlopen

import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.main import app
from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.testing import NodeProcess, ProcessCluster, free_port, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from cacheservice.v1.cluster_pb2 import DescribeRequest
from tests.e2e.commands import cli
from tests.e2e.processes import PATIENT_VARIABLES, member_address
from tests.effort import SOAK

TIMEOUT = 9.0
RUNNING = {"alive", "suspect"}
"""On a busy machine, any node may be suspected for a moment."""


class Load:
    """Writers and readers at work until told to stop; what they were promised, and what failed."""

    def __init__(self, addresses: list[str]) -> None:
        self.acknowledged: dict[str, bytes] = {}
        self.failures: list[str] = []
        self.operations = 0
        self._addresses = addresses
        self._stopped = asyncio.Event()

    async def run(self, workers: int = 8) -> None:
        async with Client(self._addresses, timeout=TIMEOUT) as cache:
            await asyncio.gather(*(self._work(cache, number) for number in range(workers)))

    def stop(self) -> None:
        self._stopped.set()

    async def until(self, operations: int) -> None:
        """Waits until this many more operations are done."""
        goal = self.operations + operations
        async with asyncio.timeout(60):
            while self.operations < goal:
                await asyncio.sleep(0.01)

    async def _work(self, cache: Client, number: int) -> None:
        random = Random(number)
        written = 0
        while not self._stopped.is_set():
            key, value = f"w{number}:{written}", f"{number}-{written}".encode()
            try:
                stored = await cache.set(key, value)
                if stored.replicas >= 2:
                    self.acknowledged[key] = value
                written += 1
                asked = f"w{number}:{random.randrange(written)}"
                found = await cache.lookup(asked)
                if asked in self.acknowledged and found.value != self.acknowledged[asked]:
                    self.failures.append(f"{asked}: {found}")
            except CacheServiceError as error:
                self.failures.append(f"{key}: {error!r}")
            self.operations += 2
            if not SOAK:
                # Think time. Without it, the load would occupy every core until a death is detected.
                await asyncio.sleep(random.uniform(0, 0.05))

    async def lost(self) -> list[str]:
        """The acknowledged writes that cannot be read any longer."""
        async with Client(self._addresses, timeout=TIMEOUT) as cache:
            found = await cache.get_many(self.acknowledged)
        return [key for key, value in self.acknowledged.items() if found.get(key) != value]


@pytest.mark.parametrize(
    "fault",
    [
        signal.SIGKILL,
        pytest.param(signal.SIGTERM, marks=pytest.mark.soak),
        pytest.param(signal.SIGSTOP, marks=pytest.mark.soak),
    ],
)
async def test_losing_a_node_under_load(request: pytest.FixtureRequest, fault: signal.Signals) -> None:
    hangs = fault == signal.SIGSTOP
    cluster: ProcessCluster = request.getfixturevalue("impatient_cluster" if hangs else "own_cluster")
    load = Load(cluster.addresses)
    running = asyncio.create_task(load.run())
    await load.until(400)
    victim = cluster.nodes[1]
    victim.signal(fault)
    await load.until(400)
    rest = {"n1", "n3"}
    for node in (cluster.nodes[0], cluster.nodes[2]):
        await asyncio.to_thread(wait_until, lambda node=node: node.alive() == rest, "the rest agree")  # type: ignore[misc]
    await load.until(400)
    load.stop()
    await running
    assert load.failures == []
    assert len(load.acknowledged) > 100
    assert await load.lost() == []


@pytest.mark.usefixtures("patient_connections")
async def test_each_increment_is_made_once_when_its_owner_dies(own_cluster: ProcessCluster) -> None:
    attempts = [0] * 100
    is_over = False
    async with Client(own_cluster.addresses, timeout=TIMEOUT) as cache:

        async def count(counter: int) -> None:
            while not is_over:
                attempts[counter] += 1
                assert await cache.incr(f"n:{counter}") == attempts[counter]

        async def until(attempt: int) -> None:
            async with asyncio.timeout(60):
                while sum(attempts) < attempt and not counting.done():
                    await asyncio.sleep(0.01)

        counting = asyncio.gather(*map(count, range(len(attempts))))
        await until(5_000)
        # It may just have answered everything. While another node is asked, it is sent more.
        own_cluster.nodes[1].pause()
        other = cache.nodes.at(own_cluster.nodes[0].address)
        for _ in range(5):
            await other.cluster.Describe(DescribeRequest(), timeout=TIMEOUT)
        own_cluster.nodes[1].kill()
        await until(sum(attempts) + 5_000)
        is_over = True
        await counting


def test_a_node_that_comes_back_elsewhere_is_taken_in(own_cluster: ProcessCluster, tmp_path: Path) -> None:
    first, victim, last = own_cluster.nodes
    old_address = victim.address
    victim.kill()
    folder = tmp_path / "again"
    folder.mkdir()
    again = NodeProcess(folder, "n2", "--seeds", first.address, listen=f"127.0.0.1:{free_port()}")
    try:
        for node in (first, last):
            wait_until(lambda node=node: member_address(node, "n2") == again.address, "n2 is back")  # type: ignore[misc]
            wait_until(lambda node=node: node.alive() == {"n1", "n2", "n3"}, "all are alive")  # type: ignore[misc]
        assert again.address != old_address
    finally:
        again.stop()


def test_members_can_be_watched(own_cluster: ProcessCluster) -> None:
    first, _, victim = own_cluster.nodes
    command = [sys.executable, "-m", "cacheservice", "members", "--watch", "--target", first.address]
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    start = partial(subprocess.Popen, stdout=subprocess.PIPE, text=True, env=buffered)
    with start([*command, "--json"]) as as_json, start(command) as as_text:
        try:
            assert as_json.stdout is not None
            assert as_text.stdout is not None
            shown = "".join(iter(as_json.stdout.readline, "}\n")) + "}"
            assert {member["state"] for member in json.loads(shown)["members"]} <= RUNNING
            assert [as_text.stdout.readline().split()[0] for _ in range(4)] == ["node_id", "n1", "n2", "n3"]
            victim.kill()
            changes = list(map(json.loads, last_of_n3(as_json.stdout, '"node_id": "n3"')))
            lines = last_of_n3(as_text.stdout, "n1: n3 at")
            as_json.send_signal(signal.SIGINT)
            as_text.send_signal(signal.SIGINT)
            assert (as_json.wait(10), as_text.wait(10)) == (0, 0)
        finally:
            as_json.kill()
            as_text.kill()
    assert [(change["before"], change["state"]) for change in changes] == [
        ("alive", "suspect"),
        ("suspect", "dead"),
    ]
    assert ["unreachable from " in line for line in lines] == [True, True]


def last_of_n3(lines: Iterable[str], name: str) -> list[str]:
    """The last two lines with its name, once it is dead."""
    found: list[str] = []
    for line in lines:
        if name in line:
            found.append(line)
            if "dead" in line:
                break
    return found[-2:]


def test_a_stopped_node_leaves_and_is_not_taken_for_dead(own_cluster: ProcessCluster) -> None:
    assert own_cluster.nodes[2].stop() == 0
    first = own_cluster.nodes[0]
    wait_until(lambda: first.alive() == {"n1", "n2"}, "n3 has left")
    wait_until(lambda: "-> left (" in first.log.read_text(), "the log has it")
    log = first.log.read_text()
    assert "member n3" in log
    assert "-> dead" not in log


def test_sigint_stops_as_well_and_impatience_does_no_harm(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, "n1")
    node.wait_ready()
    node.signal(signal.SIGINT)
    wait_until(lambda: "stopping" in node.log.read_text(), "it is stopping")
    while node.process.poll() is None:
        node.signal(signal.SIGTERM)
    assert node.wait() == 0


def test_a_node_of_another_cluster_neither_joins_nor_serves_beside_it(tmp_path: Path) -> None:
    one = NodeProcess(tmp_path, "a1", "--cluster-id", "one")
    seeds = ("--seeds", one.address, "--join-timeout-seconds", "0.5")
    other = NodeProcess(tmp_path, "b1", "--cluster-id", "other", *seeds, variables=PATIENT_VARIABLES)
    try:
        refused = (
            f"not ready: {one.address} refuses this node: this is a node of cluster 'one', not of 'other'"
        )
        wait_until(lambda: refused in other.log.read_text(), "it says why it is not ready")
        assert one.alive() == {"a1"}
        assert "ready node=" not in other.log.read_text()
    finally:
        assert (one.stop(), other.stop()) == (0, 0)


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x00" * 64,
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 64,
        b"\x16\x03\x01\x02\x00\x01\x00",
        Random(1).randbytes(4096),
    ],
    ids=["zeros", "http1", "broken http2", "tls", "random"],
)
async def test_garbage_on_the_port_ends_that_connection_alone(
    shared_cluster: ProcessCluster, garbage: bytes
) -> None:
    host, _, port = shared_cluster.nodes[0].address.partition(":")
    async with Client(shared_cluster.nodes[0].address, timeout=TIMEOUT) as cache:
        await cache.set("before", b"v")
        with socket.create_connection((host, int(port))) as connection:
            connection.settimeout(30)
            connection.sendall(garbage)
            connection.shutdown(socket.SHUT_WR)
            with suppress(ConnectionResetError):  # After a stall, the node does not read it.
                while connection.recv(4096):
                    pass
        assert await cache.get("before") == b"v"


async def test_a_client_that_hangs_up_in_mid_batch(own_cluster: ProcessCluster) -> None:
    """The process is killed while its batches are on their way. They keep the nodes busy beyond the test."""
    program = (
        "import grpc, sys\n"
        "from cacheservice.v1 import cache_pb2 as pb\n"
        "from cacheservice.v1.cache_pb2_grpc import CacheServiceStub\n"
        "stub = CacheServiceStub(grpc.insecure_channel(sys.argv[1]))\n"
        "requests = [pb.SetRequest(key=f'hung-{n}', value=bytes(300)) for n in range(10_000)]\n"
        "calls = [stub.BatchSet.future(pb.BatchSetRequest(requests=requests)) for _ in range(3)]\n"
        "print('sent', flush=True)\n"
        "[call.result() for call in calls]\n"
    )
    address = own_cluster.nodes[0].address
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, address, stdout=pipe)
    assert child.stdout is not None
    assert await child.stdout.readline() == b"sent\n"
    child.kill()
    await child.communicate()
    async with Client(address, timeout=DEADLINE_SECONDS) as cache:
        await cache.set("after", b"v")
        assert await cache.get("after") == b"v"


def invoke(*arguments: str) -> Result:
    """Runs the command in this process."""
    return CliRunner().invoke(app, arguments)


@pytest.mark.usefixtures("patient_connections")
def test_commands_read_and_write_entries_of_a_cluster(shared_cluster: ProcessCluster) -> None:
    target = ("--target", shared_cluster.nodes[0].address)
    assert invoke("set", "cli:a", "hello", "--ttl", "60", *target).stdout.startswith("stored on 2 nodes")
    assert invoke("get", "cli:a", *target).stdout == "hello"
    found = json.loads(invoke("get", "cli:a", "--json", *target).stdout)
    assert (found["outcome"], found["value"]) == ("hit", "hello")
    assert invoke("touch", "cli:a", "600", *target).stdout == "touched\n"
    assert json.loads(invoke("get", "cli:a", "--json", *target).stdout)["ttl_seconds"] > 500
    counted = invoke("incr", "cli:n", "5", *target)
    assert (counted.stdout, counted.stderr) == ("5\n", "")
    assert json.loads(invoke("incr", "cli:n", "--json", *target).stdout) == {"value": 6}
    assert "not stored: the entry has version" in invoke("set", "cli:a", "x", "--if-absent", *target).stdout
    assert invoke("delete", "cli:a", *target).stdout == "deleted\n"
    assert invoke("delete", "cli:a", *target).stdout == "not found\n"
    missing = invoke("get", "cli:a", *target)
    assert (missing.exit_code, missing.stdout) == (0, "")
    assert "no entry" in missing.stderr
    members = json.loads(invoke("members", "--json", *target).stdout)["members"]
    assert [(m["node_id"], m["address"], m["state"] in RUNNING) for m in members] == [
        (node.node_id, node.address, True) for node in shared_cluster.nodes
    ]
    ring = json.loads(invoke("ring", "--key", "cli:a", "--json", *target).stdout)
    assert sum(node["share"] for node in ring["nodes"]) == pytest.approx(1)
    assert len(ring["owners"]) == 2
    stats = json.loads(invoke("stats", "--json", *target).stdout)
    assert [node["node_id"] for node in stats["nodes"]] == ["n1", "n2", "n3"]
    assert "n1" in invoke("stats", *target).stdout
    assert "owner" in invoke("ring", "--key", "cli:a", *target).stdout
    assert "alive" in invoke("members", *target).stdout


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["get", ""], 1, "key must be 1 to 3072 bytes"),
        (["set", "k", "v", "--ttl", "nan"], 2, "'--ttl': must be from 0s to"),
        (
            ["get", "k", "--target", "127.0.0.1:1"],
            1,
            "name another one, or several separated by commas, with --target",
        ),
        (["set", "k", "v", "--if-absent", "--if-present"], 2, "only one"),
        (["nonsense"], 2, "nonsense"),
        (["get", "k", "--target", "localhost"], 2, "HOST:PORT"),
        (["incr", "k", "99999999999999999999"], 1, "delta"),
        (["set", "k", "v", "--if-version", "-1"], 1, "if_version"),
        (["get", b"\xff".decode(errors="surrogateescape")], 1, "UTF-8"),
        (["simulate", "--trace", __file__, "--max-entries", "5"], 1, "has none of the formats"),
    ],
)
@pytest.mark.usefixtures("patient_connections")
def test_a_failing_command_explains_itself_on_stderr(
    shared_cluster: ProcessCluster, arguments: list[str], code: int, words: str
) -> None:
    if arguments[0] in ("get", "set", "incr") and "--target" not in arguments:
        arguments = [*arguments, "--target", shared_cluster.nodes[0].address]
    result = invoke(*arguments)
    assert (result.exit_code, result.stdout) == (code, "")
    assert isinstance(result.exception, SystemExit)
    assert words in result.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["--max-memory", "3"], 2, "--max-memory must be at least 1MiB"),
        (["--listen", "0.0.0.0:0", "--seeds", "n1:7700"], 2, "advertise"),
        (["--config", __file__], 2, "test_cluster.py is not valid TOML"),
        (["--listen", "a..b:0"], 1, "cannot listen"),
    ],
)
def test_a_node_that_cannot_start_says_why(arguments: list[str], code: int, words: str) -> None:
    result = cli("serve", *arguments)
    assert (result.returncode, result.stdout) == (code, "")
    assert words in result.stderr
    assert "Traceback" not in result.stderr


def test_a_port_that_is_taken_is_an_error(shared_cluster: ProcessCluster) -> None:
    result = cli("serve", "--listen", shared_cluster.nodes[0].address)
    assert result.returncode == 1
    assert "Address already in use" in result.stderr
    assert "Traceback" not in result.stderr


def test_a_second_cluster_on_the_same_ports_does_not_pass_for_the_first(
    shared_cluster: ProcessCluster,
) -> None:
    port = shared_cluster.nodes[0].address.rpartition(":")[2]
    result = cli("cluster", "--nodes", "1", "--base-port", port)
    assert (result.returncode, result.stdout) == (1, "")
    assert "Address already in use" in result.stderr
    assert "BASE_PORT" in result.stderr


def test_binary_values_go_through_pipes_unchanged(shared_cluster: ProcessCluster) -> None:
    target = ("--target", shared_cluster.nodes[0].address)
    command = [sys.executable, "-m", "cacheservice"]
    value = bytes(range(256))
    subprocess.run(
        [*command, "set", "cli:binary", "-", *target], input=value, check=True, capture_output=True
    )
    found = subprocess.run([*command, "get", "cli:binary", *target], check=True, capture_output=True)
    assert found.stdout == value


def test_version_and_help_are_printed() -> None:
    assert cli("--version").stdout == f"{version('cacheservice')}\n"
    assert "Estimate the hit ratio" in cli("-h").stdout


def test_the_first_of_two_processes_with_one_node_id_stays(tmp_path: Path) -> None:
    one = NodeProcess(tmp_path, "same")
    folder = tmp_path / "other"
    folder.mkdir()
    seeds = ("--seeds", one.address, "--join-timeout-seconds", "0.5")
    other = NodeProcess(folder, "same", *seeds)
    try:
        assert other.wait() == 1
        assert f"at {one.address}, has the id 'same'" in other.log.read_text()
        assert one.alive() == {"same"}
    finally:
        one.stop()
        other.stop()


def test_the_embedded_cluster_starts_and_prints_how_to_use_it(tmp_path: Path) -> None:
    base = free_port(22)
    command = [sys.executable, "-m", "cacheservice", "cluster", "--nodes", "2", "--base-port", str(base)]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    child = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
    assert child.stdout is not None
    try:
        lines = []
        for line in child.stdout:
            lines.append(line)
            if line.startswith("Ctrl-C"):
                break
        assert [line.partition(" at ")[0] for line in sorted(lines[:2])] == ["n1 ready", "n2 ready"]
        assert any("grpcurl -plaintext" in line for line in lines)
        assert any("uncompiled" in line for line in lines)
        [page] = [line.split()[-1] for line in lines if line.startswith("Status page:")]
        with urlopen(page, timeout=60) as response:
            assert b"Database time saved" in response.read()
        wait_until(
            lambda: cli("members", "--target", f"127.0.0.1:{base}").stdout.count("alive") == 2, "both alive"
        )
    finally:
        child.send_signal(signal.SIGINT)
        assert child.wait(30) == 0
        child.stdout.close()
    assert list(tmp_path.iterdir()) == []
