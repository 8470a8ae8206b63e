"""Whether an old node keeps its memory limit and its hit ratio: `python -m benchmarks churn [MiB]`.

A server is overwritten with values of 100 B, 100 kB, 1 kB, 10 kB and again 100 B. From the second size on,
the writes are mixed with deletions, invalidations of tags, locks and large hashes, as far as it has them.
Printed are its peak resident memory, the least share of its memory that entries had, and its hit ratio
afterwards beside that of a new server, under Zipf reads of four times as many values as fit.

Before those reads, our node's clock skips the ten minutes for which it remembers deletions. Needs
valkey-server and memcached.

With `--pod`, only our node is aged, in a control group and with the chart's production values, which
`--set` changes. It fails if the node exceeds the pod's limit.
"""

import argparse
import asyncio
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import count, islice
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import redis

from benchmarks.harness import servers
from benchmarks.harness.pods import Pod, peak_bytes, production_pod
from benchmarks.store import churn_node
from cacheservice import Client
from cacheservice.server.config import Settings
from cacheservice.server.process.sizing import process_bytes
from cacheservice.testing import NodeProcess
from cacheservice.tools.loadgen.zipf import zipf

MiB = 1 << 20
SIZES = (100, 100_000, 1_000, 10_000, 100)
TURNOVER = 1.25
"""Multiple of the memory that is written in each size."""
ROUNDS = 50
"""Parts of each size's writes. After each, the other operations follow, and the entries are measured."""
OVERHEAD = 70
BYTES_PER_DELETION, BYTES_PER_TAG, BYTES_PER_LOCK = 4_000, 8_000, 100_000
"""Bytes written for each of these operations. Together they overflow our tables before the last size."""
HASH_PART = 500
"""Each round writes a hash of one part in so many of the memory."""
BATCH_BYTES = 500_000
BATCH_KEYS = 1_000
READ_SIZES = (1_000, 4_000, 16_000, 43_000)
WARMING_READS, MEASURED_READS = 6, 4
"""Reads for each value that fits."""
ALPHA = 0.9
POD_SHARE = 0.75
"""About the most of a pod that entries get."""
LEAST_SHARE, HIT_RATIO_POINTS = 0.7, 1.0

Rows = Sequence[tuple[str, bytes]]


class Server:
    """A running server. It ignores the operations that it does not have."""

    process: int

    def set(self, rows: Rows) -> None:
        raise NotImplementedError

    def read(self, keys: Sequence[str]) -> list[bool]:
        """Returns whether each key was a hit."""
        raise NotImplementedError

    def delete(self, keys: Sequence[str]) -> None:
        raise NotImplementedError

    def entry_bytes(self) -> int:
        """Returns the memory of the entries with their overhead, by the server's own count."""
        raise NotImplementedError

    def invalidate(self, tags: Sequence[str]) -> None: ...

    def lock(self, names: Sequence[str]) -> None:
        """Takes and releases locks."""

    def add_fields(self, key: str, rows: Rows) -> None: ...

    def rest(self) -> None:
        """Lets ten minutes pass."""


class Valkey(Server):
    def __init__(self, url: str) -> None:
        self._redis = redis.Redis.from_url(url, socket_timeout=60)
        self.process = self._redis.info("server")["process_id"]

    def set(self, rows: Rows) -> None:
        self._redis.mset(dict(rows))

    def read(self, keys: Sequence[str]) -> list[bool]:
        return [value is not None for value in self._redis.mget(keys)]

    def delete(self, keys: Sequence[str]) -> None:
        self._redis.delete(*keys)

    def entry_bytes(self) -> int:
        memory = self._redis.info("memory")
        return int(memory["used_memory"] - memory["used_memory_startup"] - memory["mem_clients_normal"])

    def lock(self, names: Sequence[str]) -> None:
        pipeline = self._redis.pipeline(transaction=False)
        for name in names:
            pipeline.set(name, b"owner", nx=True, ex=30).delete(name)
        pipeline.execute()

    def add_fields(self, key: str, rows: Rows) -> None:
        self._redis.hset(key, mapping=dict(rows))


