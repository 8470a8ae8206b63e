"""Every operation of the Python clients, beside its Redis command with redis-py and hiredis, and pymemcache.

    python -m benchmarks operations [--only get 'hash.*'] [--callers thread task tasks] [--replicated] [--tls]

Prints a Markdown table for each kind of caller, in about three minutes. A ratio is our rate divided by the
other's, as the median of the rounds; pairs of figures are "ours / Redis". Values have 100 bytes, collections
20 members, and calls such as get_many 100 keys. Reads hit, and every result is checked. Linux only.
"""

from __future__ import annotations

import argparse
import gc
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from fnmatch import fnmatchcase
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.parse import urlencode

import pymemcache
import redis
import redis.asyncio
import trustme
import uvloop

from benchmarks.client.builds import Cluster, cluster
from benchmarks.client.operation_rows import GCRA, REPLICATED_ROWS, ROWS, Row
from benchmarks.harness import servers, turns
from benchmarks.harness.go import ROOT
from benchmarks.harness.turns import System, tasks, threads
from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice import Client, SyncClient
from cacheservice.util.certificates import Tls

TIMEOUT_SECONDS = 10


class Caller(NamedTuple):
    title: str
    tasks: int
    """0 for a blocking client."""
    goal: float
    """The minimum ratio to redis-py."""


CALLERS = {
    "thread": Caller("`SyncClient`, one thread", 0, 1.0),
    "task": Caller("`Client`, one caller", 1, 1.0),
    "tasks": Caller("`Client`, 32 callers", 32, 3.0),
}


class Servers(NamedTuple):
    nodes: Cluster
    redis: Sequence[str]
    """The addresses of the primary, and of its replica if there is one."""
    memcached: str
    tls: Tls | None
    redis_url: str


@asynccontextmanager
async def on_nodes(row: Row, caller: Caller, nodes: Cluster, tls: Tls | None) -> AsyncIterator[System]:
    addresses = nodes.addresses.split(",")
    async with Client(addresses, timeout=TIMEOUT_SECONDS, tls=tls) as client:

        async def prepare(keys: Sequence[str]) -> None:
            await client.delete_many(keys)
            if row.content:
                await tasks(64, row.content.ours, client)(keys)

        if caller.tasks:
            yield System(tasks(caller.tasks, row.ours, client), prepare, row.has_worked, nodes.processes)
        else:
            with SyncClient(addresses, timeout=TIMEOUT_SECONDS, tls=tls) as blocking:
                yield System(threads(1, row.ours, blocking), prepare, row.has_worked, nodes.processes)


@asynccontextmanager
async def on_redis(row: Row, caller: Caller, addresses: Sequence[str], url: str) -> AsyncIterator[System]:
    with redis.from_url(url) as blocking:
        blocking.script_load(GCRA)

        async def prepare(keys: Sequence[str]) -> None:
            pipeline = blocking.pipeline(transaction=False).delete(*keys)
            if row.content:
                for key in keys:
                    row.content.redis(pipeline, key)
            pipeline.wait(len(addresses) - 1, TIMEOUT_SECONDS * 1_000).execute()

        async with redis.asyncio.from_url(url) as client:
            callers = (
                tasks(caller.tasks, row.redis, client) if caller.tasks else threads(1, row.redis, blocking)
            )
            yield System(callers, prepare, row.has_worked, [*map(servers.redis_process, addresses)])


@asynccontextmanager
async def on_memcached(row: Row, address: str) -> AsyncIterator[System]:
    assert row.memcached
    # By default, pymemcache does not wait for the replies to writes.
    with closing(pymemcache.Client(address, default_noreply=False, no_delay=True)) as client:

        async def prepare(keys: Sequence[str]) -> None:
            client.delete_many(keys)
            if row.content and row.content.memcached:
                await threads(1, row.content.memcached, client)(keys)

        yield System(threads(1, row.memcached, client), prepare, row.has_worked, ())


