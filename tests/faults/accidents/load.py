"""The clients' steady load. A probe writes a value and reads it, and fails if either call does."""

import asyncio
import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import redis.asyncio
from redis.exceptions import ResponseError

from cacheservice import Client
from tests.faults.cluster import Cluster
from tests.faults.history import History
from tests.faults.redis_cluster import REDIS_ERRORS, RedisClient

PROBES_PER_SECOND = 10
"""Through each kind of client."""
VALUE = bytes(2_000)
"""Larger than a packet."""
_KEYS = 500

Probe = Callable[[str], Awaitable[None]]


async def keep_probing(history: History, name: str, probe: Probe, action: str = "probe") -> None:
    """Starts probes on a schedule that does not wait for replies, as the users of a site do."""

    async def record(key: str) -> None:
        with history.record(name, action, key):
            await probe(key)

    start = history.now()
    async with asyncio.TaskGroup() as probes:
        for number in itertools.count():
            await asyncio.sleep(start + number / PROBES_PER_SECOND - history.now())
            probes.create_task(record(f"{name}:{number % _KEYS}"))


async def probe_natively(client: Client[bytes], key: str) -> None:
    await client.set(key, VALUE)
    await client.get(key)


async def probe_lock(client: Client[bytes], key: str) -> None:
    """A lock that is busy is not refused: the release of an earlier probe may have failed."""
    lock = client.lock(key, wait=0)
    if await lock.acquire():
        await lock.release()


REFUSABLE = {"locks": probe_lock, "noeviction": probe_natively}
"""By namespace, the probes of keys that may be refused while cached ones are served. They have no bounds."""
REFUSABLE_SETTINGS = """\
namespaces.locks = {regions = "local"}
namespaces.noeviction = {regions = "local", policy = "noeviction", share = 0.1}
"""


class RedisPort:
    """Pooled connections of redis-py without retries, behind a balancer that prefers ready nodes."""

    def __init__(self, cluster: Cluster, hosts: Sequence[int], timeout: float) -> None:
        self._cluster = cluster
        self._hosts = hosts
        self._ready = [host for host in hosts if host in cluster.running]
        self._timeout = timeout
        self._turns = itertools.count()
        self._idle = deque(self._connect() for _ in self._ready)

    async def check_readiness(self) -> None:
        while True:
            answers = await asyncio.gather(*map(self._cluster.is_ready, self._hosts))
            self._ready = list(itertools.compress(self._hosts, answers)) or self._ready
            await asyncio.sleep(1)

    async def probe(self, key: str) -> None:
        connection = self._idle.popleft() if self._idle else self._connect()
        try:
            await asyncio.wait_for(connection.set(key, VALUE), self._timeout)
            await asyncio.wait_for(connection.get(key), self._timeout)
        except ResponseError:
            self._idle.append(connection)  # A client stays with a node that refuses.
            raise
        except BaseException:
            await connection.aclose()
            raise
        self._idle.append(connection)

    async def aclose(self) -> None:
        for connection in self._idle:
            await connection.aclose()

    def _connect(self) -> Any:
        ip, port = self._cluster.redis_address(self._ready[next(self._turns) % len(self._ready)])
        return redis.asyncio.from_url(f"redis://{ip}:{port}")


class RedisClusterProbes:
    """A call that is late counts as failed, but goes on: redis-py learns of a failover by its retries."""

    def __init__(self, cluster: Cluster, timeout: float) -> None:
        self._client = RedisClient(cluster, timeout)
        self._timeout = timeout
        self._calls: set[asyncio.Future[object]] = set()

    async def probe(self, key: str) -> None:
        await self._call(self._client.set(key, VALUE))
        await self._call(self._client.get(key))

    async def aclose(self) -> None:
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)
        with suppress(*REDIS_ERRORS):
            await self._client.aclose()

    async def _call(self, call: Awaitable[object]) -> None:
        self._calls.add(task := asyncio.ensure_future(call))
        task.add_done_callback(self._calls.discard)
        await asyncio.wait_for(asyncio.shield(task), self._timeout)
