"""Fills a cluster, lets one accident hit it under load, and waits until it has healed."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import cast

from cacheservice import Client
from cacheservice.errors import CacheServiceError
from cacheservice.util.steps import chunks
from tests.e2e.network import address_of
from tests.faults.accidents.catalog import ACCIDENTS, Accident
from tests.faults.accidents.load import (
    REFUSABLE,
    REFUSABLE_SETTINGS,
    Probe,
    RedisClusterProbes,
    RedisPort,
    keep_probing,
    probe_natively,
)
from tests.faults.checkers import attempted
from tests.faults.cluster import Cluster
from tests.faults.history import History
from tests.faults.jobs import recording
from tests.faults.redis_cluster import REDIS_ERRORS, RedisClient, RedisCluster
from tests.faults.workloads import encode, numbered

ENTRIES = {key: encode(number) for number, key in enumerate(numbered("entry", 5_000))}
"""Written before the accident, and not used again until they are counted."""
QUIET_SECONDS = 10
"""How long a healed cluster has served every probe. A gradual flush takes over 1 % of the entries in it."""
HEALING_SECONDS = 45
"""Time for a cluster to heal after the last event of an accident, including QUIET_SECONDS."""
BULK_SECONDS = 15
"""Time limit for writing or reading ENTRIES."""
RUN_SECONDS = 280


@dataclass(frozen=True)
class AccidentRun:
    name: str
    output: Path
    has_disks: bool = False
    redis: bool = False

    @property
    def accident(self) -> Accident:
        return ACCIDENTS[self.name]

    @property
    def label(self) -> str:
        return self.name + "-disks" * self.has_disks

    @property
    def folder(self) -> Path:
        return self.output / ("redis-" * self.redis + self.label)

    def execute(self) -> None:
        """Writes the history and logs to `folder`. Needs its own process."""
        with (
            recording(self.folder, CacheServiceError, *REDIS_ERRORS) as history,
            closing(self._cluster()) as cluster,
        ):
            asyncio.run(self._drive(cluster, history))

    def _cluster(self) -> Cluster:
        regions = self.accident.regions
        if self.redis:
            return RedisCluster(self.folder, len(regions[0]), has_disks=self.has_disks)
        flags = {host: tuple(self._flags(host, region)) for region in regions for host in region}
        return Cluster(self.folder, flags, {})

    def _flags(self, host: int, region: Sequence[int]) -> Iterator[str]:
        if self.has_disks:
            yield from ("--data-dir", "data")
        if self.accident.has_zones:
            yield from ("--zone", f"zone{host % 2}")
        others = [other[0] for other in self.accident.regions if other != region]
        file = self.folder.absolute() / f"n{host}.toml"
        addresses = (f'regions.r{other}.address = "{address_of(other)}"\n' for other in others)
        file.write_text(REFUSABLE_SETTINGS + "".join(addresses))
        yield from ("--config", str(file))
        if others:
            yield from ("--region", f"r{region[0]}", "--regions-default", "copy")
            yield from ("--seeds", ",".join(map(address_of, region)))

    async def _drive(self, cluster: Cluster, history: History) -> None:
        async with asyncio.timeout(RUN_SECONDS):
            await cluster.form()
            await self._fill(cluster)
            async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
                load = tasks.create_task(self._load(cluster, history, stack))
                await asyncio.sleep(2)
                fault = history.note("run", "fault", self.name)
                await self.accident.course(cluster)
                fault.end = history.now()
                await self._await_healing(cluster, history)
                history.note("run", "end of load", "")
                await asyncio.sleep(2 * self.accident.timeout_seconds)  # The probes until then have ended.
                load.cancel()
            with history.record("run", "count", "") as count:
                count.value = await self._count(cluster, self._members(cluster)[0])

    async def _fill(self, cluster: Cluster) -> None:
        """Returns when all regions have all entries, so that nothing is unsent."""
        regions = self._members(cluster)
        while not await self._is_whole(cluster):
            await asyncio.sleep(0.5)
        async with AsyncExitStack() as stack:
            client = await self._bulk_client(cluster, regions[0], stack)
            # On a busy machine, one burst can split a region, whose writes then reach the others as removals.
            for entries in chunks(list(ENTRIES.items()), 100):
                await client.set_many(dict(entries))
        for hosts in regions:
            while await self._count(cluster, hosts) < len(ENTRIES):
                await asyncio.sleep(0.5)

    async def _count(self, cluster: Cluster, hosts: Sequence[int]) -> int:
        async with asyncio.timeout(BULK_SECONDS), AsyncExitStack() as stack:
            found = await (await self._bulk_client(cluster, hosts, stack)).get_many(list(ENTRIES))
        return len(found.items() & ENTRIES.items())

    async def _bulk_client(
        self, cluster: Cluster, hosts: Sequence[int], stack: AsyncExitStack
    ) -> Client[bytes]:
        if self.redis:
            return cast("Client[bytes]", await stack.enter_async_context(aclosing(RedisClient(cluster))))
        return await stack.enter_async_context(Client(list(map(address_of, hosts)), timeout=BULK_SECONDS))

    async def _load(self, cluster: Cluster, history: History, stack: AsyncExitStack) -> None:
        hosts, timeout = self.accident.regions[0], self.accident.timeout_seconds
        async with asyncio.TaskGroup() as tasks:
            probes: dict[str, Probe]
            if self.redis:
                redis = await stack.enter_async_context(aclosing(RedisClusterProbes(cluster, timeout)))
                probes = {"redis-py": redis.probe}
            else:
                client = await stack.enter_async_context(
                    Client(list(map(address_of, hosts)), timeout=timeout)
                )
                port = RedisPort(cluster, [*hosts, *cluster.spares], timeout)
                stack.push_async_callback(port.aclose)
                tasks.create_task(port.check_readiness())
                probes = {"python": partial(probe_natively, client), "redis-port": port.probe}
                for name, refusable in REFUSABLE.items():
                    # A client's failed write holds up its later ones, so each kind has its own.
                    own = await stack.enter_async_context(
                        Client(list(map(address_of, hosts)), timeout=timeout)
                    )
                    tasks.create_task(keep_probing(history, name, partial(refusable, own), "refusable"))
            for name, probe in probes.items():
                tasks.create_task(keep_probing(history, name, probe))

    async def _await_healing(self, cluster: Cluster, history: History) -> None:
        deadline = history.now() + HEALING_SECONDS
        troubled_at = history.now()
        while history.now() < deadline:
            await asyncio.sleep(1)
            if not await self._is_whole(cluster):
                troubled_at = history.now()
            # A probe in progress has an error too, but ends where it starts.
            probes = attempted(history.operations, "probe")
            failures = (op.end for op in probes if op.error and op.end > op.start)
            troubled_at = max([troubled_at, *failures])
            if history.now() > troubled_at + QUIET_SECONDS:
                history.note("run", "healed", "")
                return

    async def _is_whole(self, cluster: Cluster) -> bool:
        """Whether all running nodes are ready, and those of each region form one ring."""
        if not all(await asyncio.gather(*map(cluster.is_ready, cluster.running))):
            return False
        return all([await cluster.is_one_ring(hosts) for hosts in self._members(cluster)])

    def _members(self, cluster: Cluster) -> list[list[int]]:
        """Returns the running nodes of each region. New nodes join the first."""
        first, *others = self.accident.regions
        regions = [(*first, *cluster.spares), *others]
        return [[host for host in region if host in cluster.running] for region in regions]
