"""Nodes as separate processes, which a test can kill, pause and restart."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Self

import grpc

from cacheservice.client.cluster.placement import is_in_ring
from cacheservice.server.config import Settings
from cacheservice.testing.reaper import doomed_group
from cacheservice.util.certificates import Certificates, Tls
from cacheservice.util.setting_names import ENV_PREFIX, flag_of, variable_of
from cacheservice.v1.admin_pb2 import SnapshotRequest, SnapshotResponse, StatsRequest, StatsResponse
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_ALIVE, DescribeRequest, Topology
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub

DEADLINE_SECONDS = 90.0
"""Limit of every wait in this module. On a busy machine, a node can take half a minute to start."""
_READY_LINE = re.compile(rb"ready node=\S+ address=(\S+) ")
_REDIS_LINE = re.compile(rb"Redis protocol on port (\d+)")
_PORTS = range(20_000, 32_000)
"""Ports for test nodes: below the ephemeral range, where an outgoing connection could take one first."""
_PORT_BLOCK = 100
_reserved_ports: list[int] = []


def wait_until(condition: Callable[[], object], description: str, seconds: float = DEADLINE_SECONDS) -> None:
    """Polls until `condition()` is true. After `seconds`, raises TimeoutError with the description."""
    started = time.monotonic()
    while not condition():
        waited = time.monotonic() - started
        if waited > seconds:
            raise TimeoutError(f"not within {seconds} s: {description}")
        # Most conditions call nodes. Backing off makes a long wait cheap, and at most 2% longer.
        time.sleep(min(max(0.02, waited / 50), 0.2))


def free_port(count: int = 1) -> int:
    """Returns the first of `count` (1 to 100) consecutive unused TCP ports.

    No other call returns these ports while this process runs, not even in a parallel test process.
    """
    if not 1 <= count <= _PORT_BLOCK:
        raise ValueError(f"count must be from 1 to {_PORT_BLOCK}, got {count}")
    while True:
        if len(_reserved_ports) < count:
            _reserved_ports[:] = _reserve_port_block()
        ports = _reserved_ports[:count]
        del _reserved_ports[:count]
        try:
            for port in ports:
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        return ports[0]


def _reserve_port_block() -> range:
    """Reserves a block of ports with a file lock, which is held until this process exits."""
    for first in _PORTS[::_PORT_BLOCK]:
        path = Path(tempfile.gettempdir(), f"cacheservice-ports-{first}")
        try:
            lock = os.open(path, os.O_CREAT | os.O_RDONLY | os.O_NOFOLLOW, 0o644)
        except PermissionError:
            continue  # The file belongs to another user.
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(lock)
        else:
            return range(first, first + _PORT_BLOCK)
    raise RuntimeError(f"all ports from {_PORTS[0]} to {_PORTS[-1]} are reserved by tests")


class NodeProcess:
    """One `cacheservice serve` process, which logs to `folder`/`node_id`.log.

    The constructor starts the process with the command-line `flags`, and does not wait for it. Readiness is
    read from the log, so the log level must be info or debug. With a Redis port, `redis_placement` is
    "spread" by default.

    Args:
        listen: HOST:PORT to serve on. With None, the node's id and address both come from `variables`.
        tls: Certificate files for the node, also used for this object's calls to the node.
        variables: Additional environment variables. CACHESERVICE_* variables are not inherited.
        prefix: A command that wraps the node's, such as `("ip", "netns", "exec", "host1")`.
        source: A folder with another version of the cacheservice package, to run in place of this one.
        module: The module that `python -m` runs.
    """

    def __init__(
        self,
        folder: Path,
        node_id: str,
        *flags: str,
        listen: str | None = "127.0.0.1:0",
        tls: Tls | None = None,
        variables: Mapping[str, str] | None = None,
        prefix: tuple[str, ...] = (),
        source: Path | None = None,
        module: str = "cacheservice",
    ) -> None:
        self.node_id = node_id
        self.log = folder / f"{node_id}.log"
        self._tls = tls
        self._source = source
        identity = () if listen is None else ("--node-id", node_id, "--listen", listen)
        self._command = [*prefix, sys.executable, "-m", module, "serve", *identity, *flags, *_tls_flags(tls)]
        inherited = {
            name: value for name, value in os.environ.items() if not name.upper().startswith(ENV_PREFIX)
        }
        self._environment = {**inherited, **(variables or {})}
        if _lacks_placement(flags, self._environment):
            self._environment[variable_of("redis_placement")] = "spread"
        if source is not None:
            self._environment["PYTHONPATH"] = str(source.resolve())
        self._spawn()

    def _spawn(self) -> None:
        self._address = ""
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            self.process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment,
                cwd=self._source,
                process_group=doomed_group(),
            )

    @property
    def address(self) -> str:
        """The node's HOST:PORT. Waits for the node if it is still starting."""
        if not self._address:
            self.wait_ready()
        return self._address

    @property
    def redis_url(self) -> str:
        """redis://HOST:PORT of the node, or rediss:// with TLS. Raises ValueError without `redis_listen`."""
        host = self.address.rpartition(":")[0]
        if line := _REDIS_LINE.search(self.log.read_bytes(), self._log_offset):
            return f"{'rediss' if self._tls else 'redis'}://{host}:{int(line[1])}"
        raise ValueError(f"{self.node_id} was started without redis_listen")

    @property
    def is_running(self) -> bool:
        """Whether the process has not exited. A paused process counts as running."""
        return self.process.poll() is None

    @property
    def cpu_seconds(self) -> float:
        """User and system CPU time that the process has used. Linux only."""
        _, _, fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")
        user, system = fields.split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def wait_ready(self) -> None:
        """Waits until the node is ready. Raises RuntimeError, with the log, if the process has exited."""

        def is_ready() -> bool:
            if not self.is_running:
                raise RuntimeError(f"{self.node_id} exited:\n{self.log.read_text()}")
            if line := _READY_LINE.search(self.log.read_bytes(), self._log_offset):
                self._address = line[1].decode()
            return line is not None

        wait_until(is_ready, f"{self.node_id} is ready")

    def signal(self, number: signal.Signals) -> None:
        """Sends a signal to the process, unless it has exited."""
        self.process.send_signal(number)

    def pause(self) -> None:
        """Freezes the process with SIGSTOP. Its connections stay open, but it no longer responds."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Lets a paused process continue."""
        self.signal(signal.SIGCONT)

    def kill(self) -> None:
        """Crashes the node with SIGKILL, and waits until the process has exited."""
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        """Sends SIGTERM, so that the node drains or begins a graceful restart. Returns the exit code."""
        self.resume()
        self.process.terminate()
        return self.wait()

    def restart(self, *, wait: bool = True) -> None:
        """Stops the node if it is running, and starts it again. With `wait`, returns once it is ready."""
        self.stop()
        self._spawn()
        if wait:
            self.wait_ready()

    def wait(self) -> int:
        """Waits for the process's exit code. After 90 s, kills it and raises subprocess.TimeoutExpired."""
        try:
            return self.process.wait(DEADLINE_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise

    def channel(self) -> grpc.Channel:
        """Opens a blocking grpcio channel to the node. The caller closes it."""
        if self._tls is None:
            return grpc.insecure_channel(self.address)
        pems = Certificates(self._tls).current()
        credentials = grpc.ssl_channel_credentials(pems.ca, pems.key, pems.cert)
        name = self._tls.server_name
        options = [("grpc.ssl_target_name_override", name)] if name else []
        return grpc.secure_channel(self.address, credentials, options)

    def topology(self) -> Topology:
        """Returns the cluster's members and ring as this node sees them."""
        with self.channel() as channel:
            return ClusterServiceStub(channel).Describe(DescribeRequest(), timeout=DEADLINE_SECONDS).topology

    def stats(self) -> StatsResponse:
        """Returns the node's statistics, such as its numbers of entries, hits and misses."""
        with self.channel() as channel:
            return AdminServiceStub(channel).Stats(StatsRequest(), timeout=DEADLINE_SECONDS)

    def snapshot(self) -> SnapshotResponse:
        """Makes the node write a snapshot into its `data_dir`, and waits until the file is complete."""
        with self.channel() as channel:
            return AdminServiceStub(channel).Snapshot(SnapshotRequest(), timeout=DEADLINE_SECONDS)

    def alive(self) -> set[str]:
        """Returns the ids of the members that this node considers alive."""
        return {member.node_id for member in self.topology().members if member.state == MEMBER_STATE_ALIVE}

    def in_ring(self) -> set[str]:
        """Returns the ids of the members in this node's hash ring, including those suspected to be down."""
        return {member.node_id for member in self.topology().members if is_in_ring(member)}


class ProcessCluster:
    """Runs nodes, named n1, n2 and so on, as separate processes on free loopback ports.

        with ProcessCluster(3, max_memory="64MiB") as cluster:
            cluster["n2"].kill()
            cluster["n2"].restart()

    The constructor returns when all nodes see each other. Leaving the `with` block kills them; without one,
    call `stop` or `kill`. No node outlives this process. All methods block, so async tests should use
    `asyncio.to_thread`.

    Nodes have the production defaults, changed by `flags` of `cacheservice serve` and by `settings`, with
    their names in docs/reference/settings.md. Logs go to `folder`; by default to a temporary one that is
    removed when the cluster ends. For `tls`, `source` and `module`, see NodeProcess.
    """

    def __init__(
        self,
        nodes: int = 3,
        *flags: str,
        folder: Path | str | None = None,
        tls: Tls | None = None,
        source: Path | None = None,
        module: str = "cacheservice",
        **settings: Any,
    ) -> None:
        if unknown := settings.keys() - Settings.model_fields.keys():
            raise ValueError(f"unknown settings: {', '.join(sorted(unknown))}")
        if settings.get("workers", 1) != 1:
            raise ValueError(
                "workers must be 1: each node of a ProcessCluster is one process; use more nodes"
            )
        self.nodes: list[NodeProcess] = []
        """All nodes in the order in which they were added, including those that have exited."""
        self._listen: dict[NodeProcess, str] = {}
        self._flags = flags
        self._tls = tls
        self._module = module
        self._variables = {variable_of(name): _format_setting(value) for name, value in settings.items()}
        self._owns_folder = folder is None
        self._folder = Path(folder or tempfile.mkdtemp(prefix="cacheservice-"))
        try:
            seeds = [f"127.0.0.1:{free_port()}" for _ in range(nodes)]
            for number, address in enumerate(seeds, 1):
                self._spawn(f"n{number}", (), address, seeds, source)
            for node in self.nodes:
                node.wait_ready()
            self.wait_converged()
        except BaseException:
            self.kill()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def __getitem__(self, node_id: str) -> NodeProcess:
        """Returns the node most recently added with this id. Raises KeyError if there is none."""
        return {node.node_id: node for node in self.nodes}[node_id]

    @property
    def running(self) -> list[NodeProcess]:
        """The nodes whose processes have not exited."""
        return [node for node in self.nodes if node.is_running]

    @property
    def addresses(self) -> list[str]:
        """HOST:PORT of each running node."""
        return [node.address for node in self.running]

    @property
    def listen_addresses(self) -> list[str]:
        """Like `addresses`, but does not wait for nodes that are starting."""
        return [address for node, address in list(self._listen.items()) if node.is_running]

    @property
    def redis_urls(self) -> list[str]:
        """The `redis_url` of each running node. Needs the setting `redis_listen="127.0.0.1:0"`."""
        return [node.redis_url for node in self.running]

    def add(
        self,
        node_id: str,
        *flags: str,
        listen: str | None = None,
        source: Path | None = None,
        wait: bool = True,
    ) -> NodeProcess:
        """Starts another node, by default on a new port. With `wait`, returns once it is ready.

        The id may be that of a node that has exited. `flags` are added to the cluster's. The cluster's
        `source` is not inherited, so that a test can upgrade one node at a time.
        """
        seeds = self.listen_addresses
        node = self._spawn(node_id, flags, listen or f"127.0.0.1:{free_port()}", seeds, source)
        if wait:
            node.wait_ready()
        return node

    def wait_converged(self) -> None:
        """Waits until every running node considers exactly the running nodes alive. None may be paused."""
        nodes = self.running
        ids = {node.node_id for node in nodes}
        wait_until(lambda: all(node.alive() == ids for node in nodes), f"all nodes see {sorted(ids)}")

    def stop(self) -> list[int]:
        """Ends the cluster by shutting all nodes down with SIGTERM. Returns their exit codes."""
        try:
            for node in self.nodes:
                node.resume()
                node.signal(signal.SIGTERM)
            return [node.wait() for node in self.nodes]
        finally:
            self.kill()

    def kill(self) -> None:
        """Ends the cluster by killing all nodes at once."""
        for node in self.nodes:
            node.signal(signal.SIGKILL)
        for node in self.nodes:
            node.wait()
        if self._owns_folder:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _spawn(
        self, node_id: str, flags: tuple[str, ...], listen: str, seeds: list[str], source: Path | None
    ) -> NodeProcess:
        # A node that reuses an id gets a log of its own.
        is_reused = any(node.node_id == node_id for node in self.nodes)
        folder = self._folder / str(len(self.nodes)) if is_reused else self._folder
        folder.mkdir(parents=True, exist_ok=True)
        node = NodeProcess(
            folder,
            node_id,
            *("--seeds", ",".join(seeds), *self._flags, *flags),
            listen=listen,
            tls=self._tls,
            variables=self._variables,
            source=source,
            module=self._module,
        )
        self.nodes.append(node)
        self._listen[node] = listen
        return node


def _format_setting(value: object) -> str:
    """Formats a setting's value for an environment variable. An empty variable selects the default."""
    if value is None:
        return ""
    return json.dumps(value) if isinstance(value, dict) else str(value)


def _lacks_placement(flags: tuple[str, ...], variables: Mapping[str, str]) -> bool:
    """Whether a node's flags, variables and config file open the Redis port without redis_placement."""
    following = dict(pairwise(part for flag in flags for part in flag.split("=", 1)))

    def given(name: str) -> str:
        return following.get(flag_of(name)) or variables.get(variable_of(name), "")

    in_file = {}
    with suppress(OSError, ValueError):  # There is no file, or the node reports its fault.
        in_file = tomllib.loads(Path(given("config")).read_text())
    has_port, has_placement = (given(name) or name in in_file for name in ("redis_listen", "redis_placement"))
    return bool(has_port) and not has_placement


def _tls_flags(tls: Tls | None) -> list[str]:
    if tls is None:
        return []
    options = {"ca": tls.ca, "cert": tls.cert, "key": tls.key, "server-name": tls.server_name}
    return [f"--tls-{name}={value}" for name, value in options.items() if value]
