"""A Spring Boot service with our starter, beside the same service with RedisCacheManager on Valkey.

    python -m benchmarks spring [--rounds 3] [--seconds 8] [--only near]

Maven and a JDK must be on the PATH; the starter is installed into the local Maven repository. Each side has
two processes, and one node or one Valkey. A process has ten connections to PostgreSQL, and a query that
waits a second for one fails. The cached query takes 250 ms, so the database serves 80 a second.

For the queries, 60 callers ask at once for a value that has expired. In the cold start, users read 160
different products a second, and need 20 other queries, which have no cache. For the latency, one thread
calls the cached method, and the sides take turns. The rows with `near_cache = true` read one record, and a
list of 100 records that takes 20 kB.
"""

import argparse
import asyncio
import json
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any
from urllib.request import urlopen

import redis

from benchmarks.harness import servers
from benchmarks.harness.go import ROOT
from benchmarks.harness.turns import print_header, print_row
from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster, free_port
from cacheservice.testing.postgres import Postgres

SOURCES = Path(__file__).with_name("spring_shop")
CALLERS = 60
READS_PER_SECOND = 160
READS_PER_OTHER_QUERY = 8
MAX_CONCURRENT_LOADS = 16
HITS = 2_000
WARM_UP_HITS = 20_000
HIT_ROWS = {"plain": "a hit", "popular": "near_cache: a record", "page": "near_cache: a list"}
"""By method of the service."""
PRODUCTS = count(1)


def build(folder: str) -> str:
    """Compiles the service into the folder, and returns its class path."""
    maven = [servers.program("mvn"), "--batch-mode", "--quiet"]
    install = ["--projects", "spring-boot-starter", "--also-make", "-Dmaven.test.skip", "install"]
    subprocess.run([*maven, *install], cwd=(ROOT / "clients/java").resolve(), check=True)
    fetch = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"
    subprocess.run([*maven, fetch, f"-Dmdep.outputFile={folder}/jars"], cwd=SOURCES, check=True)
    jars = Path(folder, "jars").read_text()
    subprocess.run(["javac", "-parameters", "-cp", jars, "-d", folder, SOURCES / "Shop.java"], check=True)
    return f"{folder}:{jars}"


@contextmanager
def processes(class_path: str, database: Postgres, *properties: str) -> Iterator[list[str]]:
    command = [
        *("java", "-XX:+UseSerialGC", "-Xms256m", "-cp", class_path, "shop.Shop", *properties),
        f"--spring.datasource.url=jdbc:postgresql://127.0.0.1:{database.port}/postgres?user=postgres",
        *("--spring.datasource.hikari.connection-timeout=1000", "--logging.level.root=off"),
    ]
    ports = [free_port(), free_port()]
    with ExitStack() as stack:
        for port in ports:
            stack.enter_context(servers.running([*command, f"--server.port={port}"], f"127.0.0.1:{port}"))
        yield [f"127.0.0.1:{port}" for port in ports]


def ask(address: str, path: str) -> Any:
    with urlopen(f"http://{address}{path}") as response:
        return json.load(response)


async def status(address: str, path: str, delay: float = 0) -> int:
    await asyncio.sleep(delay)
    reader, writer = await asyncio.open_connection(*address.split(":"))
    writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
    response = await reader.read()
    writer.close()
    return int(response.split()[1])


async def queries_of_a_burst(side: Sequence[str], path: str) -> int:
    for address in side:
        ask(address, "/queries")
    await asyncio.gather(*(status(side[number % 2], path) for number in range(CALLERS)))
    return sum(ask(address, "/queries") for address in side)


async def cold_start(side: Sequence[str], seconds: float) -> list[float]:
    """Returns the percentages of other queries and of reads that have failed."""
    times = [number / READS_PER_SECOND for number in range(round(seconds * READS_PER_SECOND))]
    others = [status(side[n % 2], "/other", at) for n, at in enumerate(times[::READS_PER_OTHER_QUERY])]
    reads = [status(side[n % 2], f"/plain/{next(PRODUCTS)}", at) for n, at in enumerate(times)]
    statuses = await asyncio.gather(asyncio.gather(*others), asyncio.gather(*reads))
    return [100 * sum(each != 200 for each in kind) / len(kind) for kind in statuses]


def summary(figures: list[float]) -> str:
    digits = 1 if median(figures) < 10 and any(each % 1 for each in figures) else 0
    return f"{median(figures):.{digits}f} ({min(figures):.{digits}f} to {max(figures):.{digits}f})"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=8, help="the length of a cold start")
    parser.add_argument("--only", choices=("near",), help="time only the hits")
    options = parser.parse_args()
    with ExitStack() as stack:
        class_path = build(stack.enter_context(TemporaryDirectory()))
        database = stack.enter_context(Postgres())
        exact = {"popular": {"near_cache": True}}
        cluster = ProcessCluster(1, max_concurrent_loads=MAX_CONCURRENT_LOADS, namespaces=exact)
        [node] = stack.enter_context(cluster).addresses
        valkey = stack.enter_context(servers.redis(name="valkey-server"))
        ours = stack.enter_context(SyncClient(node))
        theirs = stack.enter_context(redis.Redis.from_url(f"redis://{valkey}"))
        sides = [
            stack.enter_context(processes(class_path, database, *properties))
            for properties in (
                [f"--cacheservice.addresses={node}"],
                ["--spring.cache.type=redis", f"--spring.data.redis.url=redis://{valkey}"],
            )
        ]
        for side in sides:
            for method in HIT_ROWS:
                ask(side[0], f"/hits/{method}/{WARM_UP_HITS}")
            ask(side[1], f"/hits/plain/{HITS}")
            asyncio.run(cold_start(side, 2))

        rows: dict[str, list[list[float]]] = {}

        def note(name: str, side: list[str], figure: float) -> None:
            rows.setdefault(name, [[], []])[sides.index(side)].append(figure)

        for number in range(0 if options.only else options.rounds):
            for side in sides[:: -1 if number % 2 else 1]:
                for method in ("plain", "sync"):
                    product = next(PRODUCTS)
                    ask(side[0], f"/{method}/{product}")
                    ours.touch(f"products:{product}", ttl=0.01)
                    theirs.pexpire(f"products::{product}", 10)
                    time.sleep(0.1)
                    queries = asyncio.run(queries_of_a_burst(side, f"/{method}/{product}"))
                    note(f"queries at an expiry, {method}", side, queries)
                others, reads = asyncio.run(cold_start(side, options.seconds))
                note("cold start: other queries that fail, %", side, others)
                note("cold start: reads that fail, %", side, reads)
        for method, row in HIT_ROWS.items():
            for number in range(3 * options.rounds):
                for side in sides[:: -1 if number % 2 else 1]:
                    middle, tail = ask(side[0], f"/hits/{method}/{HITS}")
                    note(f"{row}, median, µs", side, middle)
                    note(f"{row}, p99, µs", side, tail)
        print_header("Medians of the rounds, with their range", "", "the starter", "RedisCacheManager")
        for name, both in rows.items():
            print_row(name, *(summary(each) for each in both))


if __name__ == "__main__":
    main()
