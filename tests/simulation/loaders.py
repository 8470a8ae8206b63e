"""A simulated database, and callers that load from it through the cache."""

import asyncio
from collections import Counter
from collections.abc import Coroutine
from random import Random
from typing import Any, TypeVar

from cacheservice.errors import CacheServiceError
from cacheservice.node.operations import (
    Delete,
    DeleteResult,
    Get,
    GetOutcome,
    GetResult,
    Operation,
    Release,
    Result,
    Set,
)
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.world import SimNode, World

KEYS = [f"user:{number}" for number in range(6)]
TIMEOUT_MS = 3_000
WAIT_MS = 5_000
PATIENCE_SECONDS = 20.0
TTL_MS = 4_000
NO_ANSWER = (None,)
HOUR_MS = 3_600_000
T = TypeVar("T")


class Origin:
    """What a database would hold: a number for each key, which only grows."""

    def __init__(self) -> None:
        self.values: Counter[str] = Counter()
        self.floor: Counter[str] = Counter()
        """What a read that begins now must find at least: a removal of all before it was confirmed."""
        self.loads: Counter[str] = Counter()
        self.is_down = False

    def load(self, key: str) -> int | None:
        """What it holds; None if it fails."""
        self.loads[key] += 1
        return None if self.is_down else self.values[key]


class Caller:
    """Reads through the cache as get_or_load does, and at times changes the origin and invalidates."""

    def __init__(
        self,
        world: World,
        origin: Origin,
        random: Random,
        load_seconds: float = 0.2,
        ttl_ms: int = TTL_MS,
    ) -> None:
        self.found: Counter[GetOutcome] = Counter()
        self.unanswered = 0
        self._world = world
        self._origin = origin
        self._random = random
        self._load_seconds = load_seconds
        self._ttl_ms = ttl_ms

    async def work(self, pause_seconds: float, *, changes: float) -> None:
        while True:
            await asyncio.sleep(self._random.uniform(0, 2 * pause_seconds))
            key = self._random.choice(KEYS)
            node = self.some_node()
            if node is not None and self._random.random() < changes:
                await self.change(key, node)
            elif node is not None:
                await self.read(key, node)

    async def read(self, key: str, node: SimNode) -> int | None:
        """What a caller gets: from the cache, or by loading it; None when there is an error or no value."""
        floor = self._origin.floor[key]
        read = Get(key, lease=True)
        [answer] = await self._on(node, self._read(node, read)) or NO_ANSWER
        if not isinstance(answer, GetResult):
            self.unanswered += 1
            return None
        self.found[answer.outcome] += 1
        if answer.lease is None:
            if answer.outcome is GetOutcome.MISS:
                return None
            assert int(answer.value) >= floor, f"{key} at {node.node_id}: {answer}, at least {floor}"
            return int(answer.value)
        return await self._load(key, answer.lease.token)

    async def change(self, key: str, node: SimNode) -> None:
        self._origin.values[key] += 1
        reached = self._origin.values[key]
        if self._random.random() < 0.5:
            is_sure = isinstance(await self._do(node, Delete(key)), DeleteResult)
        else:
            kind, pattern = self._random.choice(((RangeKind.TAG, f"t-{key}"), (RangeKind.PREFIX, key)))
            removed = await self._on(node, node.node.invalidations.invalidate(kind, pattern, 1_000))
            is_sure = removed is not None and not removed.unreachable
        if is_sure and self._world.is_whole():
            self._origin.floor[key] = max(self._origin.floor[key], reached)
        self._world.note(f"{key} is {reached}; removed for sure: {is_sure and self._world.is_whole()}")

    def some_node(self) -> SimNode | None:
        running = [
            node for node in self._world.nodes.values() if node.is_open and not node.process.is_suspended
        ]
        return self._random.choice(running) if running else None

    async def _read(self, node: SimNode, read: Get) -> list[Result]:
        answers = await node.node.forwarder.execute([read], timeout_ms=TIMEOUT_MS)
        for _ in range(2):  # A new primary's ticket ends a wait.
            [answer] = answers
            if isinstance(answer, GetResult) and answer.is_awaited and answer.ticket != read.ticket:
                read = Get(read.key, lease=read.lease, ticket=answer.ticket)
                answers = await node.node.waiting.wait_for_loads(
                    [read], answers, WAIT_MS, WAIT_MS + TIMEOUT_MS
                )
        return answers

    async def _load(self, key: str, token: bytes) -> int | None:
        value = self._origin.load(key)
        await asyncio.sleep(self._random.uniform(0, 2 * self._load_seconds))
        node = self.some_node()
        if value is None:
            await self._do(node, Release(key, token, "the origin is down"))
            return None
        tags = (f"t-{key}",)
        fill = Set(
            key, str(value).encode(), ttl_ms=self._ttl_ms, stale_ms=1_000, tags=tags, lease_token=token
        )
        filled = await self._do(node, fill)
        self._world.note(f"{key}: loaded {value}, {filled}")
        return value

    async def _do(self, node: SimNode | None, operation: Operation) -> Result | None:
        if node is None:
            return None
        done = await self._on(node, node.node.forwarder.execute([operation], timeout_ms=TIMEOUT_MS))
        return done[0] if done else None

    async def _on(self, node: SimNode, work: Coroutine[Any, Any, T]) -> T | None:
        """What the node's work comes to; None when the node goes, pauses or errs before it is done."""
        task = node.spawn(work)
        done, _ = await asyncio.wait((task,), timeout=PATIENCE_SECONDS)
        assert done or node.process.is_suspended, f"{node.node_id} gave no answer"
        if not done or task.cancelled() or isinstance(task.exception(), CacheServiceError):
            return None
        return task.result()
