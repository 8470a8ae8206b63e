"""What callers that ask too much of a node cost it, and a well-behaved client beside them.

    python -m benchmarks abuse [--seconds 20] [--max-memory 256MiB] [--limit 4GiB] [--nodes 1]
        [--entries 100000] [--value-bytes 1000] [--only WORDS] [--source FOLDER] [--pod] [--set VALUES]

Each row has nodes of its own that hold some entries, and one kind of caller of `abusive_callers`, which calls
the first of them. Printed are the largest size of a node's process beside what it may take (max_memory x 1.15
+ 64 MiB + the buffers), how many of the entries are gone, and the latency of a client that goes on at an even
rate: alone, while the others call another node of this machine, and beside them. The second shows what they
cost by the machine's time alone. The flood of the last rows lasts three quarters of `--seconds`, and only
with `--nodes 2` or more can a node be suspected. A node that grows beyond `--limit` is killed, as a container
would be.
The callers have the lowest priority, since they would have machines of their own.
With `--source` the nodes are another checkout's, for instance an earlier one.
The rows named "TLS" have sizes of their own, and heed only `--source`; see `memory_accounts`.

With `--pod`, the nodes have the chart's production values, changed by `--set`, and are full. A row then shows
only their peak resident size against the pod's limit. Of the rows with TLS, those of "a full pod" remain.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from pydantic import ByteSize, TypeAdapter

from benchmarks.cluster.abusive_callers import CALLERS
from benchmarks.cluster.abusive_redis_callers import REDIS_CALLERS
from benchmarks.cluster.memory_accounts import ROWS, Site, fill_up
from benchmarks.cluster.overload import meets_goals
from benchmarks.harness.pods import Pod, peak_bytes, production_pod
from benchmarks.harness.steady_load import print_table, until
from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice import Client, SyncClient
from cacheservice.errors import CacheServiceError
from cacheservice.server.config import Settings
from cacheservice.testing import NodeProcess

BYTES_AT_A_TIME = 500_000
LOOK_SECONDS = 0.02
RATE = 200
"""Operations a second of the well-behaved client; every tenth writes WRITTEN to one of ten keys."""
WRITTEN = b"w" * 100_000
GOAL = 5
"""How many times as long its 99th percentile may be beside the others."""
TIMEOUT_SECONDS = 60.0
MiB = 1 << 20
WHEN_IDLE = ("chrt", "--idle", "0")
"""Lets a command yield its core at once. With `nice`, it may keep that for some milliseconds."""
_CORES = sorted(os.sched_getaffinity(0))
OF_CALLERS, OF_NODES = _CORES[len(_CORES) // 2 :], _CORES[: len(_CORES) // 2] or _CORES
"""Cores. A node and its callers would be on different machines."""

to_bytes = TypeAdapter(ByteSize).validate_python


class Served(NodeProcess):
    """A node that is pinned to its own cores, and whose memory use is monitored."""

    def __init__(
        self,
        folder: Path,
        source: str,
        node_id: str,
        *flags: str,
        pod: Pod | None = None,
        prefix: Sequence[str] = (),
    ) -> None:
        variables = pod.variables if pod else {}
        super().__init__(folder, node_id, *flags, source=Path(source), variables=variables, prefix=prefix)
        os.sched_setaffinity(self.process.pid, OF_NODES)
        self.largest = 0
        """The largest resident size sampled so far, in bytes."""
        self.final_log = ""
        """The whole log, once the process has exited."""

    def look(self, limit: int) -> None:
        """Samples the resident size, and kills the process if it exceeds `limit` bytes."""
        with suppress(FileNotFoundError):
            pages = int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])
            self.largest = max(self.largest, pages * os.sysconf("SC_PAGESIZE"))
            if self.largest > limit:
                self.process.kill()


@contextmanager
def serving(
    options: argparse.Namespace, count: int, *more_flags: str, pod: Pod | None = None
) -> Iterator[list[Served]]:
    nodes: list[Served] = []
    with TemporaryDirectory() as folder, ExitStack() as containers:
        try:
            for number in range(count):
                own = ("--data-dir", f"{folder}/{number}") if pod else ("--max-memory", options.max_memory)
                flags = (*own, "--seeds", nodes[0].address if nodes else "", *more_flags)
                prefix = containers.enter_context(pod.container()) if pod else ()
                nodes.append(
                    Served(Path(folder), options.source, f"n{number}", *flags, pod=pod, prefix=prefix)
                )
                nodes[-1].wait_ready()
            yield nodes
        finally:
            for node in nodes:
                node.process.kill()
            for node in nodes:
                node.wait()
                node.final_log = node.log.read_text()


async def watch(nodes: Sequence[Served], limit: int) -> None:
    while True:
        for node in nodes:
            node.look(limit)
        await asyncio.sleep(LOOK_SECONDS)


class Entries:
    """Those that the nodes hold before anybody abuses them."""

    def __init__(self, count: int, value_bytes: int) -> None:
        self._value = b"v" * value_bytes
        at_a_time = max(1, BYTES_AT_A_TIME // value_bytes)
        keys = [f"entry:{number}" for number in range(count)]
        self._batches = [keys[start : start + at_a_time] for start in range(0, count, at_a_time)]

    async def write(self, cache: Client) -> None:
        for keys in self._batches:
            await cache.set_many(dict.fromkeys(keys, self._value))

    async def count(self, cache: Client) -> int:
        return sum([len(await cache.get_many(keys)) for keys in self._batches])


async def answers(cache: Client) -> bool:
    try:
        await cache.get("entry:0")
    except CacheServiceError:
        return False
    return True


async def well_behaved(cache: Client, seconds: float) -> tuple[float, int]:
    """The 99th percentile of its latencies in ms, and how many of its operations failed."""
    loop = asyncio.get_running_loop()
    taken: list[float] = []
    failed = 0

    async def operate(number: int, due: float) -> None:
        nonlocal failed
        try:
            if number % 10:
                await cache.get(f"entry:{number}")
            else:
                await cache.set(f"written:{number % 100}", WRITTEN)
        except CacheServiceError:
            failed += 1
        taken.append(loop.time() - due)

    began = loop.time()
    async with asyncio.TaskGroup() as group:
        for number in range(int(seconds * RATE)):
            due = began + number / RATE
            await asyncio.sleep(due - loop.time())
            group.create_task(operate(number, due))
    return sorted(taken)[int(len(taken) * 0.99)] * 1_000, failed


async def beside(
    name: str, nodes: Sequence[Served], cache: Client, options: argparse.Namespace
) -> tuple[float, int, dict[str, int]]:
    """Lets callers of that kind call the first node. Returns the result of `well_behaved` meanwhile, and what
    they saw."""
    watching = asyncio.create_task(watch(nodes, to_bytes(options.limit)))
    address = nodes[0].redis_url.removeprefix("redis://") if name in REDIS_CALLERS else nodes[0].address
    arguments = (name, address, str(options.seconds))
    command = (
        *WHEN_IDLE,
        sys.executable,
        "-W",
        "ignore",
        "-m",
        "benchmarks.cluster.abusive_callers",
        *arguments,
    )
    caller = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    latency, failed = await well_behaved(cache, options.seconds)
    heard, _ = await caller.communicate()
    if caller.returncode and nodes[0].is_running:
        raise BenchmarkImpossible(f"the callers of {name!r} have failed")
    watching.cancel()
    return latency, failed, json.loads(heard or b"{}")


async def measure(name: str, options: argparse.Namespace) -> dict[str, str]:
    settings = Settings(max_memory=options.max_memory)
    bound = int(settings.max_memory * 1.15) + 64 * MiB + settings.buffer_bytes
    flags = ("--redis-listen", "127.0.0.1:0") if name in REDIS_CALLERS else ()
    with serving(options, options.nodes, *flags) as nodes:
        async with Client([node.address for node in nodes], timeout=TIMEOUT_SECONDS) as cache:
            entries = Entries(options.entries, options.value_bytes)
            await entries.write(cache)
            held = await entries.count(cache)
            alone, _ = await well_behaved(cache, options.seconds / 2)
            with serving(options, 1, *flags) as others:
                elsewhere, _, _ = await beside(name, others, cache, options)
            there, failed, heard = await beside(name, nodes, cache, options)
            largest = max(node.largest for node in nodes)
            killed = sum(not node.is_running for node in nodes)
            if killed < len(nodes):
                await until(partial(answers, cache), "the node answers again")
                left = await entries.count(cache)
            else:
                left = 0
    suspected = sum(node.final_log.count("-> suspect") for node in nodes)
    is_unhurt = largest <= bound and not (killed or suspected or failed or left < held)
    return {
        "nodes killed": str(killed),
        "nodes suspected": str(suspected),
        "largest size, MiB": f"{largest / MiB:,.0f}",
        "allowed, MiB": f"{bound / MiB:,.0f}",
        "entries lost": f"{held - left:,}",
        "p99 alone, ms": f"{alone:.1f}",
        "p99 while it calls another node": f"{elsewhere:.1f}",
        "p99 beside it, ms": f"{there:.1f}",
        f"times that alone (goal: {GOAL})": f"{there / alone:.1f}",
        "failed beside it": str(failed),
        "what the caller saw": ", ".join(f"{what} {count:,}" for what, count in heard.items()) or "-",
        "verdict": "PASS" if is_unhurt and there <= GOAL * alone and meets_goals(heard) else "FAIL",
    }


def measure_pod(name: str, options: argparse.Namespace) -> dict[str, str]:
    async def abuse() -> int:
        async with Client(nodes[0].address, timeout=TIMEOUT_SECONDS) as cache:
            await Entries(options.entries, options.value_bytes).write(cache)
            return (await beside(name, nodes, cache, options))[1]

    pod = production_pod(Path(options.source), options.set)
    with serving(options, options.nodes, "--redis-listen", "127.0.0.1:0", pod=pod) as nodes:
        with SyncClient(nodes[0].address, timeout=TIMEOUT_SECONDS) as filler:
            fill_up(filler, nodes, options.value_bytes)
        failed = asyncio.run(abuse())
        peak = max(peak_bytes(node.process.pid) for node in nodes)
        return {
            "largest size, MiB": f"{peak / MiB:,.0f}",
            "allowed, MiB": f"{pod.limit / MiB:,.0f}",
            "failed beside it": str(failed),
            "verdict": "PASS" if peak <= pod.limit and all(node.is_running for node in nodes) else "FAIL",
        }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--max-memory", default="256MiB")
    parser.add_argument("--limit", default="4GiB", help="a node that grows larger is killed")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--entries", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=1_000)
    parser.add_argument("--only", default="", help="rows whose name contains this")
    parser.add_argument("--source", default=str(Path.cwd()), help="the checkout whose nodes are served")
    parser.add_argument("--pod", action="store_true", help="full nodes with the production values")
    parser.add_argument("--set", default="", help="other values for the chart, such as memory=512Mi")
    options = parser.parse_args()
    for name, row in ROWS.items():
        if options.only in name and ("a full pod" in name or not options.pod):
            with Site(Path(options.source), options.set) as site:
                print_table({name: row(site)})
    os.sched_setaffinity(0, OF_CALLERS)
    for name in CALLERS:
        if options.only in name:
            print_table(
                {name: measure_pod(name, options) if options.pod else asyncio.run(measure(name, options))}
            )


if __name__ == "__main__":
    main()
