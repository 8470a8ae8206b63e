"""Redis Cluster for comparison: three masters and three replicas, without persistence."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import redis.asyncio
from redis.asyncio.cluster import ClusterNode
from redis.exceptions import RedisClusterException, RedisError

from tests.e2e.network import PORT
from tests.faults.cluster import Cluster

REDIS_ERRORS = (RedisError, RedisClusterException, OSError)


class RedisCluster(Cluster):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder, dict.fromkeys(range(1, 7), ()), {})

    async def form(self) -> None:
        await super().form()
        create = [
            "redis-cli",
            "--cluster",
            "create",
            *self.addresses,
            "--cluster-replicas",
            "1",
            "--cluster-yes",
        ]
        await asyncio.to_thread(subprocess.check_output, create)
        await asyncio.sleep(8)  # Time for the replicas to synchronise.

    async def primaries(self) -> list[int]:
        return [host for host in self.hosts if (await self._ask(host, "ROLE"))[0] == b"master"]

    def _command(self, host: int) -> list[str]:
        return [
            *("redis-server", "--bind", self.network.ip(host), "--port", str(PORT), "--protected-mode", "no"),
            *("--save", "", "--dbfilename", f"n{host}.rdb"),
            *("--repl-diskless-load", "on-empty-db", "--repl-diskless-sync-delay", "0"),
            *("--cluster-enabled", "yes", "--cluster-config-file", f"n{host}.conf"),
            *("--cluster-node-timeout", "5000"),
        ]

    async def _is_ready(self, host: int) -> bool:
        try:
            return bool(await self._ask(host, "PING"))
        except RedisError:
            return False

    async def _ask(self, host: int, command: str) -> Any:
        node: Any = redis.asyncio.Redis(host=self.network.ip(host), port=PORT)
        async with node:
            return await node.execute_command(command)


class RedisClient:
    """Adapts redis-py to the methods of `cacheservice.Client` that REDIS_WORKLOADS call."""

    def __init__(self, cluster: Cluster) -> None:
        nodes = [ClusterNode(cluster.network.ip(host), PORT) for host in cluster.hosts]
        self._redis: Any = redis.asyncio.RedisCluster(
            startup_nodes=nodes, socket_timeout=1, socket_connect_timeout=1
        )
        self.get = self._redis.get
        self.delete = self._redis.delete
        self.incr = self._redis.incr
        self.aclose = self._redis.aclose

    async def set(self, key: str, value: bytes, ttl: int = 0, if_absent: bool = False) -> SimpleNamespace:
        return SimpleNamespace(stored=bool(await self._redis.set(key, value, ex=ttl or None, nx=if_absent)))

    def list(self, key: str) -> SimpleNamespace:
        async def pop(at_front: bool) -> SimpleNamespace:
            command = self._redis.lpop if at_front else self._redis.rpop
            return SimpleNamespace(elements=await command(key, 1) or [])

        return SimpleNamespace(
            push=lambda element: self._redis.rpush(key, element),
            pop=pop,
            range=lambda: self._redis.lrange(key, 0, -1),
        )

    def sorted_set(self, key: str, member: type[int]) -> SimpleNamespace:
        async def members(count: int) -> object:
            found = await self._redis.zrange(key, 0, count - 1, withscores=True)
            return [(member(name), score) for name, score in found]

        return SimpleNamespace(add=lambda scores: self._redis.zadd(key, scores), range=members)
