"""Clients in all regions that share their keys."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import TypeVar

from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import TO_LOAD, Delete, Get, GetResult, Operation, Set, Touch
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.server.codecs import collections as codec
from cacheservice.store import Packed, value_of
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.network import Deadline
from tests.simulation.regions.history import COPY, INVALIDATE, LOCAL, History, Write
from tests.simulation.virtual_time import now
from tests.simulation.workload import CLIENTS, serve_columns, transaction
from tests.simulation.world import SimNode, World

T = TypeVar("T")

GROUPS = [f"{mode}{n}:" for mode, groups in ((COPY, 6), (INVALIDATE, 3), (LOCAL, 1)) for n in range(groups)]
KEYS = [group + name for group in GROUPS for name in ("plain", "touched", "hash", "{pair}a", "{pair}b")]
TAGS = ("red", "green", "blue")
TIMEOUT_MS = 1_500
BURSTS_PER_SECOND = 7
ROUNDING_SECONDS = 0.005
_NUMBER = re.compile(rb"<(\d+)>")


def served_by(host: SimNode, keys: Sequence[str] = KEYS) -> dict[str, int]:
    """Returns the values that the node would serve, as a primary or as a nearby replica."""
    node, time = host.node, host.node.now_ms()
    return {
        key: int(_NUMBER.findall(value_of(Packed(packed)))[0])
        for key in keys
        if (packed := node.shard.store.peek(key, time)) and node.router.can_read_locally((key,))
    }


class Workload:
    def __init__(self, regions: Mapping[str, World], history: History, random: Random) -> None:
        self._regions = regions
        self._history = history
        self._random = random
        self._values = count(1)
        # Invalidations remove so much that they would hide other errors.
        self._invalidates = random.choice((0, 0.02, 0.06))

    async def run_until(self, is_over: Callable[[], bool]) -> None:
        """Sends bursts of requests for one key, so that their messages cross."""
        random = self._random
        async with asyncio.TaskGroup() as requests:
            while not is_over():
                key, spread = random.choice(KEYS), random.choice((0.02, 0.3, 0.3, 1))
                for _ in range(random.choice((1, 1, 2, 3, 5))):
                    requests.create_task(self._request(random.choice(list(self._regions)), key, spread))
                await asyncio.sleep(random.expovariate(BURSTS_PER_SECOND))

    async def _request(self, region: str, key: str, max_delay: float) -> None:
        random = self._random
        await asyncio.sleep(random.uniform(0, max_delay))
        chance = random.random()
        if chance < self._invalidates / 2:
            await self.invalidate(region, RangeKind.TAG, random.choice(TAGS))
        elif chance < self._invalidates:
            length = key.rindex(":") if random.random() < 0.8 else random.choice((0, 2))
            await self.invalidate(region, RangeKind.PREFIX, key[:length])
        elif chance < 0.3:
            await self.delete(region, key)
        elif chance < 0.5 and not key.endswith("hash"):
            await self.load(region, key, random.choice((0, 0.1, 1.5)))
        elif chance < 0.7 and key.endswith("touched"):
            await self.touch(region, key)
        elif chance < 0.6 and "{pair}" in key:
            await self.set_together(region, key[:-1] + "a", key[:-1] + "b")
        elif chance < 0.75 and not key.endswith("hash"):
            await self.set(region, key, random.choice((20, 300, 1_500)) * (not key.endswith("touched")))
        else:
            await self.set(region, key)

    async def set(self, region: str, key: str, ttl_ms: int = 0) -> Write:
        write = self._begin(region, [key], next(self._values))
        operation: Operation
        if key.endswith("hash"):
            fields = [pb.HashField(name="number", value=self._encode(write))]
            operation = codec.decode(pb.HashSetRequest(key=key, fields=fields))
        else:
            operation = Set(key, self._encode(write), ttl_ms, tags=self._tag(write))
        self._end(key, write, await self.execute(region, operation))
        if ttl_ms:
            write.expires = write.ended + ttl_ms / 1_000 + ROUNDING_SECONDS
        return write

    async def set_together(self, region: str, *keys: str) -> None:
        write = self._begin(region, keys, next(self._values))
        operation = transaction(*(f"SET {key} <{write.value}>" for key in keys))
        self._end(" ".join(keys), write, await self.execute(region, operation))

    async def load(self, region: str, key: str, seconds: float = 0) -> None:
        began = now()
        found = await self.execute(region, Get(key, lease=TO_LOAD))
        if isinstance(found, GetResult) and found.lease:
            write = Write(region, next(self._values), began, now(), is_load=True)
            self._history.writes[key].append(write)
            await asyncio.sleep(seconds)
            operation = Set(key, self._encode(write), tags=self._tag(write), lease_token=found.lease.token)
            self._regions[region].note(f"{key} {write} {await self.execute(region, operation)}")

    async def touch(self, region: str, key: str) -> None:
        ways: list[Operation] = [Touch(key, 3_600_000), transaction(f"EXPIRE {key} 3600")]
        self._regions[region].note(f"{key} {await self.execute(region, self._random.choice(ways))}")

    async def delete(self, region: str, key: str) -> None:
        ways: list[Operation] = [Delete(key), transaction(f"DEL {key}")]
        if key.endswith("hash"):
            ways.append(codec.decode(pb.HashRemoveRequest(key=key, names=["number"])))
        write, operation = self._begin(region, [key], None), self._random.choice(ways)
        self._end(f"{key} {type(operation).__name__}", write, await self.execute(region, operation))

    async def flood(self, region: str) -> None:
        """Evicts entries, by local ones that are read more often."""
        size = self._regions[region].max_bytes // 12
        for key in [f"{LOCAL}flood:{number}" for number in range(30)] * 2:
            for operation in (Set(key, bytes(size)), Get(key), Get(key)):
                await self.execute(region, operation)

    async def invalidate_all(self, region: str) -> None:
        for tag in TAGS:
            await self.invalidate(region, RangeKind.TAG, tag)
        await self.invalidate(region, RangeKind.PREFIX, "")

    async def invalidate(self, region: str, kind: RangeKind, pattern: str) -> None:
        tag, prefix = (pattern, "") if kind is RangeKind.TAG else ("", pattern)
        write = self._begin(region, [key for key in KEYS if key.startswith(prefix)], None)
        write.tag, write.pattern = tag, pattern
        response = await self._call(
            region, lambda host, left_ms: host.node.invalidations.invalidate(kind, pattern, left_ms)
        )
        self._end(f"{kind.name} {pattern!r}", write, response)

    async def execute(self, region: str, operation: Operation) -> object:
        """Returns the result, or None after any error."""
        serve = serve_columns if self._random.random() < 0.5 else SimNode.serve
        results = await self._call(region, lambda host, left_ms: serve(host, operation, left_ms))
        return None if results is None or isinstance(results[0], Exception) else results[0]

    async def _call(self, region: str, work: Callable[[SimNode, int], Awaitable[T]]) -> T | None:
        world, deadline = self._regions[region], Deadline(TIMEOUT_MS)

        async def work_there(host: SimNode) -> T:
            return await work(host, deadline.left_ms())

        if nodes := [node.address for node in world.nodes.values() if node.is_open]:
            with suppress(PeerUnreachable, CacheServiceError):
                return await world.network.call(CLIENTS, self._random.choice(nodes), TIMEOUT_MS, work_there)
        return None

    def _begin(self, region: str, keys: Sequence[str], value: int | None) -> Write:
        write = Write(region, value, now(), now() + TIMEOUT_MS / 1_000, is_acknowledged=False)
        for key in keys:
            self._history.writes[key].append(write)
        return write

    def _end(self, subject: str, write: Write, response: object) -> None:
        if response is not None:
            write.ended, write.is_acknowledged = now(), True
        self._regions[write.region].note(f"{subject} {write}")

    def _encode(self, write: Write) -> bytes:
        return f"<{write.value}>".encode() + b" " * self._random.choice((0, 0, 400))

    def _tag(self, write: Write) -> tuple[str, ...]:
        write.tag = self._random.choice(("", "", *TAGS))
        return (write.tag,) if write.tag else ()
