"""Fills a cluster of processes, and keeps it under a checked load while nodes come and go."""

import asyncio
import re
import time
from collections.abc import Callable, Iterable, Sequence
from random import Random

from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.ring import Ring, RingMember
from cacheservice.testing import NodeProcess
from tests.e2e.processes import stored_versions
from tests.effort import SOAK

TIMEOUT = 9.0
"""Below the timeouts of patient nodes, so that a client notices if they wait for a node that is gone."""
WORKERS = 4
KEYS_A_WORKER = 50
COPIES = 2


class Load:
    """Tasks that write and read keys of their own, one operation after another: each value is a number, one
    higher than the one before."""

    def __init__(self, addresses: Sequence[str], copies: int = 1) -> None:
        """A write counts as acknowledged when so many nodes have a copy."""
        self.keys = [f"{worker}:{number}" for worker in range(WORKERS) for number in range(KEYS_A_WORKER)]
        self.acknowledged: dict[str, int] = {}
        self.failures: list[str] = []
        self.operations = 0
        self._addresses = addresses
        self._copies = copies
        self._written = dict.fromkeys(self.keys, 0)
        self._is_over = False

    async def during(self, work: Callable[[], None]) -> None:
        """Begins before the work, which is done in a thread, and ends after it."""
        async with Client(self._addresses, timeout=TIMEOUT) as cache:
            workers = asyncio.gather(
                *(self._work(cache, worker, self.keys[worker::WORKERS]) for worker in range(WORKERS))
            )
            try:
                await self._until(3 * len(self.keys))
                await asyncio.to_thread(work)
                await self._until(3 * len(self.keys))
            finally:
                self._is_over = True
                await workers

    async def check(self, addresses: Sequence[str]) -> None:
        """Reads every key once more; nothing of all that was asked may have failed."""
        async with Client(addresses, timeout=TIMEOUT) as cache:
            for key in self.keys:
                await self._read(cache, key)
        assert self.failures == []
        assert list(self.acknowledged) != []

    async def _until(self, operations: int) -> None:
        """Waits until this many more operations are done."""
        goal = self.operations + operations
        async with asyncio.timeout(60):
            while self.operations < goal:
                await asyncio.sleep(0.01)

    async def _work(self, cache: Client, worker: int, keys: Sequence[str]) -> None:
        random = Random(worker)
        for key in keys:
            await self._write(cache, key)
        while not self._is_over:
            await self._write(cache, random.choice(keys))
            await self._read(cache, random.choice(keys))
            if not SOAK:
                # Think time. Without it, the load would occupy every core while nodes start and stop.
                await asyncio.sleep(random.uniform(0, 0.04))

    async def _write(self, cache: Client, key: str) -> None:
        self._written[key] += 1
        try:
            stored = await cache.set(key, str(self._written[key]).encode())
        except CacheServiceError as error:
            self._failed(key, repr(error))
        else:
            if stored.replicas >= self._copies:
                self.acknowledged[key] = self._written[key]
        self.operations += 1

    async def _read(self, cache: Client, key: str) -> None:
        try:
            value = await cache.get(key)
        except CacheServiceError as error:
            self._failed(key, repr(error))
        else:
            least = self.acknowledged.get(key, 0)
            if int(value or 0) < least:
                self._failed(key, f"read {value!r}, and {least} was acknowledged")
        self.operations += 1

    def _failed(self, key: str, why: str) -> None:
        self.failures.append(f"{time.strftime('%H:%M:%S')} {key}: {why}")


def drain(node: NodeProcess) -> int:
    """Has the node stop, and leave nothing behind; how many entries it handed off.

    With replicas, that may be none: the other holders of its entries may have been faster.
    """
    assert node.stop() == 0
    log = node.log.read_text()
    handed_off = re.search(r"handed off (\d+) entries, left 0 behind", log)
    assert handed_off, log
    return int(handed_off[1])


def all_owners_have(nodes: Iterable[NodeProcess], keys: Sequence[str]) -> bool:
    """Whether the owners of each key have the same version of it in their stores."""
    held = {node.node_id: stored_versions(node, keys) for node in nodes}
    ring = Ring(map(RingMember, held))
    versions = [{held[owner].get(key) for owner in ring.owners(key, COPIES)} for key in keys]
    return all(len(found) == 1 and None not in found for found in versions)


async def fill(addresses: Sequence[str], keys: Iterable[str], *tags: str) -> None:
    async with Client(addresses, timeout=TIMEOUT) as cache:
        for key in keys:
            await cache.set(key, b"v", tags=tags)