class Ours(Valkey):
    def __init__(self, node: NodeProcess, runner: asyncio.Runner, client: Client) -> None:
        super().__init__(node.redis_url)
        self._node = node
        self._run = runner.run
        self._client = client

    def entry_bytes(self) -> int:
        return int(self._redis.info("memory")["used_memory"])

    def invalidate(self, tags: Sequence[str]) -> None:
        self._run(self._client.invalidate_tag(*tags))

    def lock(self, names: Sequence[str]) -> None:
        async def hold(name: str) -> None:
            async with self._client.lock(name):
                pass

        async def hold_all() -> None:
            await asyncio.gather(*map(hold, names))

        self._run(hold_all())

    def rest(self) -> None:
        self._node.signal(churn_node.SKIP)


class Memcached(Server):
    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self.process = self._stat(b"pid")

    def _ask(self, commands: Sequence[bytes]) -> list[bytes]:
        self._connection.sendall(b"".join([*commands, b"mn\r\n"]))
        reply = b""
        while not reply.endswith(b"MN\r\n"):
            reply += self._connection.recv(MiB)
        return reply.split(b"\r\n")[:-2]

    def _stat(self, name: bytes) -> int:
        return next(int(line.split()[2]) for line in self._ask([b"stats\r\n"]) if line.split()[1] == name)

    def set(self, rows: Rows) -> None:
        self._ask([b"ms %b %d q\r\n%b\r\n" % (key.encode(), len(value), value) for key, value in rows])

    def read(self, keys: Sequence[str]) -> list[bool]:
        return [line != b"EN" for line in self._ask([b"mg %b\r\n" % key.encode() for key in keys])]

    def delete(self, keys: Sequence[str]) -> None:
        self._ask([b"md %b q\r\n" % key.encode() for key in keys])

    def entry_bytes(self) -> int:
        return self._stat(b"bytes")


@contextmanager
def ours(mib: int, pod: Pod | None = None) -> Iterator[Server]:
    container = pod.container() if pod else nullcontext(())
    with TemporaryDirectory() as folder, container as prefix, asyncio.Runner() as runner:
        memory = ("--data-dir", f"{folder}/data") if pod else ("--max-memory", f"{mib}MiB")
        flags = (*memory, "--redis-listen", "127.0.0.1:0")
        patient = ("--default-timeout-seconds", "60")
        node = NodeProcess(
            Path(folder),
            "n1",
            *flags,
            *patient,
            variables=pod.variables if pod else {},
            prefix=prefix,
            module=churn_node.__name__,
        )
        try:
            client = runner.run(Client(node.address, timeout=60).__aenter__())
            yield Ours(node, runner, client)
            runner.run(client.close())
        finally:
            node.kill()


@contextmanager
def valkey(mib: int) -> Iterator[Server]:
    options = ("--maxmemory", f"{mib}mb", "--maxmemory-policy", "allkeys-lru")
    with servers.redis(name="valkey-server", options=options) as address:
        yield Valkey(f"redis://{address}")


@contextmanager
def memcached(mib: int) -> Iterator[Server]:
    with servers.memcached(mib) as address:
        host, port = address.split(":")
        with socket.create_connection((host, int(port)), timeout=60) as connection:
            yield Memcached(connection)


SERVERS: dict[str, Callable[[int], AbstractContextManager[Server]]] = {
    "cacheservice": ours,
    "valkey": valkey,
    "memcached": memcached,
}


