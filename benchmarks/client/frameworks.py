"""Services on four web frameworks while their only node is frozen: `python -m benchmarks frameworks`.

Each installs its client as a user would, so this needs Go, npm and the network. A request has a deadline of
500 ms, and its query takes 20 ms. Exits with 1 if a response is wrong or late, or if an outage still
fails requests or costs them over 10 ms after five seconds.
"""

from __future__ import annotations

import argparse
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.client.typescript import PACKAGE
from benchmarks.harness.turns import print_header, print_row
from cacheservice.testing import ProcessCluster, free_port, wait_until

SOURCES = Path(__file__).with_name("services")
QUERY_SECONDS = 0.02
LATEST_SECONDS = 0.55
"""The deadline, and some time to send the error."""
MAX_COST_SECONDS = 0.01
HEALTHY, FROZEN, NOTICED, RESUMED, END = 1, 5, 10, 15, 20
"""The seconds at which the phases begin. The first one warms the service up."""
CALLERS = 8


class Response(NamedTuple):
    began: float
    seconds: float
    has_failed: bool
    is_wrong: bool


def install(folder: Path) -> dict[str, tuple[Path, list[str]]]:
    """Builds the services. Returns the folder and the command of each."""

    def run(place: Path, command: str) -> None:
        subprocess.run(command.split(), cwd=place, check=True, stdout=subprocess.DEVNULL)

    shutil.copytree(SOURCES, folder, dirs_exist_ok=True)
    go, node = folder / "go", folder / "node"
    run(go, "go mod init example.test/service")
    run(go, f"go mod edit -replace cacheservice={PACKAGE.with_name('go')}")
    run(go, "go get cacheservice github.com/gofiber/fiber/v2@v2.52.9")
    run(go, "go build -mod=mod -buildvcs=false -o service")
    if not (PACKAGE / "node_modules").exists():
        run(PACKAGE, "npm ci --ignore-scripts")
    run(PACKAGE, f"npm pack --silent --pack-destination {node}")
    (node / "package.json").write_text("{}")
    run(
        node,
        f"npm install --no-audit ./{next(node.glob('*.tgz')).name} express@5 next@16 react@19 react-dom@19",
    )
    run(node, "npx next build")
    return {
        "net/http": (go, ["./service", "net/http"]),
        "Fiber": (go, ["./service", "fiber"]),
        "Express": (node, ["node", "express.js"]),
        "Next.js": (node, ["node", "node_modules/.bin/next", "start", "--hostname", "127.0.0.1"]),
    }


def call(port: int, seed: int, start: float) -> list[Response]:
    responses, chance, connection = [], Random(seed), HTTPConnection("127.0.0.1", port, timeout=30)
    while (began := time.monotonic() - start) < END:
        user = chance.randrange(100, 140)
        connection.request("GET", f"/users/{user}")
        response = connection.getresponse()
        body, has_failed = response.read().decode(), response.status != 200
        is_wrong = not has_failed and body != f"user {user}"
        responses.append(Response(began, time.monotonic() - start - began, has_failed, is_wrong))
        time.sleep(0.02)
    connection.close()
    return responses


def measure(folder: Path, command: Sequence[str]) -> list[Response]:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    port = free_port()
    with ProcessCluster(1) as cluster, ThreadPoolExecutor(CALLERS) as pool:
        variables = {**os.environ, "CACHE": cluster.addresses[0], "PORT": str(port)}
        quiet = subprocess.DEVNULL
        with subprocess.Popen(command, cwd=folder, env=variables, stdout=quiet, stderr=quiet) as service:
            try:
                wait_until(listens, "the service listens")
                start = time.monotonic()
                callers = [pool.submit(call, port, seed, start) for seed in range(CALLERS)]
                time.sleep(FROZEN)
                cluster["n1"].pause()
                time.sleep(RESUMED - FROZEN)
                cluster["n1"].resume()
                return [response for caller in callers for response in caller.result()]
            finally:
                service.kill()


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    os.environ["NEXT_TELEMETRY_DISABLED"] = "1"
    is_sound = True
    with TemporaryDirectory() as folder:
        services = install(Path(folder))
        costs = ("hit, ms", "outage after 5 s: median beyond the query, ms", "its failures")
        print_header("A frozen node", "service", "requests", "wrong", "failed", "slowest, ms", *costs)
        for name, (place, command) in services.items():
            everything = measure(place, command)
            wrong = sum(each.is_wrong for each in everything)
            responses = [each for each in everything if each.began >= HEALTHY]
            slowest = max(each.seconds for each in responses)
            hit = median(each.seconds for each in responses if each.began < FROZEN)
            outage = [each for each in responses if NOTICED <= each.began < RESUMED]
            cost = median(each.seconds for each in outage) - QUERY_SECONDS
            counts = len(responses), wrong, sum(each.has_failed for each in responses)
            times = (f"{seconds * 1_000:.1f}" for seconds in (slowest, hit, cost))
            print_row(name, *map(str, counts), *times, str(sum(each.has_failed for each in outage)))
            is_sound &= not wrong and slowest <= LATEST_SECONDS and cost <= MAX_COST_SECONDS
            is_sound &= not any(each.has_failed for each in outage)
    sys.exit(not is_sound)


if __name__ == "__main__":
    main()
