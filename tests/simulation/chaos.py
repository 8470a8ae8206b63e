"""Random joins, drains and crashes of simulated nodes."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

from tests.simulation.world import SimNode, World

LEAST_NODES, MOST_NODES = 3, 6
QUIET_SECONDS = 120.0


class Chaos:
    """Does things to a world's nodes, one after the other or several at a time."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._random = random
        self._names = len(world.nodes)
        self._in_flight: set[asyncio.Task[None]] = set()

    async def of_topology(self) -> None:
        """Crashes and stops, one at a time and only when the cluster is whole; between them nodes come and go
        as they like."""
        while True:
            await asyncio.sleep(self._random.uniform(1, 15))
            act = self._random.choice(
                (self._crash, self._stand_still, self._restart, self._restart, self._add, self._remove)
            )
            if act in (self._crash, self._stand_still):
                await self._settled()
                await act()
                await self._settled()
            else:
                self._begin(act)

    async def of_settings(self) -> None:
        """Rolling changes of the settings that decide where keys are, one after the other, some given up half
        way; between them crashes."""
        while True:
            self._world.virtual_nodes = self._random.choice((8, 16, 32, 64))
            self._world.replication_factor = self._random.choice((2, 3, 4))
            names = list(self._world.nodes)
            for name in names[: self._random.randint(1, 2 * len(names))]:
                self._begin(partial(self._roll, name))
                while self._in_flight:
                    await asyncio.wait(self._in_flight)
            if self._random.random() < 0.5:
                await self._settled()
                await self._crash()
                await self._settled()

    async def of_all_nodes(self) -> None:
        """All nodes are told to stop at about the same time, and return; between that, single ones do."""
        while True:
            await asyncio.sleep(self._random.uniform(1, 15))
            self._begin(
                self._random.choice((self._replace_all, self._replace_all, self._crash, self._restart))
            )
            await self._settled()

    async def end(self) -> None:
        while self._in_flight:
            await asyncio.wait(self._in_flight)
        self._world.network.cut.clear()
        self._world.network.loss = 0
        await self._settled()

    async def _settled(self) -> None:
        while self._in_flight:
            await asyncio.wait(self._in_flight)
        await self._world.until_whole(QUIET_SECONDS)
        await asyncio.sleep(self._random.uniform(0, 2))

    def _begin(self, act: Callable[[], Awaitable[None]]) -> None:
        async def doing() -> None:
            await act()

        task = asyncio.create_task(doing())
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)

    def _victim(self) -> SimNode | None:
        open_nodes = [node for node in self._world.nodes.values() if node.is_open]
        return self._random.choice(open_nodes) if len(open_nodes) > LEAST_NODES - 1 else None

    async def _crash(self) -> None:
        """Of one node or, where several are on a host, of all that are on it."""
        victim = self._victim()
        if victim is not None:
            host = victim.core.local
            names = [
                name
                for name, node in self._world.nodes.items()
                if node is victim or node.core.local.shares_failure_domain(host)
            ]
            for name in names:
                self._world.crash(name)
            await asyncio.sleep(self._random.choice((0.1, 1, 5, 20)))
            for name in names:
                self._world.start(name)

    async def _stand_still(self) -> None:
        victim = self._victim()
        if victim is not None:
            seconds = self._random.choice((0.3, 1.2, 3, 10, 30))
            await self._world.stand_still(victim, seconds)

    async def _restart(self) -> None:
        victim = self._victim()
        if victim is not None:
            await self._world.drain(victim)
            await asyncio.sleep(self._random.uniform(0, 2))
            self._world.start(victim.node_id)

    async def _replace_all(self) -> None:
        """As `kubectl delete pods --all`: each pod returns once it has stopped, or all return later."""
        away = self._random.choice((0, 0, 30, 3_000))

        async def replace(node: SimNode) -> None:
            await asyncio.sleep(self._random.uniform(0, 1))
            await self._world.drain(node)
            await asyncio.sleep(away + self._random.uniform(0.1, 3))
            self._world.start(node.node_id)

        self._world.may_miss = True
        await asyncio.gather(*map(replace, list(self._world.nodes.values())))
        await self._world.until_whole(QUIET_SECONDS)
        self._world.may_miss = False

    async def _roll(self, name: str) -> None:
        """As a StatefulSet's rolling update, which goes on once the node is ready."""
        await self._world.drain(self._world.nodes[name])
        await asyncio.sleep(self._random.uniform(0, 2))
        started = self._world.start(name)
        while not started.is_open:
            await asyncio.sleep(0.1)
        await asyncio.sleep(self._random.choice((0, 0, 1, 10)))

    async def _add(self) -> None:
        if len(self._world.nodes) < MOST_NODES:
            self._names += 1
            self._world.start(f"n{self._names}")

    async def _remove(self) -> None:
        victim = self._victim()
        if victim is not None and len(self._world.nodes) > LEAST_NODES:
            await self._world.drain(victim)
