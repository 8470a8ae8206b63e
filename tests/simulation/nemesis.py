"""Faults and ring changes for a simulated cluster. Each method returns when its fault has ended."""

import asyncio
from collections.abc import Iterable
from itertools import combinations, count, product
from random import Random

from tests.simulation.network import Link
from tests.simulation.virtual_time import now
from tests.simulation.workload import CLIENTS
from tests.simulation.world import SimNode, World

GRACE_SECONDS = 1
"""Time after the end of a fault for which reads may still be stale."""
PARTITION_GRACE_SECONDS = 5
MIN_NODES = 3


class Nemesis:
    def __init__(self, world: World, random: Random) -> None:
        self.excused: list[tuple[float, float]] = []
        """The intervals in which reads may be stale."""
        self.victims: list[SimNode] = []
        """The nodes that the latest fault has hit: a minority."""
        self._world = world
        self._random = random
        self._names = (f"n{number}" for number in count(len(world.nodes) + 1))

    async def stall(self, seconds: float) -> None:
        [node] = self._hit(1, seconds + GRACE_SECONDS)
        await self._world.stand_still(node, seconds)

    async def outage(self, seconds: float) -> None:
        """One node loses its network, also to the clients."""
        [node] = self._hit(1, seconds + GRACE_SECONDS)
        # Includes the addresses of nodes that start meanwhile.
        others = [CLIENTS, *self._world.addresses(spare=4)]
        await self._break(f"outage of {node.node_id}", _between([node.address], others), seconds)

    async def cut(self, seconds: float) -> None:
        """The link between two nodes fails, in one direction or in both."""
        one, other = self._hit(2, seconds + GRACE_SECONDS)
        links = _between([one.address], [other.address])[: self._random.randint(1, 2)]
        await self._break(f"{len(links)}-way cut from {one.node_id} to {other.node_id}", links, seconds)

    async def partition(self, seconds: float, *, may_halve: bool = False) -> None:
        """A minority loses the other nodes. Clients reach both sides, and new nodes start on either."""
        most = max(1, (len(self._open_nodes()) - 1 + may_halve) // 2)
        size = self._random.choice((1, most, most))
        minority = {node.address: node.node_id for node in self._hit(size, seconds + PARTITION_GRACE_SECONDS)}
        if self._random.random() < 0.5:
            minority[self._world.addresses(spare=1)[-1]] = "the next node"
        others = [address for address in self._world.addresses(spare=4) if address not in minority]
        await self._break(f"partition of {list(minority.values())}", _between(minority, others), seconds)

    async def shatter(self, seconds: float) -> None:
        """Each node gets one of three sides. Their links return at different times."""
        sides: list[list[str]] = [[], [], []]
        for node in self._hit(len(self._open_nodes()), seconds + 3 + PARTITION_GRACE_SECONDS):
            self._random.choice(sides).append(node.address)
        await asyncio.gather(
            *(
                self._break(f"partition of {one} from {other}", _between(one, other), seconds + later)
                for one, other in combinations(sides, 2)
                for later in [self._random.choice((0, 0, 0.3, 3))]
            )
        )

    async def accident(self, node: SimNode, seconds: float) -> None:
        """The node stalls, stops, crashes, or loses its network or its power. Any old value may be served."""
        world, kind = self._world, self._random.choice(("stall", "outage", "stop", "crash", "power"))
        self.excused.append((now(), now() + seconds))
        if kind == "stall":
            await world.stand_still(node, seconds)
        elif kind == "outage":
            others = [CLIENTS, *world.addresses(spare=20)]
            await self._break(f"outage of {node.node_id}", _between([node.address], others), seconds)
        else:
            if kind == "power":
                world.network.hung.add(node.address)
            if kind == "stop":
                await world.drain(node, 5)
            else:
                world.crash(node.node_id)
            await asyncio.sleep(seconds)
            world.start(node.node_id)

    async def crash(self, seconds: float) -> None:
        """A node crashes, and returns empty."""
        [node] = self._hit(1, GRACE_SECONDS)
        self._world.crash(node.node_id)
        await asyncio.sleep(seconds)
        self._world.start(node.node_id)

    async def restart(self, seconds: float) -> None:
        """A node stops in order, and starts again on the same machine. This excuses nothing."""
        node = self._random.choice(self._open_nodes())
        await self._world.drain(node)
        self._world.kept_skews_ms[node.node_id] = node.skew_ms
        self.excused.append((now(), now()))
        await asyncio.sleep(seconds)
        await self.join(node.node_id)

    async def change_ring(self) -> None:
        """A node joins, leaves or restarts. This is no fault, and excuses nothing."""
        nodes = self._open_nodes()
        if len(nodes) < MIN_NODES or self._random.random() < 0.4:
            await self.join()
            return
        node = self._random.choice(nodes)
        await self._world.drain(node)
        if len(nodes) == MIN_NODES or self._random.random() < 0.5:
            await self.join(node.node_id)

    async def join(self, name: str = "") -> None:
        name = name or next(self._names)
        self._world.note(f"{name} starts")
        self._world.start(name)

    def _open_nodes(self) -> list[SimNode]:
        return [node for node in self._world.nodes.values() if node.is_open]

    def _hit(self, size: int, excused_seconds: float) -> list[SimNode]:
        nodes = self._open_nodes()
        self.victims = self._random.sample(nodes if len(nodes) >= size else nodes * size, size)
        self.excused.append((now(), now() + excused_seconds))
        return self.victims

    async def _break(self, name: str, links: list[Link], seconds: float) -> None:
        network = self._world.network
        is_lossy = self._random.random() < 0.3 or network.rejects
        self._world.note(f"{name} begins; messages are {'lost' if is_lossy else 'delayed'}")
        network.interrupted += links
        if is_lossy:
            network.cut.update(links)
        await asyncio.sleep(seconds)
        network.cut.difference_update(links)
        for link in links:
            network.interrupted.remove(link)
        self._world.note(f"{name} ends")


def _between(one: Iterable[str], other: Iterable[str]) -> list[Link]:
    return [*product(one, other), *product(other, one)]
