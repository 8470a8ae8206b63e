"""What a snapshot costs a node that is in use, and how long it takes to restore it, beside Redis's RDB file:

    python -m benchmarks snapshots [--entries 2000000] [--rounds 3] [--folder FOLDER]

Both hold the same entries with values of 100 bytes to 4 KB, and are read and written while they save. Each is
then killed and started again. They take turns; printed are all rounds, and their medians. Linux only, for the
figures of memory, and nothing else may run. With two cores, that takes eight minutes.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import subprocess
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory

import redis.asyncio as redis

from benchmarks.harness.servers import AS_IN_THE_IMAGE
from benchmarks.harness.steady_load import print_table
from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice.client import Client
from cacheservice.testing import NodeProcess
from cacheservice.v1.admin_pb2 import SnapshotRequest

LEAST_BYTES, MOST_BYTES = 100, 4_096
AT_A_TIME = 1_000
WORDS = ("id", "name", "price", "available", "description", "warehouse", "updated_at", "null", "true", "EUR")
READERS = 4
PAUSE_SECONDS = 0.002
QUIET_SECONDS = 10.0
START_SECONDS = 600.0
WRITTEN, READ = "written in, s", "all entries are back after, s"
MEMORY, SLOWER = "more memory while it writes, %", "p99 meanwhile, times that before"

Get = Callable[[str], Awaitable[object]]
Put = Callable[[dict[str, bytes]], Awaitable[object]]


def key_of(number: int) -> str:
    return f"product:{number:08d}"


def entries(total: int) -> Iterator[dict[str, bytes]]:
    """Texts like JSON, whose lengths are spread evenly over the orders of magnitude."""
    random = Random(1)
    words = (f'"{random.choice(WORDS)}":{random.randrange(10**6)},' for _ in range(200_000))
    text = "".join(words).encode()
    for start in range(0, total, AT_A_TIME):
        batch = {}
        for number in range(start, min(total, start + AT_A_TIME)):
            size = round(LEAST_BYTES * (MOST_BYTES / LEAST_BYTES) ** random.random())
            at = random.randrange(len(text) - size)
            batch[key_of(number)] = text[at : at + size]
        yield batch


def bytes_in(path: str, field: str) -> int:
    """Reads a size from a file in /proc."""
    return int(Path(path).read_text().partition(f"{field}:")[2].split()[0]) * 1_024


def used_by_all() -> int:
    """Memory of all processes, without files; what a fork shares with its parent counts once.

    To ask the same of one process (smaps_rollup) makes that wait for milliseconds when it maps memory.
    """
    return bytes_in("/proc/meminfo", "AnonPages")


@dataclass
class Watched:
    """What is noticed from outside: latencies of reads in seconds, and the highest memory in bytes."""

    latencies: list[float] = field(default_factory=list)
    memory: int = 0
    seconds: float = 0.0

    @property
    def p99_ms(self) -> float:
        return sorted(self.latencies)[len(self.latencies) * 99 // 100] * 1_000


@asynccontextmanager
async def watched(pid: int, total: int, get: Get, put: Put) -> AsyncIterator[Watched]:
    """Reads, and writes one key in ten, until the block ends."""
    seen = Watched()
    random = Random(2)
    is_over = False
    of_others = used_by_all() - bytes_in(f"/proc/{pid}/status", "RssAnon")

    async def use() -> None:
        while not is_over:
            key = key_of(random.randrange(total))
            if random.random() < 0.1:
                await put({key: b"x" * 1_000})
            began = time.perf_counter()
            await get(key)
            seen.latencies.append(time.perf_counter() - began)
            await asyncio.sleep(PAUSE_SECONDS)

    async def weigh() -> None:
        while not is_over:
            seen.memory = max(seen.memory, used_by_all() - of_others)
            await asyncio.sleep(0.1)

    # They are not cancelled, because most commands of redis-py swallow that.
    async with asyncio.TaskGroup() as group:
        for work in (weigh(), *(use() for _ in range(READERS))):
            group.create_task(work)
        began = time.perf_counter()
        yield seen
        seen.seconds = time.perf_counter() - began
        is_over = True


@dataclass
class Round:
    """One snapshot, and the start from it."""

    quiet: Watched
    saving: Watched
    size: int
    """Of the file, in bytes."""
    seconds: float
    """From the start of the process until it has all entries."""

    def figures(self) -> dict[str, float]:
        return {
            WRITTEN: self.saving.seconds,
            READ: self.seconds,
            "size, MiB": self.size / 2**20,
            MEMORY: 100 * (self.saving.memory / self.quiet.memory - 1),
            "p99 of reads before, ms": self.quiet.p99_ms,
            "p99 meanwhile, ms": self.saving.p99_ms,
            SLOWER: self.saving.p99_ms / self.quiet.p99_ms,
        }


async def rounds_of_node(folder: Path, size: int) -> AsyncGenerator[Round]:
    flags = ("--data-dir", str(folder / "data"), "--max-memory", "16GiB", "--snapshot-seconds", "3600")
    node = NodeProcess(folder, "n1", *flags)
    try:
        async with Client(node.address, timeout=60) as client:
            for batch in entries(size):
                await client.set_many(batch)
        while True:
            async with Client(node.address, timeout=60) as client:
                load = node.process.pid, size, client.get, client.set_many
                async with watched(*load) as quiet:
                    await asyncio.sleep(QUIET_SECONDS)
                async with watched(*load) as saving:
                    admin = client.nodes.at(node.address).admin
                    written = await admin.Snapshot(SnapshotRequest(), timeout=600)
                # A restore would leave out the keys that were written during the measured snapshot.
                await admin.Snapshot(SnapshotRequest(), timeout=600)
            node.kill()
            node.log.unlink()
            began = time.perf_counter()
            node = NodeProcess(folder, "n1", *flags)
            await until(partial(has_restored, node))
            seconds = time.perf_counter() - began
            assert f"restored {size} entries" in node.log.read_text()
            node.wait_ready()
            yield Round(quiet, saving, written.bytes, seconds)
    finally:
        node.kill()


async def has_restored(node: NodeProcess) -> bool:
    return "restored" in node.log.read_text()


def redis_in(folder: Path) -> tuple[subprocess.Popen[bytes], redis.Redis]:
    socket = folder / "socket"
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--dir", str(folder), "--save", ""]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    return server, redis.Redis(unix_socket_path=str(socket))


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(START_SECONDS):
        for _ in count():
            if await condition():
                return
            await asyncio.sleep(0.02)


async def is_up(client: redis.Redis) -> bool:
    """Whether the server has read its file."""
    try:
        return bool(await client.ping())
    except (redis.ConnectionError, redis.BusyLoadingError):
        return False


async def has_saved(client: redis.Redis) -> bool:
    return not (await client.info("persistence"))["rdb_bgsave_in_progress"]


async def rounds_of_redis(folder: Path, size: int) -> AsyncGenerator[Round]:
    if shutil.which("redis-server") is None:
        raise BenchmarkImpossible("redis-server is not installed")
    server, client = redis_in(folder)
    try:
        await until(partial(is_up, client))
        for batch in entries(size):
            await client.mset(batch)
        while True:
            load = server.pid, size, client.get, client.mset
            async with watched(*load) as quiet:
                await asyncio.sleep(QUIET_SECONDS)
            async with watched(*load) as saving:
                await client.bgsave()
                await until(partial(has_saved, client))
            await client.aclose()
            server.kill()
            server.wait()
            began = time.perf_counter()
            server, client = redis_in(folder)
            await until(partial(is_up, client))
            yield Round(quiet, saving, (folder / "dump.rdb").stat().st_size, time.perf_counter() - began)
    finally:
        await client.aclose()
        server.kill()
        server.wait()


async def measure(folder: Path, size: int, rounds: int) -> None:
    seen: dict[str, list[dict[str, float]]] = {"cacheservice": [], "redis": []}
    async with aclosing(rounds_of_node(folder, size)) as ours, aclosing(rounds_of_redis(folder, size)) as its:
        for _ in range(rounds):
            for (name, figures), system in zip(seen.items(), (ours, its), strict=True):
                figures.append((await anext(system)).figures())
                print(name, ", ".join(f"{figure:.1f}" for figure in figures[-1].values()), flush=True)
    middle = {
        name: {row: median(each[row] for each in all_) for row in all_[0]} for name, all_ in seen.items()
    }
    print_table({name: {row: f"{x:,.1f}" for row, x in figures.items()} for name, figures in middle.items()})
    node, peer = middle.values()
    for row, goal in ((WRITTEN, 0.7), (READ, 1.0)):
        ratio = peer[row] / node[row]
        print(
            f"{'PASS' if ratio >= goal else 'FAIL'}  {row}: {ratio:.2f} times as fast as Redis (goal {goal})"
        )
    for row, goal in ((MEMORY, 5.0), (SLOWER, 2.0)):
        print(f"{'PASS' if node[row] <= goal else 'FAIL'}  {row}: {node[row]:.2f} (goal {goal})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=2_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--folder", type=Path, help="on the volume to measure")
    chosen = parser.parse_args()
    os.environ.update(AS_IN_THE_IMAGE)
    with TemporaryDirectory(dir=chosen.folder) as name:
        asyncio.run(measure(Path(name), chosen.entries, chosen.rounds))


if __name__ == "__main__":
    main()