def age(server: Server, memory: int) -> float:
    """Returns the least share of `memory` that the entries had once the server was full."""
    numbers, least = count(), 1.0

    def names(kind: str, total: int, size: int = 1) -> Iterator[list[str]]:
        step = min(BATCH_KEYS, BATCH_BYTES // size)
        for start in range(0, total, step):
            yield [f"{kind}:{number:012}" for number in islice(numbers, min(step, total - start))]

    written = int(memory * TURNOVER / ROUNDS)
    for phase, size in enumerate(SIZES):
        value, field = Random(1).randbytes(size), Random(1).randbytes(200)
        for _ in range(ROUNDS):
            for keys in names("item", 1 + written // (size + OVERHEAD), size):
                server.set([(key, value) for key in keys])
            if not phase:
                continue
            for keys in names("session", written // BYTES_PER_DELETION):
                server.delete(keys)
            for tags in names("product", written // BYTES_PER_TAG):
                server.invalidate(tags)
            for locks in names("lock", written // BYTES_PER_LOCK):
                server.lock(locks)
            key = f"hash:{next(numbers)}"
            for fields in names("field", memory // HASH_PART // (len(field) + OVERHEAD)):
                server.add_fields(key, [(name, field) for name in fields])
            least = min(least, server.entry_bytes() / memory)
    return least


def hit_ratio(server: Server, memory: int) -> float:
    """Reads keys, and writes those that miss. Returns the percentage of hits after a warm-up."""
    values = [Random(1).randbytes(size) for size in READ_SIZES]
    fitting = memory * len(values) // sum(READ_SIZES)
    draw, step, hits = zipf(4 * fitting, ALPHA, Random(1)), 100, 0
    for first in range(-WARMING_READS * fitting // step, MEASURED_READS * fitting // step):
        numbers = [draw() for _ in range(step)]
        found = server.read([f"page:{number}" for number in numbers])
        hits += sum(found) if first >= 0 else 0
        if missed := [number for number, is_hit in zip(numbers, found, strict=True) if not is_hit]:
            server.set([(f"page:{number}", values[number % len(values)]) for number in missed])
    return 100 * hits / (MEASURED_READS * fitting // step * step)


def age_pod(pod: Pod) -> None:
    with ours(0, pod) as server:
        least, peak = age(server, int(pod.limit * POD_SHARE)) * POD_SHARE, peak_bytes(server.process)
    print(f"peak {peak >> 20:,} of {pod.limit >> 20:,} MiB; entries had at least {least:.0%} of the pod")
    if peak > pod.limit:
        raise SystemExit("the node has exceeded its pod's limit")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mib", nargs="?", type=int, default=256, help="memory of each server (default: 256)")
    parser.add_argument("--only", choices=SERVERS, help="run only this server")
    parser.add_argument("--pod", action="store_true", help="a node with the production values")
    parser.add_argument("--set", default="", help="other values for the chart, such as memory=512Mi")
    options = parser.parse_args()
    if options.pod:
        age_pod(production_pod(Path.cwd(), options.set))
        return
    memory = options.mib * MiB
    limit = process_bytes(Settings(max_memory=memory, max_connections=1)) / MiB
    print(f"| {options.mib:,} MiB | peak resident memory | least share of entries | hit ratio: old | new |")
    print("|---|---:|---:|---:|---:|")
    is_met = True
    for name in [options.only] if options.only else SERVERS:
        with SERVERS[name](options.mib) as server:
            least = age(server, memory)
            server.rest()
            old, peak = hit_ratio(server, memory), servers.peak_mib(server.process)
        with SERVERS[name](options.mib) as server:
            new = hit_ratio(server, memory)
        bound = ""
        if name == "cacheservice":
            bound = f" of {limit:,.0f}"
            is_met = peak <= limit and least >= LEAST_SHARE and old >= new - HIT_RATIO_POINTS
        print(
            f"| {name} | {peak:,.0f}{bound} MiB | {100 * least:.0f} % | {old:.1f} % | {new:.1f} % |",
            flush=True,
        )
    if not is_met:
        raise SystemExit("cacheservice has missed a goal")


if __name__ == "__main__":
    main()