async def measure(row: Row, caller: Caller, running: Servers, rounds: int, seconds: float) -> float:
    """Prints the row, and returns its ratio. The clients are new, so that no row affects the next."""
    sides = [
        on_nodes(row, caller, running.nodes, running.tls),
        on_redis(row, caller, running.redis, running.redis_url),
    ]
    if row.memcached and not (caller.tasks or running.tls):
        sides.append(on_memcached(row, running.memcached))
    async with AsyncExitStack() as stack:
        systems = [await stack.enter_async_context(side) for side in sides]
        ours, theirs, *others = await turns.take_turns(
            systems, rounds, seconds, is_repeatable=row.is_repeatable
        )
    to_memcached = (f"{turns.ratio(ours, other):.2f}" for other in others)
    turns.print_row(row.name, row.command, *turns.cells(ours, theirs), *to_memcached)
    return turns.ratio(ours, theirs)


async def table(rows: Sequence[Row], caller: Caller, running: Servers, rounds: int, seconds: float) -> None:
    has_memcached = not (caller.tasks or running.tls) and any(row.memcached for row in rows)
    memcached = ["ratio to pymemcache"] if has_memcached else []
    turns.print_header(caller.title, "operation", "Redis", *turns.COLUMNS, *memcached)
    ratios = [await measure(row, caller, running, rounds, seconds) for row in rows]
    print(
        f"\n{sum(ratio >= caller.goal for ratio in ratios)} of {len(ratios)} ratios reach {caller.goal}."
        f" They range from {min(ratios):.2f} to {max(ratios):.2f}, with a median of {median(ratios):.2f}."
    )


def certificates(folder: Path) -> Tls:
    authority, ca, pair = trustme.CA(), folder / "ca.pem", folder / "pair.pem"
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pair)
    return Tls(ca, pair, pair)


def redis_with(tls: Tls | None, stack: ExitStack) -> tuple[str, str]:
    """Starts Redis. Returns its plain address, and the URL for the callers."""
    if tls is None:
        address = stack.enter_context(servers.redis())
        return address, f"redis://{address}"
    plain, secure = servers.free_ports(2)
    flags = {"port": secure, "ca-cert-file": tls.ca, "cert-file": tls.cert, "key-file": tls.key}
    options = [text for name, value in flags.items() for text in (f"--tls-{name}", str(value))]
    query = urlencode({"ssl_ca_certs": tls.ca, "ssl_certfile": tls.cert, "ssl_keyfile": tls.key})
    address = stack.enter_context(servers.redis(port=plain, options=options))
    return address, f"rediss://127.0.0.1:{secure}?{query}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", nargs="+", default=["*"], help="names of rows, with * as a wildcard")
    parser.add_argument("--callers", nargs="+", choices=CALLERS, default=list(CALLERS))
    parser.add_argument("--replicated", action="store_true", help="writes to 3 nodes, and to Redis with WAIT")
    parser.add_argument("--tls", action="store_true", help="with certificates on both sides")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.03, help="of each turn")
    options = parser.parse_args()
    known = REPLICATED_ROWS if options.replicated else ROWS
    rows = [row for row in known if any(fnmatchcase(row.name, pattern) for pattern in options.only)]
    if not rows:
        parser.error(f"--only matches none of: {'; '.join(row.name for row in known)}")
    if not redis.utils.HIREDIS_AVAILABLE:
        raise BenchmarkImpossible("hiredis is not installed")
    with ExitStack() as stack:
        tls = certificates(Path(stack.enter_context(TemporaryDirectory()))) if options.tls else None
        nodes = stack.enter_context(cluster(ROOT, 3 if options.replicated else 1, tls=tls))
        primary, url = redis_with(tls, stack)
        addresses = [primary]
        if options.replicated:
            addresses.append(stack.enter_context(servers.redis_replica(addresses[0])))
        running = Servers(nodes, addresses, stack.enter_context(servers.memcached()), tls, url)
        gc.freeze()  # A full collection of the imported modules would take as long as a turn.
        for name in options.callers:
            uvloop.run(table(rows, CALLERS[name], running, options.rounds, options.seconds))


if __name__ == "__main__":
    try:
        main()
    except BenchmarkImpossible as error:
        sys.exit(str(error))
