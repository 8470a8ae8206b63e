"""What a snapshot costs a node that is in use, and how long it takes to restore it, beside Redis's RDB file:

    python -m benchmarks.snapshots [--entries 2000000] [--folder FOLDER] [--only cacheservice]

Both hold the same entries with values of 100 bytes to 4 KB, and are read and written while they save. Each is
then stopped and started again. Linux only, for the figures of memory. With two cores, that takes five
minutes.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import redis.asyncio as redis

from benchmarks.impossible import BenchmarkImpossible
from benchmarks.peer_servers import AS_IN_THE_IMAGE
from cacheservice.client import Client
from cacheservice.v1.admin_pb2 import SnapshotRequest
from tests.integration.processes import NodeProcess

LEAST_BYTES, MOST_BYTES = 100, 4_096
AT_A_TIME = 1_000
WORDS = ("id", "name", "price", "available", "description", "warehouse", "updated_at", "null", "true", "EUR")
READERS = 4
PAUSE_SECONDS = 0.002
QUIET_SECONDS = 5.0
START_SECONDS = 600.0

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


def private_bytes(*pids: int) -> int:
    """Memory that the processes do not share with each other, nor with files."""
    total = 0
    for pid in pids:
        try:
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        except (FileNotFoundError, ProcessLookupError):
            continue
        total += sum(int(line.split()[1]) for line in lines if line.startswith("Pss_Anon:")) * 1_024
    return total


def children_of(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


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
            seen.memory = max(seen.memory, private_bytes(pid, *children_of(pid)))
            await asyncio.sleep(0.2)

    # They are not cancelled, because most commands of redis-py swallow that.
    async with asyncio.TaskGroup() as group:
        for work in (weigh(), *(use() for _ in range(READERS))):
            group.create_task(work)
        began = time.perf_counter()
        yield seen
        seen.seconds = time.perf_counter() - began
        is_over = True


def report(name: str, quiet: Watched, saving: Watched, size: int, serves: float, whole: float) -> None:
    extra = saving.memory / quiet.memory - 1
    print(
        f"{name}: written in {saving.seconds:.1f} s, {size >> 20:,} MiB; memory +{extra:.1%}; "
        f"p99 of reads {quiet.p99_ms:.1f} ms before, {saving.p99_ms:.1f} ms meanwhile; "
        f"serves {serves:.1f} s after the start, and has all entries after {whole:.1f} s",
        flush=True,
    )


async def measure_node(folder: Path, size: int) -> None:
    flags = ("--data-dir", str(folder / "data"), "--max-memory", "16GiB", "--snapshot-seconds", "3600")
    node = NodeProcess(folder, "n1", *flags)
    async with Client(node.address, timeout=60) as client:
        for batch in entries(size):
            await client.set_many(batch)
        load = node.process.pid, size, client.get, client.set_many
        async with watched(*load) as quiet:
            await asyncio.sleep(QUIET_SECONDS)
        async with watched(*load) as saving:
            written = await client.nodes.at(node.address).admin.Snapshot(SnapshotRequest(), timeout=600)
    assert written.entries == size
    node.stop()
    began = time.perf_counter()
    node = NodeProcess(folder / "data", "n1", *flags)
    node.wait_ready()
    serves = time.perf_counter() - began
    await until(lambda: has_restored(node))
    report("cacheservice", quiet, saving, written.bytes, serves, time.perf_counter() - began)
    told = next(line for line in node.log.read_text().splitlines() if "restored" in line)
    print(told)
    node.kill()
    assert f"restored {size} entries" in told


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


async def measure_redis(folder: Path, size: int) -> None:
    if shutil.which("redis-server") is None:
        raise BenchmarkImpossible("redis-server is not installed")
    server, client = redis_in(folder)
    await until(lambda: is_up(client))
    for batch in entries(size):
        await client.mset(batch)
    load = server.pid, size, client.get, client.mset
    async with watched(*load) as quiet:
        await asyncio.sleep(QUIET_SECONDS)
    async with watched(*load) as saving:
        await client.bgsave()
        await until(lambda: has_saved(client))
    await client.aclose()
    server.kill()
    server.wait()
    began = time.perf_counter()
    server, again = redis_in(folder)
    await until(lambda: is_up(again))
    seconds = time.perf_counter() - began
    report("redis", quiet, saving, (folder / "dump.rdb").stat().st_size, seconds, seconds)
    await again.aclose()
    server.kill()
    server.wait()


MEASURED = {"cacheservice": measure_node, "redis": measure_redis}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=2_000_000)
    parser.add_argument("--folder", type=Path, help="on the volume to measure")
    parser.add_argument("--only", choices=MEASURED, help="one of the two")
    chosen = parser.parse_args()
    os.environ.update(AS_IN_THE_IMAGE)
    for measure in [MEASURED[chosen.only]] if chosen.only else MEASURED.values():
        with TemporaryDirectory(dir=chosen.folder) as name:
            asyncio.run(measure(Path(name), chosen.entries))


if __name__ == "__main__":
    main()
