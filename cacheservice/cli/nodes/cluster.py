"""cluster: runs several nodes on this machine, to try it out."""

import asyncio
import errno
import json
import os
import shutil
import signal
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from cacheservice import ring
from cacheservice.cli.nodes.supervisor import describe_exit
from cacheservice.cli.terminal.output import DEFAULT_TARGET, fail, pluralize
from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.util.setting_names import ENV_PREFIX
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_ALIVE

HOST = "127.0.0.1"

_COLOCATED_DATABASE = 15
"""The last one, because caches tend to use the first ones, and should be spread over the nodes."""
_NAMESPACES = {
    f"@db{_COLOCATED_DATABASE}": {"colocate": True, "share": 0.2, "policy": "noeviction"},
    "demo": {"verify": 0.01},
}
_HTTP_PORT_OFFSET = 10
_SLOW_SECONDS = 30.0
_READY_SECONDS = 600.0
"""Startup timeout. It is generous because a node that cannot start exits: a slow one only lacks CPU time."""
_LONGEST_CALL_SECONDS = 10.0
_STOP_SECONDS = 15.0
_POLL_SECONDS = 0.05
_SHOWN_LOG_LINES = 10
_UNCOMPILED = """\
These nodes run uncompiled Python, so do not benchmark them: the compiled build in the
container image is about 1.5 times as fast for single keys, and 3 to 4 times for batches.
"""


class ChildNode:
    """A node in a child process, and its log file. Its gRPC, HTTP and Redis ports are `offset` apart."""

    def __init__(self, cluster_id: str, node_id: str, port: int, offset: int, log: Path) -> None:
        self.cluster_id = cluster_id
        self.node_id = node_id
        self.address = f"{HOST}:{port}"
        self.http_address = f"{HOST}:{port + offset}"
        self.redis_port = port + 2 * offset
        self.log = log
        self.process: asyncio.subprocess.Process | None = None

    async def start(self, seeds: str, max_memory: str) -> None:
        with self.log.open("wb") as log:
            self.process = await _spawn(self, seeds, max_memory, log)

    @property
    def exit_code(self) -> int | None:
        return None if self.process is None else self.process.returncode

    @property
    def process_id(self) -> int | None:
        return None if self.process is None else self.process.pid

    def stop(self, number: signal.Signals) -> None:
        if self.process is not None and self.process.returncode is None:
            with suppress(ProcessLookupError):
                self.process.send_signal(number)

    async def wait(self) -> int:
        return 0 if self.process is None else await self.process.wait()

    def log_tail(self) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-_SHOWN_LOG_LINES:])


def cluster(
    nodes: Annotated[int, typer.Option("--nodes", min=1, max=50, help="Number of nodes.")] = 3,
    base_port: Annotated[
        int,
        typer.Option(
            "--base-port",
            min=1,
            max=65_000,
            help="Port of the first node; the others use the next ones. "
            f"Their status pages begin {_HTTP_PORT_OFFSET} ports higher, or after the last node, "
            "and their Redis ports as much higher again.",
        ),
    ] = 7700,
    max_memory: Annotated[
        str, typer.Option("--max-memory", help="Memory for the entries of each node.")
    ] = "64MiB",
) -> None:
    """Run several nodes on this machine until Ctrl-C. Needs no configuration and leaves nothing behind."""
    with tempfile.TemporaryDirectory(prefix="cacheservice-") as folder:
        # A unique id keeps two clusters on one machine apart, whatever their ports.
        cluster_id = f"local-{Path(folder).name.rpartition('-')[2]}"
        offset = max(_HTTP_PORT_OFFSET, nodes)
        children = [
            ChildNode(cluster_id, f"n{number}", port, offset, Path(folder) / f"n{number}.log")
            for number, port in enumerate(range(base_port, base_port + nodes), 1)
        ]
        if not asyncio.run(_run(children, max_memory)):
            raise typer.Exit(1)


async def _run(nodes: list[ChildNode], max_memory: str) -> bool:
    """Runs the nodes until stopped. Returns whether all became ready and stopped without errors."""
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        loop.add_signal_handler(number, stopped.set)
    seeds = ",".join(node.address for node in nodes)
    try:
        for node in nodes:
            await node.start(seeds, max_memory)
        if not await _all_ready(nodes, stopped):
            return stopped.is_set()
        _print_welcome(nodes)
        watchers = [asyncio.create_task(_report_exit(node, nodes, stopped)) for node in nodes]
        await stopped.wait()
        any_running = any(node.exit_code is None for node in nodes)
        print("\nStopping the nodes ...", flush=True)
        await _stop(nodes)
        await asyncio.gather(*watchers)
        return any_running
    finally:
        await _stop(nodes)


