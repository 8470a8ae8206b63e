"""Runs cacheservice, and the servers that it is compared with, as processes on this machine."""

import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice.testing import ProcessCluster, free_port

START_SECONDS = 60.0


@contextmanager
def cacheservice(
    nodes: int = 1, *, max_memory: str = "512MiB", http_port: int | None = None
) -> Iterator[list[str]]:
    """Runs a cluster, and yields the nodes' addresses. The first node serves HTTP on `http_port`."""
    with ProcessCluster(0, max_memory=max_memory) as cluster:
        for number in range(nodes):
            http = ["--http-listen", f"127.0.0.1:{http_port}"] if http_port and not number else []
            cluster.add(f"n{number}", *http)
        yield cluster.addresses
        cluster.stop()


@contextmanager
def redis(
    *, port: int | None = None, options: Sequence[str] = (), name: str = "redis-server"
) -> Iterator[str]:
    """Runs redis-server or valkey-server without persistence, and yields its address."""
    port = port or free_ports(1)[0]
    with TemporaryDirectory() as folder:
        command = [
            *(program(name), "--port", str(port), "--save", "", "--appendonly", "no"),
            *("--bind", "127.0.0.1", "--dir", folder, *options),
        ]
        with running(command, f"127.0.0.1:{port}"):
            yield f"127.0.0.1:{port}"


@contextmanager
def redis_replica(primary: str, name: str = "redis-server") -> Iterator[str]:
    """Runs a replica of the Redis at `primary`, and yields its address once it is in sync."""
    _ask_redis(primary, "config", "set", "repl-diskless-sync-delay", "0")
    with redis(options=("--replicaof", *primary.split(":")), name=name) as address:
        _wait(lambda: "master_link_status:up" in _ask_redis(address, "info", "replication"), address)
        yield address


def redis_process(address: str) -> int:
    """Returns the process id of the Redis at `address`."""
    return int(_ask_redis(address, "info", "server").partition("process_id:")[2].split()[0])


def cpu_seconds(processes: Iterable[int]) -> float:
    """Returns the CPU time that these processes have used. Linux only."""
    # The clock ids of clock_getcpuclockid(3), which Python lacks. /proc counts only in steps of 10 ms.
    return sum(time.clock_gettime(~process << 3 | 2) for process in processes)


def peak_mib(process: int) -> float:
    """Returns the largest resident size of a process since its start, or since `reset_peak`. Linux only."""
    return int(Path(f"/proc/{process}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def reset_peak(process: int) -> float:
    """Lowers `peak_mib` to the present resident size, and returns that."""
    Path(f"/proc/{process}/clear_refs").write_text("5")
    return peak_mib(process)


@contextmanager
def redis_cluster() -> Iterator[list[str]]:
    """Runs a Redis Cluster of three masters with a replica each, and yields all six addresses."""
    with ExitStack() as stack:
        addresses = [stack.enter_context(redis(options=("--cluster-enabled", "yes"))) for _ in range(6)]
        _run(
            program("redis-cli"),
            "--cluster",
            "create",
            *addresses,
            "--cluster-replicas",
            "1",
            "--cluster-yes",
        )
        for address in addresses:
            _wait(partial(_is_formed, address), address)
        yield addresses


@contextmanager
def memcached(mib: int = 512) -> Iterator[str]:
    [port] = free_ports(1)
    command = [
        program("memcached"),
        "-p",
        str(port),
        "-l",
        "127.0.0.1",
        "-m",
        str(mib),
        "-t",
        "1",
        "-u",
        "root",
    ]
    with running(command, f"127.0.0.1:{port}"):
        yield f"127.0.0.1:{port}"


@contextmanager
def running(command: Sequence[str], address: str) -> Iterator[int]:
    """Runs a server until the block ends. Yields its process id once it accepts connections at `address`."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        _wait(lambda: _accepts_connections(address), address)
        yield process.pid
    finally:
        process.terminate()
        process.wait(timeout=START_SECONDS)


def _wait(is_ready: Callable[[], bool], address: str) -> None:
    until = time.monotonic() + START_SECONDS
    while not is_ready():
        if time.monotonic() > until:
            raise BenchmarkImpossible(f"no server is ready at {address}")
        time.sleep(0.05)


def _accepts_connections(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=1).close()
    except OSError:
        return False
    return True


def _is_formed(address: str) -> bool:
    return "cluster_state:ok" in _ask_redis(address, "cluster", "info")


def _ask_redis(address: str, *words: str) -> str:
    command = [program("redis-cli"), "-p", address.rpartition(":")[2], *words]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def _run(*command: str) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise BenchmarkImpossible(f"{name} is not installed")
    return path


def free_ports(count: int) -> list[int]:
    """Returns `count` consecutive unused TCP ports."""
    first = free_port(count)
    return list(range(first, first + count))
