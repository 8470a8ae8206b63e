"""A service with planted faults: the share of stale hits that verification reports, beside the true share.

    python -m benchmarks staleness [--seconds 60] [--verifications 100000]

Three nodes and one client. Each fault has a namespace of its own. A last run has no fault, but 1,000 updates
a second whose invalidations race with the reads. The exit code is 1 if that finds anything stale.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from argparse import ArgumentParser
from collections import Counter
from collections.abc import Coroutine
from random import Random
from typing import Any

import uvloop

from cacheservice import Client
from cacheservice.explain.namespaces import NamespaceFigures, merge_namespaces
from cacheservice.testing import ProcessCluster
from cacheservice.v1.admin_pb2 import StatsRequest

FAULTS = {
    "forgotten": "one of two write paths does not invalidate",
    "misspelt": "the writer spells the key differently",
    "lagging": "loads come from a replica that lags by 0.5 s",
}
RACING = "racing"
GRACE_SECONDS = 1.0
KEYS = {**dict.fromkeys(FAULTS, 500), RACING: 2_000}
READERS = 20
Z_99 = 2.576


class Service:
    """Reads the rows of one namespace through the cache, and updates them."""

    def __init__(self, cache: Client, namespace: str) -> None:
        self.hits = Counter[bool]()
        """By whether the value was old, and no invalidation was on its way."""
        self.updates = 0
        self._cache = cache
        self._namespace = namespace
        self._rows = Counter[str]()
        self._replica = Counter[str]() if namespace == "lagging" else self._rows
        self._under_way = Counter[str]()
        self._random = Random(namespace)

    async def read(self) -> None:
        while True:
            key = self._some_key()
            before = self._rows[key]
            value = await self._cache.get_or_load(key, self._load, ttl=3_600)
            self.hits[int(value or 0) < before and not self._under_way[key]] += 1

    async def _load(self, key: str) -> bytes:
        value = b"%d" % self._replica[key]
        await asyncio.sleep(0.001)
        return value

    async def update(self, rate: float) -> None:
        began = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(0.01)
                while self.updates < rate * (time.monotonic() - began):
                    self.updates += 1
                    tasks.create_task(self._update(self._some_key()))

    async def _update(self, key: str) -> None:
        self._rows[key] += 1
        if self._namespace == "misspelt":
            await self._cache.delete(key.replace(":", ":0"))
        elif self._namespace != "forgotten" or self._random.random() < 0.5:
            self._under_way[key] += 1
            await asyncio.sleep(self._random.uniform(0, 0.2) if self._namespace == RACING else 0)
            await self._cache.delete(key)
            self._under_way[key] -= 1
        if self._replica is not self._rows:
            await asyncio.sleep(0.5)
            self._replica[key] += 1

    def _some_key(self) -> str:
        return f"{self._namespace}:{self._random.randrange(KEYS[self._namespace])}"


async def figures_of(cache: Client, addresses: list[str], namespace: str) -> NamespaceFigures:
    nodes = [await cache.nodes.at(each).admin.Stats(StatsRequest(), timeout=10) for each in addresses]
    found = merge_namespaces(
        each for node in nodes for each in node.namespaces if each.namespace == namespace
    )
    return found[0] if found else NamespaceFigures(namespace)


def start(service: Service, updates_per_second: float) -> asyncio.Future[Any]:
    work: list[Coroutine[Any, Any, None]] = [service.read() for _ in range(READERS)]
    return asyncio.gather(*work, service.update(updates_per_second))


async def stop(running: asyncio.Future[Any]) -> None:
    if not running.cancel():
        running.result()
    await asyncio.gather(running, return_exceptions=True)


async def measure(addresses: list[str], seconds: float, verifications: int) -> bool:
    print("| fault | verified hits | stale, with its 99 % interval | true |\n|---|---:|---:|---:|")
    async with Client(addresses, timeout=10) as cache:
        for namespace, fault in FAULTS.items():
            service = Service(cache, namespace)
            running = start(service, 2)
            await asyncio.sleep(seconds)
            await stop(running)
            verified = (await figures_of(cache, addresses, namespace)).verified
            total, truth = verified["current"] + verified["stale"], service.hits[True] / service.hits.total()
            share = verified["stale"] / total
            margin = Z_99 * (share * (1 - share) / total) ** 0.5
            print(
                f"| {fault} | {total:,} | {100 * share:.2f} ± {100 * margin:.2f} % | {100 * truth:.2f} % |",
                flush=True,
            )
        service, began = Service(cache, RACING), time.monotonic()
        running = start(service, 1_000)
        while (
            not running.done()
            and (verified := (await figures_of(cache, addresses, RACING)).verified).total() < verifications
        ):
            print(f"{verified.total():,} verified, {service.updates:,} updates", file=sys.stderr)
            await asyncio.sleep(5)
        await stop(running)
        rate = service.updates / (time.monotonic() - began)
        print(f"\nNo fault, {rate:,.0f} updates a second: {dict(verified)}")
    return not verified["stale"]


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="for each fault")
    parser.add_argument("--verifications", type=int, default=100_000, help="without a fault")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    namespaces = {name: {"verify": 1 if name == RACING else 0.01} for name in KEYS}
    with ProcessCluster(
        3, namespaces=namespaces, verify_grace_seconds=GRACE_SECONDS, verify_loads_per_second=1e6
    ) as cluster:
        sys.exit(not uvloop.run(measure(cluster.addresses, options.seconds, options.verifications)))


if __name__ == "__main__":
    main()