async def _spawn(node: ChildNode, seeds: str, max_memory: str, log: BinaryIO) -> asyncio.subprocess.Process:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)}
    environment[f"{ENV_PREFIX}NAMESPACES"] = json.dumps(_NAMESPACES)
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "cacheservice", "serve"),
        *("--node-id", node.node_id, "--listen", node.address, "--seeds", seeds),
        *("--cluster-id", node.cluster_id, "--max-memory", max_memory),
        *("--http-listen", node.http_address, "--http-keys", "shown"),
        *("--redis-listen", f"{HOST}:{node.redis_port}", "--redis-scripts", "true"),
        *("--redis-placement", "spread"),
        env=environment,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=log,
        stderr=log,
    )


async def _all_ready(nodes: list[ChildNode], stopped: asyncio.Event) -> bool:
    """Waits until every node sees all others. Prints a line for each node, in order."""
    clock = asyncio.get_running_loop().time
    started_at, has_warned = clock(), False
    waiting = list(nodes)
    while waiting and not stopped.is_set():
        for node in waiting:
            if node.exit_code is not None:
                print(
                    f"error: {node.node_id} could not start. It ended {describe_exit(node.exit_code)}:\n"
                    f"{node.log_tail()}",
                    file=sys.stderr,
                )
                if os.strerror(errno.EADDRINUSE).lower() in node.log_tail().lower():
                    print("Choose other ports with --base-port, or: make run BASE_PORT=8700", file=sys.stderr)
                return False
        timeout = min(1 + (clock() - started_at) / 10, _LONGEST_CALL_SECONDS)
        while waiting and await _sees_all_members(waiting[0], len(nodes), timeout):
            node = waiting.pop(0)
            print(f"{node.node_id} ready at {node.address}, process {node.process_id}", flush=True)
        names = ", ".join(node.node_id for node in waiting)
        if waiting and not has_warned and clock() - started_at > _SLOW_SECONDS:
            has_warned = True
            print(f"still waiting for {names}; logs in {waiting[0].log.parent}", file=sys.stderr, flush=True)
        if waiting and clock() - started_at > _READY_SECONDS:
            print(
                f"error: not ready after {_READY_SECONDS:g} s: {names}\n{waiting[0].log_tail()}",
                file=sys.stderr,
            )
            return False
        if waiting:
            await asyncio.sleep(_POLL_SECONDS)
    return not stopped.is_set()


async def _sees_all_members(node: ChildNode, count: int, timeout: float) -> bool:
    async with Client(node.address, timeout=timeout) as client:
        try:
            topology = await client.nodes.topology()
        except CacheServiceError:
            return False
    alive = [member for member in topology.members if member.state == MEMBER_STATE_ALIVE]
    return topology.cluster_id == node.cluster_id and len(alive) == count


async def _report_exit(node: ChildNode, nodes: list[ChildNode], stopped: asyncio.Event) -> None:
    code = await node.wait()
    if stopped.is_set():
        return
    left = [other.node_id for other in nodes if other.exit_code is None]
    print(
        f"{node.node_id} ended {describe_exit(code)}. Still running: {', '.join(left) or 'none'}", flush=True
    )
    if not left:
        stopped.set()


async def _stop(nodes: list[ChildNode]) -> None:
    for node in nodes:
        node.stop(signal.SIGTERM)
    try:
        async with asyncio.timeout(_STOP_SECONDS):
            await asyncio.gather(*(node.wait() for node in nodes))
    except TimeoutError:
        for node in nodes:
            node.stop(signal.SIGKILL)
        await asyncio.gather(*(node.wait() for node in nodes))
        fail("some nodes did not stop in time, and were killed")


def _print_welcome(nodes: list[ChildNode]) -> None:
    first, command = nodes[0], _command()
    target = "" if first.address == DEFAULT_TARGET else f" --target {first.address}"
    build_note = _UNCOMPILED if ring.__file__.endswith(".py") else ""
    print(
        f"""
Status page: http://{first.http_address}

{pluralize(len(nodes), "node")} ready, with logs in {first.log.parent}. Try these in another terminal:

  Simulate a service with a slow database:  {command} demo{target}
  Write a value:                            {command} set user:1 Ada{target}
  Read it:                                  {command} get user:1{target}
  Read it with a Redis client:              redis-cli -p {first.redis_port} get user:1
  Keep a job queue in a colocated database: redis://{HOST}:{first.redis_port}/{_COLOCATED_DATABASE}
  List the gRPC services:                   grpcurl -plaintext {first.address} list
  Crash a node:                             kill -9 {nodes[-1].process_id}

{build_note}Ctrl-C stops the nodes and discards their data.""",
        flush=True,
    )


def _command() -> str:
    """Returns the command that runs this program from the user's shell."""
    script = Path(sys.executable).parent / "cacheservice"
    return "cacheservice" if shutil.which("cacheservice") == str(script) else os.path.relpath(script)
