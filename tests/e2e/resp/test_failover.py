"""Third-party clients for Redis Cluster and Sentinel work through a rolling update and a crash of each node.

Each program writes and reads a key ten times a second with its library's default settings, and prints a line
for each round: the client's name, and "ok", "wrong" or "failed". `pytest -s` shows the outages.
Before that, cluster clients check that they see each of 50 keys once.
"""

import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from cacheservice.testing import ProcessCluster, free_port, wait_until
from tests.documents import ROOT, blocks_of
from tests.e2e.go_program import BUILD_SECONDS, GO_SETTINGS, run
from tests.e2e.processes import wait_settled
from tests.e2e.resp.installing import install
from tests.programs import installed

LIBRARIES = {
    "python": ["redis-py"],
    "node": ["ioredis", "node-redis"],
    "go": ["go-redis"],
    "java_failover": ["jedis", "lettuce", "redisson"],
}

pytestmark = pytest.mark.timeout(900)


class Rounds:
    """What the programs have printed."""

    def __init__(self, names: list[str]) -> None:
        self.names = names
        self.counts: Counter[tuple[str, str]] = Counter()
        self.errors: dict[str, str] = {}
        self.longest_gap: dict[str, float] = defaultdict(float)
        self._last_success: dict[str, float] = {}

    def read(self, lines: Iterable[str]) -> None:
        for line in lines:
            name, outcome, *_ = *line.split(), "", ""
            self.counts[name, outcome] += 1
            if outcome == "ok":
                now = time.monotonic()
                self.longest_gap[name] = max(self.longest_gap[name], now - self._last_success.get(name, now))
                self._last_success[name] = now
            elif name in self.names:
                self.errors[name] = line.strip()[:200]

    def wait_until_all_work(self) -> None:
        wanted = {name: self.counts[name, "ok"] + 3 for name in self.names}
        for name in self.names:
            try:
                wait_until(lambda: self.counts[name, "ok"] >= wanted[name], f"{name} works")  # noqa: B023
            except (AssertionError, TimeoutError) as error:
                error.add_note(str(self.errors))
                raise

    def report(self, title: str) -> None:
        for name in self.names:
            failed, gap = self.counts.pop((name, "failed"), 0), self.longest_gap.pop(name, 0)
            print(f"{title}: {name:20} {gap:5.1f} s, {failed:3} failed {self.errors.pop(name, '')}")


def command_of(folder: Path) -> list[str]:
    if folder.name == "python":  # The tests' own redis-py is recent enough.
        return [sys.executable, f"{folder}/failover.py"]
    if folder.name == "go":
        build = [installed("go"), "build", "-o", "program", "./failover"]
        run(build, folder, {**os.environ, **GO_SETTINGS}, BUILD_SECONDS)
        return [f"{folder}/program"]
    return [word.replace("programs.mjs", "failover.mjs") for word in install(folder)]


def haproxy(folder: Path, front: int, ports: list[int], http_ports: list[int]) -> subprocess.Popen[bytes]:
    """Starts the load balancer of the guide."""
    text = blocks_of(ROOT / "docs/guides/replacing-redis.md")[1].code.replace(
        "bind :6379", f"bind 127.0.0.1:{front}"
    )
    for number, (port, http_port) in enumerate(zip(ports, http_ports, strict=True), 1):
        text = text.replace(f"10.0.0.{number}:6379 port 7710", f"127.0.0.1:{port} port {http_port}")
    (folder / "haproxy.cfg").write_text(text)
    return subprocess.Popen([installed("haproxy"), "-q", "-db", "-f", folder / "haproxy.cfg"])


def outside_host() -> str:
    """Returns an address of this machine from which clients count as remote."""
    with socket.socket(type=socket.SOCK_DGRAM) as unsent:
        if unsent.connect_ex(("192.0.2.1", 9)) == 0:
            return str(unsent.getsockname()[0])
    if (host := socket.gethostbyname(socket.gethostname())).startswith("127."):
        pytest.skip("this machine has only loopback addresses")
    return host


@pytest.mark.parametrize(
    ("where", "folders"),
    [
        pytest.param("remote", ["python", "node", "go"], id="remote-without-java"),
        pytest.param("remote", list(LIBRARIES), id="remote", marks=pytest.mark.soak),
        pytest.param("balanced", list(LIBRARIES), id="balanced", marks=pytest.mark.soak),
        pytest.param("local", list(LIBRARIES), id="local", marks=pytest.mark.soak),
    ],
)
def test_clients_go_on_through_a_roll_and_crashes(where: str, folders: list[str], tmp_path: Path) -> None:
    """The data needs a password, and the clients have none for Sentinel."""
    host = outside_host() if where == "remote" else "127.0.0.1"
    ports, http_ports, front = [free_port() for _ in range(3)], [free_port() for _ in range(3)], free_port()
    shutil.copytree(Path(__file__).with_name("programs"), tmp_path / "programs")
    commands = [command_of(tmp_path / "programs" / folder) for folder in folders]
    libraries = [library for folder in folders for library in LIBRARIES[folder]]
    rounds = Rounds([f"{library}/{mode}" for library in libraries for mode in ("cluster", "sentinel")])
    (password := tmp_path / "password").write_text("secret")
    flags = ["--redis-password-file", str(password), "--open-grpc", "true", "--redis-sentinel-auth", "none"]
    flags += ["--redis-scripts", "true"]
    known = [front] if where == "balanced" else ports
    with ExitStack() as stack:
        if where == "balanced":  # As with the chart, all nodes announce one address.
            flags += ["--redis-advertise", f"{host}:{front}"]
            stack.callback(stack.enter_context(haproxy(tmp_path, front, ports, http_ports)).kill)
        cluster = stack.enter_context(ProcessCluster(0, folder=tmp_path, redis_placement="spread"))
        seeds = [f"127.0.0.1:{free_port()}" for _ in ports]
        for number, port in enumerate(ports):
            addresses = ("--redis-listen", f"{host}:{port}", "--seeds", ",".join(seeds))
            http = ("--http-listen", f"127.0.0.1:{http_ports[number]}")
            cluster.add(f"n{number}", *addresses, *http, *flags, listen=seeds[number], wait=False)
        for node in cluster.nodes:
            node.wait_ready()
        wait_settled(cluster.nodes)
        with redis.Redis(host, known[0], password="secret", retry=Retry(ConstantBackoff(0.1), 600)) as client:
            client.mset({f"counted:{number}": 1 for number in range(50)})
        for command in commands:
            process = subprocess.Popen([*command, host, *map(str, known)], stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            reader = threading.Thread(target=rounds.read, args=[process.stdout])
            reader.start()
            stack.callback(reader.join)
            stack.callback(process.kill)
        rounds.wait_until_all_work()
        rounds.report("start")
        for title in ("roll", "crash"):
            for node in cluster.nodes:
                if title == "roll":
                    node.stop()
                else:
                    node.kill()
                rounds.wait_until_all_work()  # Before the node is back.
                node.restart()
                wait_settled(cluster.nodes)
                rounds.wait_until_all_work()
            rounds.report(title)
    assert [name for name in rounds.names if rounds.counts[name, "wrong"]] == []
