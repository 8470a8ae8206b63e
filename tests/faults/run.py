"""Runs all workloads beside the fault of one scenario."""

import asyncio
import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, closing
from dataclasses import dataclass
from pathlib import Path
from signal import SIGTERM
from typing import Literal, cast

import grpc

from cacheservice import Client, NearCache, SyncClient
from cacheservice.errors import CacheServiceError
from tests.faults.cluster import Cluster
from tests.faults.history import History
from tests.faults.jobs import recording
from tests.faults.redis_cluster import REDIS_ERRORS, RedisClient, RedisCluster
from tests.faults.scenarios import SCENARIOS, Scenario
from tests.faults.stubs import StubClient
from tests.faults.verdict import RECOVERY_SECONDS
from tests.faults.workloads import (
    BLOCKING_WORKLOADS,
    REDIS_WORKLOADS,
    STUB_WORKLOADS,
    WORKLOADS,
    Filler,
    Workload,
    encode,
    numbered,
)
from tests.unit.contracts.clients import InThreads

SETTLING_SECONDS = 2
"""Duration of the calls before the first fault, and after the last rest."""
REDIS_EXTRA_REST_SECONDS = 3
OVERTIME_SECONDS = 400
"""A run that takes this much longer than planned is aborted."""


@dataclass(frozen=True)
class Run:
    """The scenario `name`, in which new faults start for `seconds`."""

    name: str
    seconds: float
    output: Path
    strict: bool = False
    redis: bool = False
    busy: bool = False

    @property
    def scenario(self) -> Scenario:
        return SCENARIOS[self.name]

    @property
    def folder(self) -> Path:
        return self.output / (
            "redis-" * self.redis + self.name + "-strict" * self.strict + "-busy" * self.busy
        )

    def execute(self) -> None:
        """Writes the history and logs to `folder`. Needs its own process, whose id selects the addresses."""
        errors = REDIS_ERRORS if self.redis else (CacheServiceError, grpc.RpcError)
        with recording(self.folder, *errors) as history, closing(self._cluster()) as cluster:
            asyncio.run(self._drive(cluster, history))

    def _cluster(self) -> Cluster:
        if self.redis:
            return RedisCluster(self.folder)
        return Cluster(
            self.folder, self.scenario.flags_by_host(strict=self.strict), self.scenario.clock_offsets
        )

    async def _drive(self, cluster: Cluster, history: History) -> None:
        async with asyncio.timeout(self.seconds + OVERTIME_SECONDS), AsyncExitStack() as stack:
            if self.scenario.has_volumes:
                cluster.mount_volumes()
            await cluster.form()
            await asyncio.sleep(SETTLING_SECONDS)
            await self._preload(cluster)
            clients = await self._connect(cluster, stack)
            kinds = REDIS_WORKLOADS if self.redis else WORKLOADS + [Filler] * self.scenario.has_filler
            mixed = clients if self.redis else [clients[0], self._blocking(clients[1], stack), *clients[2:]]
            workloads = [kind(history, mixed if kind in BLOCKING_WORKLOADS else clients) for kind in kinds]
            if not self.redis:
                stubs = await stack.enter_async_context(aclosing(StubClient(clients[0].nodes.targets)))
                for workload in workloads:
                    if type(workload) in STUB_WORKLOADS:
                        workload.clients, workload.callers = [*mixed[:3], cast("Client[bytes]", stubs)], 4
            for workload in workloads:
                await workload.prepare(stack)
            async with asyncio.TaskGroup() as tasks:
                faults = tasks.create_task(self._inject_faults(cluster, history))
                tasks.create_task(_note_stalls(history, faults))
                for workload in workloads:
                    for caller in range(workload.callers):
                        tasks.create_task(_keep_calling(workload, caller, cluster, faults))
            await asyncio.gather(
                *(_finish(workload, key) for workload in workloads for key in set(workload.keys))
            )
            await cluster.wait_ready(*cluster.hosts)

    async def _preload(self, cluster: Cluster) -> None:
        """Writes samples from which the nodes train their dictionaries, and the ballast."""
        if self.scenario.compresses:
            keys = numbered("reg:sample", 8_000) + numbered("row:sample", 8_000)
            await _fill(cluster, [(key, encode(number)) for number, key in enumerate(keys)], ttl=15)
        if self.scenario.ballast:
            await _fill(
                cluster, [(key, b"x" * 20) for key in numbered("ballast", self.scenario.ballast)], ttl=None
            )

    async def _connect(self, cluster: Cluster, stack: AsyncExitStack) -> list[Client[bytes]]:
        if self.redis:
            adapters = [await stack.enter_async_context(aclosing(RedisClient(cluster))) for _ in range(3)]
            return cast("list[Client[bytes]]", adapters)
        addresses, proxies = cluster.addresses, cluster.addresses[1:] + cluster.addresses[:1]
        routing: Literal["direct", "proxy"] = "direct"
        if self.scenario.has_sides:
            addresses, proxies, routing = addresses[1:], addresses[:1], "proxy"
        clients = [
            Client(addresses, routing=routing),
            Client(addresses[::-1], routing=routing),
            Client(proxies, routing="proxy"),  # MINORITY_CLIENT
            Client(addresses, routing=routing, near_cache=NearCache(prefixes=("near:",))),
        ]
        return [await stack.enter_async_context(client) for client in clients]

    def _blocking(self, like: Client[bytes], stack: AsyncExitStack) -> Client[bytes]:
        """Returns a SyncClient with a thread for each of its callers. Most of their calls meet no other."""
        blocking = SyncClient(like.nodes.targets, routing="proxy" if self.scenario.has_sides else "direct")
        threads = stack.enter_context(ThreadPoolExecutor(len(BLOCKING_WORKLOADS)))
        stack.push_async_callback(asyncio.to_thread, blocking.close)
        return cast("Client[bytes]", InThreads(blocking, threads))

    async def _inject_faults(self, cluster: Cluster, history: History) -> None:
        await asyncio.sleep(SETTLING_SECONDS)
        deadline = history.now() + self.seconds
        turns = itertools.count(random.randrange(len(cluster.hosts)))
        while history.now() < deadline:
            if self.scenario.fault:
                hosts = await cluster.primaries()
                host = hosts[0 if self.scenario.has_sides else next(turns) % len(hosts)]
                fault = history.note("run", "fault", f"n{host}")
                await self.scenario.fault(cluster, host)
                fault.end = history.now()
            await asyncio.sleep(self.scenario.rest_seconds + REDIS_EXTRA_REST_SECONDS * self.redis)
            if spares := [host for host in cluster.running if host in cluster.spares]:
                await cluster.wait_ready(*spares)
                await cluster.stop(SIGTERM, *spares)
        await asyncio.sleep(SETTLING_SECONDS)


async def _fill(cluster: Cluster, entries: list[tuple[str, bytes]], ttl: int | None) -> None:
    async with Client(cluster.addresses, timeout=20) as client:
        for start in range(0, len(entries), 1_000):
            await client.set_many(dict(entries[start : start + 1_000]), ttl=ttl, return_errors=True)


async def _keep_calling(
    workload: Workload, caller: int, cluster: Cluster, faults: asyncio.Task[None]
) -> None:
    while not faults.done():
        if cluster.admits_clients:
            await workload.step(caller)
        await asyncio.sleep(random.uniform(0.5, 1.5) * workload.interval_seconds)


async def _finish(workload: Workload, key: str) -> None:
    history = workload.history
    deadline = history.now() + RECOVERY_SECONDS
    while not await workload.finish(key):
        if history.now() > deadline:
            history.note("run", "unreadable", key)
            return
        await asyncio.sleep(0.5)


async def _note_stalls(history: History, faults: asyncio.Task[None]) -> None:
    """Records when this process got no CPU time, which is a sign that the nodes got none either."""
    while not faults.done():
        before = history.now()
        await asyncio.sleep(0.05)
        if history.now() - before > 0.2:
            history.note("run", "stall", "clients").start = before
