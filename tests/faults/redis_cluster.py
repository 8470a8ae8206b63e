"""Redis Cluster for comparison: at least three masters, each with a replica on another host."""

import asyncio
import math
import shlex
import subprocess
from collections.abc import Sequence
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
    """Fewer than six hosts run several servers each. With `has_disks`, these keep an append-only file."""

    def __init__(self, folder: Path, hosts: int = 6, *, has_disks: bool = False) -> None:
        super().__init__(folder, dict.fromkeys(range(1, hosts + 1), ()), {})
        self._ports = range(PORT, PORT + math.ceil(6 / hosts))
        self._has_disks = has_disks
        self._servers = [(self.network.ip(host), port) for port in self._ports for host in self.hosts]

    async def form(self) -> None:
        await super().form()
        servers = [f"{ip}:{port}" for ip, port in self._servers]
        create = ["redis-cli", "--cluster", "create", *servers, "--cluster-replicas", "1", "--cluster-yes"]
        await asyncio.to_thread(subprocess.check_output, create)
        await asyncio.sleep(8)  # Time for the replicas to synchronise.

    async def primaries(self) -> list[int]:
        return [host for host in self.hosts if (await self._ask(host, "ROLE"))[0] == b"master"]

    async def is_one_ring(self, hosts: Sequence[int]) -> bool:
        try:
            states = [await self._ask(host, "CLUSTER INFO") for host in hosts]
        except REDIS_ERRORS:
            return False
        return all(state["cluster_state"] == "ok" for state in states)

    def redis_address(self, host: int) -> tuple[str, int]:
        return self.network.ip(host), PORT

    def _command(self, host: int) -> list[str]:
        commands = [self._server_command(host, port) for port in self._ports]
        if len(commands) == 1:
            return commands[0]
        # The shell has a process group of its own, to which it passes SIGTERM on.
        passes_on = """trap 'trap "" TERM; kill 0; wait' TERM; """
        return ["sh", "-c", passes_on + " & ".join([*map(shlex.join, commands), "wait"])]

    def _server_command(self, host: int, port: int) -> list[str]:
        name = f"n{host}-{port}"
        return [
            *("redis-server", "--bind", self.network.ip(host), "--port", str(port), "--protected-mode", "no"),
            *("--save", "", "--dbfilename", f"{name}.rdb"),
            *("--appendonly", "yes" if self._has_disks else "no", "--appenddirname", name),
            *("--repl-diskless-load", "on-empty-db", "--repl-diskless-sync-delay", "0"),
            *("--cluster-enabled", "yes", "--cluster-config-file", f"{name}.conf"),
            *("--cluster-node-timeout", "5000"),
        ]

    async def _is_ready(self, host: int) -> bool:
        try:
            return all([await self._ask(host, "PING", port) for port in self._ports])
        except RedisError:
            return False

    async def _ask(self, host: int, command: str, port: int = PORT) -> Any:
        node: Any = redis.asyncio.Redis(host=self.network.ip(host), port=port)
        async with node:
            return await node.execute_command(command)


class RedisClient:
    """Adapts redis-py to the methods of `cacheservice.Client` that REDIS_WORKLOADS and the accidents call."""

    def __init__(self, cluster: Cluster, timeout: float = 1) -> None:
        nodes = [ClusterNode(*cluster.redis_address(host)) for host in cluster.hosts]
        self._redis: Any = redis.asyncio.RedisCluster(
            startup_nodes=nodes, socket_timeout=timeout, socket_connect_timeout=timeout
        )
        self.get = self._redis.get
        self.set_many = self._redis.mset_nonatomic
        self.delete = self._redis.delete
        self.incr = self._redis.incr
        self.aclose = self._redis.aclose

    async def set(self, key: str, value: bytes, ttl: int = 0, if_absent: bool = False) -> SimpleNamespace:
        return SimpleNamespace(stored=bool(await self._redis.set(key, value, ex=ttl or None, nx=if_absent)))

    async def get_many(self, keys: Sequence[str]) -> dict[str, bytes]:
        values = await self._redis.mget_nonatomic(keys)
        return {key: value for key, value in zip(keys, values, strict=True) if value is not None}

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
