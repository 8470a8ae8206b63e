"""Failed calls while nodes behind a proxy are stopped and started again, one after the other.

    python -m benchmarks proxies [--stops 20] [--callers 32] [--only NAME]

The proxies are configured as in docs/operations/proxies.md, with other addresses. They must be on the PATH;
those that are missing are left out. The callers use grpcio and generated stubs, and never repeat a call.
Each proxy is measured a second time in front of plain grpc-go servers, which end by GracefulStop.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc

from benchmarks.harness.go import REFERENCE_SERVER, build_go
from benchmarks.harness.steady_load import print_table, say, until
from cacheservice.testing import NodeProcess, free_port
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub

PAGE = Path(__file__).parents[2] / "docs/operations/proxies.md"
NODES = 3
CHANNELS = 8
PAUSE_SECONDS = 0.01
"""Between two calls of a caller."""
SETTLE_SECONDS = 1.0
"""Between a start and the next stop: the time in which a proxy finds out that a node is back."""
TIMEOUT_SECONDS = 10.0

_NGINX = "daemon off; error_log stderr; pid {folder}/pid; events {{}} http {{ access_log off;\n{config}\n}}"
COMMANDS = {
    "HAProxy": ("haproxy", "-db", "-f", "{file}"),
    "nginx": ("nginx", "-p", "{folder}", "-c", "{file}"),
    "Envoy": ("envoy", "--log-level", "error", "-c", "{file}"),
    "Traefik": (
        "traefik",
        "--entryPoints.cacheservice.address=127.0.0.1:{port}",
        "--providers.file.filename={file}",
    ),
    "Caddy": ("caddy", "run", "--adapter", "caddyfile", "--config", "{file}"),
}
"""By heading of the page."""


def configuration(name: str, port: int, nodes: list[int]) -> str:
    """The first block in the section of the page, with these ports of this machine."""
    section = PAGE.read_text().split(f"\n## {name}\n", 1)[1].split("\n## ", 1)[0]
    text = section.split("```", 2)[1].partition("\n")[2]
    for number, node in enumerate(nodes, 1):
        text = re.sub(rf"10\.0\.0\.{number}(:|, port_value: )7700", rf"127.0.0.1\g<1>{node}", text)
    return text.replace("7700", str(port))


@contextmanager
def running(name: str, folder: Path, port: int, nodes: list[int]) -> Iterator[None]:
    config = configuration(name, port, nodes)
    if name == "nginx":
        config = _NGINX.format(folder=folder, config=config)
    file = folder / ("proxy.yaml" if name in ("Envoy", "Traefik") else "proxy")
    file.write_text(config)
    command = [part.format(folder=folder, file=file, port=port) for part in COMMANDS[name]]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


class Callers:
    """Write and read through the proxy, and count what became of their calls."""

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self.is_over = False

    async def call(self, number: int, cache: Any) -> None:
        key = f"caller:{number}"
        while not self.is_over:
            for method, request in (
                (cache.Set, pb.SetRequest(key=key, value=b"v" * 100)),
                (cache.Get, pb.GetRequest(key=key)),
            ):
                try:
                    await method(request, timeout=TIMEOUT_SECONDS)
                except grpc.aio.AioRpcError as error:
                    self.seen[f"{error.code().name}: {(error.details() or '')[:200]}"] += 1
                else:
                    self.seen["OK"] += 1
            await asyncio.sleep(PAUSE_SECONDS)


async def _is_served(cache: Any) -> bool:
    try:
        await cache.Get(pb.GetRequest(key="k"), timeout=1)
    except grpc.aio.AioRpcError:
        return False
    return True


class GoServer:
    """The plain server of tests/e2e/go_client in a process of its own."""

    def __init__(self, program: Path, address: str) -> None:
        self._address = address
        self._process = subprocess.Popen([str(program), "serve", address])

    def wait_ready(self) -> None:
        with grpc.insecure_channel(self._address) as channel:
            grpc.channel_ready_future(channel).result(TIMEOUT_SECONDS)

    def stop(self) -> int:
        self._process.terminate()
        return self._process.wait()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


class Cluster:
    """Servers that come back at their own addresses: nodes, or grpc-go's with the `program` of that."""

    def __init__(self, folder: Path, program: Path | None) -> None:
        self._folder = folder
        self._program = program
        self.ports = [free_port() for _ in range(NODES)]
        self._starts = 0
        self.nodes = [self._start(number) for number in range(NODES)]

    def _start(self, number: int) -> NodeProcess | GoServer:
        listen = f"127.0.0.1:{self.ports[number]}"
        if self._program is not None:
            return GoServer(self._program, listen)
        self._starts += 1
        folder = self._folder / str(self._starts)
        folder.mkdir()
        seeds = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        return NodeProcess(folder, f"n{number}", "--seeds", seeds, listen=listen)

    def restart(self, number: int) -> None:
        self.nodes[number].stop()
        self.nodes[number] = self._start(number)
        self.nodes[number].wait_ready()


async def measure(name: str, stops: int, callers: int, program: Path | None = None) -> tuple[int, int]:
    """How many calls were made through the proxy, and how many of them failed."""
    load = Callers()
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = Cluster(folder, program)
        for node in cluster.nodes:
            stack.callback(node.stop)
            await asyncio.to_thread(node.wait_ready)
        port = free_port()
        stack.enter_context(running(name, folder, port, cluster.ports))
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_retries", 0)]
        stubs: list[Any] = [
            CacheServiceStub(
                await stack.enter_async_context(
                    grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options)
                )
            )
            for _ in range(CHANNELS)
        ]
        for cache in stubs:
            await until(lambda cache=cache: _is_served(cache), f"{name} serves")  # type: ignore[misc]
        calling = [
            asyncio.create_task(load.call(number, stubs[number % CHANNELS])) for number in range(callers)
        ]
        for stop in range(stops):
            await asyncio.sleep(SETTLE_SECONDS)
            await asyncio.to_thread(cluster.restart, stop % NODES)
        load.is_over = True
        await asyncio.gather(*calling)
        for node in cluster.nodes:
            node.kill()
    done = load.seen.pop("OK", 0)
    for what, count in load.seen.most_common(5):
        say(f"{name}: {count} x {what}")
    return done + load.seen.total(), load.seen.total()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--stops", type=int, default=20)
    parser.add_argument("--callers", type=int, default=32)
    parser.add_argument("--only", default="", help="proxies whose name contains this")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        program = build_go(Path(folder) / "go", REFERENCE_SERVER)
        for name, command in COMMANDS.items():
            if options.only not in name:
                continue
            if shutil.which(command[0]) is None:
                say(f"{name}: {command[0]} is not on the PATH")
                continue
            calls, failed = asyncio.run(measure(name, options.stops, options.callers))
            calls_there, failed_there = asyncio.run(measure(name, options.stops, options.callers, program))
            row = {
                "calls": f"{calls:,}",
                "failed": str(failed),
                "calls of grpc-go's server": f"{calls_there:,}",
                "failed there": str(failed_there),
                "verdict": "PASS" if failed <= failed_there else "FAIL",
            }
            print_table({name: row})


if __name__ == "__main__":
    main()
