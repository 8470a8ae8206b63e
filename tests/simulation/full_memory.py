"""Keeps the memory of a simulated cluster full, and checks what must outlast that."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import count
from random import Random

from cacheservice.errors import CacheServiceError, NamespaceFull
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Get, GetResult, Operation, Result, Set, SetResult
from tests.simulation.history import Violation
from tests.simulation.network import Deadline
from tests.simulation.workload import CLIENTS
from tests.simulation.world import SimNode, World

MAX_BYTES = 1 << 20
TIMEOUT_MS = 2_000
POPULAR = [f"cached:popular:{number}" for number in range(6)]


def full_namespaces(default: NamespacePolicy) -> Namespaces:
    """Only the namespace `cached` evicts."""
    kept = replace(default, is_noeviction=True)
    return Namespaces(kept, {"session": kept, "cached": default})


def full_shares(default: NamespacePolicy) -> dict[str, float]:
    """Journaled sessions cannot borrow enough when a node is lost. The others can."""
    return {"session": 0.8, "cached": 0.1} if default.journal else {"session": 0.3, "cached": 0.6}


class FullMemory:
    """Fills `session` until it refuses writes, and pushes pages through `cached`."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._random = random
        self._numbers = count()
        self._sessions: dict[str, int] = {}
        """The number in the last acknowledged value of each session."""
        self._page_bytes = int(world.shares["cached"] * MAX_BYTES / 40)

    async def fill(self) -> None:
        while not isinstance(await self._write_session(f"session:{next(self._numbers)}"), NamespaceFull):
            pass
        for key in POPULAR:
            await self._call(Set(key, bytes(self._page_bytes)))
        await asyncio.gather(*(self._write_page() for _ in range(25 * len(self._world.nodes))))

    async def run(self) -> None:
        """Each session has one writer, so its numbers only grow."""
        while True:
            await self._write_session(self._random.choice(list(self._sessions)))
            await asyncio.gather(self._write_page(), self._call(Get(self._random.choice(POPULAR))))
            await asyncio.sleep(0.1)

    async def check(self, *, may_lose: bool) -> None:
        """Call it once the story is quiet. With `may_lose`, its faults may have taken all copies of a key."""
        for key, number in self._sessions.items() if not may_lose else ():
            found = await self._call(Get(key))
            if not (isinstance(found, GetResult) and found.value and int(found.value) >= number):
                raise Violation(f"{key} had {number}, and is now {str(found)[:200]}")
        for _ in range(12):
            await asyncio.gather(*(self._call(Get(key)) for key in POPULAR))
            await asyncio.sleep(0.5)
        for name, host in self._world.nodes.items():
            node = host.node
            if any(part.stats.evictions for part in node.shard.store.parts.values() if not part.evicts):
                raise Violation(f"{name} has evicted from a noeviction namespace")
            for key in filter(node.shard.holds, filter(node.ownership.is_primary, POPULAR)):
                for replica in node.ownership.holders(key).replicas:
                    if not self._world.nodes[replica].node.shard.holds(key):
                        raise Violation(f"{key} is being read, but {replica} has no copy")

    async def _write_session(self, key: str) -> object:
        number = next(self._numbers)
        result = await self._call(Set(key, b"%16000d" % number))
        if isinstance(result, SetResult):
            self._sessions[key] = number
        return result

    async def _write_page(self) -> None:
        size = self._random.randrange(self._page_bytes // 2, self._page_bytes * 3 // 2)
        await self._call(Set(f"cached:page:{next(self._numbers)}", bytes(size)))

    async def _call(self, operation: Operation) -> Result | None:
        nodes, deadline = [node for node in self._world.nodes.values() if node.is_open], Deadline(TIMEOUT_MS)

        async def work(host: SimNode) -> list[Result]:
            return await host.serve(operation, deadline.left_ms())

        with suppress(PeerUnreachable, CacheServiceError):
            if nodes:
                address = self._random.choice(nodes).address
                return (await self._world.network.call(CLIENTS, address, TIMEOUT_MS, work))[0]
        return None
