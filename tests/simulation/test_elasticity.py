"""Whole clusters whose nodes come, go, crash and stand still, beside a model.

A failing seed replays with `pytest tests/simulation/test_elasticity.py -k 'KIND and SEED'`; its course of
events is printed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

import pytest

from cacheservice.node.shard.namespaces import NamespacePolicy, Namespaces
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.members import CollectionClient, check_collections
from tests.simulation.model import ModelClient, check_agreement, check_bounds
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode, World

CLIENTS = 4
KEYS_OF_A_CLIENT = 8
COLLECTION_CLIENTS = 2
COLLECTIONS_OF_A_CLIENT = 3
PAUSE_SECONDS = 0.4
"""Between two operations of a client, on average."""
LEAST_NODES, MOST_NODES = 3, 6
QUIET_SECONDS = 120.0
PLENTY_BYTES = 1 << 30
SCARCE_BYTES = 2_500
"""Enough for less than ten of the entries, of which there are thirty-two, each on two nodes."""
SOME_COMPRESSED = Namespaces(by_name={f"c{number}": NamespacePolicy(is_compressed=True) for number in (0, 1)})
"""Of the clients' namespaces, half."""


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


async def story(seed: int, kind: str, seconds: float) -> list[str]:
    """`kind`: what befalls the cluster: "topology", "memory", as topology, with too little,
    "hosts", as topology, of two nodes each that crash together, "settings", or "all", all nodes at once."""
    random = Random(seed)
    world = World(
        seed,
        random.randint(LEAST_NODES, 5),
        max_skew_ms=random.choice((0, 500)),
        has_disks=kind == "all",
        zones=random.choice((1, 2)),
        max_bytes=SCARCE_BYTES if kind == "memory" else PLENTY_BYTES,
        workers=2 if kind == "hosts" else 1,
        namespaces=SOME_COMPRESSED,
    )
    try:
        await world.until_whole(30)
        is_strict = kind in ("topology", "hosts", "settings", "all")
        clients = [
            ModelClient(world, f"c{number}", KEYS_OF_A_CLIENT, Random(random.random()), is_strict=is_strict)
            for number in range(CLIENTS)
        ]
        adding = [
            CollectionClient(
                world, number, COLLECTIONS_OF_A_CLIENT, Random(random.random()), is_strict=is_strict
            )
            for number in range(COLLECTION_CLIENTS)
        ]
        chaos = Chaos(world, Random(random.random()))
        troubles = {
            "settings": chaos.of_settings,
            "all": chaos.of_all_nodes,
        }
        trouble = asyncio.create_task(troubles.get(kind, chaos.of_topology)())
        bounds = asyncio.create_task(_watch_bounds(world))
        everybody = [*clients, *adding]
        working = [asyncio.create_task(client.work(PAUSE_SECONDS)) for client in everybody]
        done, _ = await asyncio.wait(
            (trouble, bounds, *working), timeout=seconds, return_when=asyncio.FIRST_EXCEPTION
        )
        for task in done:
            task.result()
        trouble.cancel()
        bounds.cancel()
        await asyncio.wait((trouble, bounds))
        await chaos.end()
        for client in everybody:
            client.is_told_to_stop = True
        await asyncio.gather(*working)
        await asyncio.sleep(15)
        await world.until_whole(QUIET_SECONDS)
        await asyncio.sleep(5)
        check_bounds(world)
        if kind == "memory":
            assert world.has_evicted
        else:
            check_agreement(world, clients)
            check_collections(world, adding)
        if kind == "topology":
            check_that_dictionaries_travel(world)
        for client in clients:
            for node in list(world.nodes.values()):
                for key in client.possible:
                    await client.read(node, key)
        return world.trace
    except BaseException:
        print(f"seed {seed}, {kind}; its last events:")
        print("\n".join(world.trace))
        raise
    finally:
        world.stop()


def check_that_dictionaries_travel(world: World) -> None:
    """Otherwise the story would show nothing about them."""
    ids = [each.id for node in world.nodes.values() for each in node.node.shard.compression.in_use()]
    assert len(set(ids)) < len(ids)


async def _watch_bounds(world: World) -> None:
    while True:
        await asyncio.sleep(0.1)
        check_bounds(world)


@pytest.mark.slow
def test_the_same_seed_takes_the_same_course() -> None:
    assert run(story(0, "all", 20)) == run(story(0, "all", 20))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["topology", "hosts", "memory", "settings", "all"])
@pytest.mark.parametrize("seed", [1, *in_simulation(range(2, 2 + SEEDS // 25))])
def test_some_seeds(seed: int, kind: str) -> None:
    run(story(seed, kind, 60 if seed == 1 else 120))  # CI runs seed 1.
