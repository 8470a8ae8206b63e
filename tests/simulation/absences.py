"""A cluster of large nodes whose keys are rarely written, and what each key's value must be."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import count

from cacheservice.errors import CacheServiceError, NoOwnerReachable
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.node import Node
from cacheservice.node.operations import Delete, Get, GetOutcome, GetResult, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.restarts import TIMEOUT_MS, read
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode, World

ENTRIES = 500_000
"""What each node stands for: a handoff takes 10 s, and a silent node is awaited for 20 s."""
RESTART_SECONDS = 40
ITEMS = [f"item:{number}" for number in range(300)]
RETAINED = [f"{name}:{number}" for name in ("job", "cart") for number in range(30)]
NAMESPACES = Namespaces(
    by_name={"job": NamespacePolicy(is_noeviction=True), "cart": NamespacePolicy(journal=JournalMode.WRITE)}
)


def is_waiting(node: Node, key: str) -> bool:
    """Whether the node refuses a noeviction key at this moment, without trying to write it."""
    ownership = node.ownership
    return ownership.is_withheld(key) or (key.startswith("job:") and not ownership.holders(key).primary)


class Site:
    def __init__(self, world: World) -> None:
        self.world = world
        self.allowed: dict[str, set[bytes | None]] = {}
        """The values that each key may have: several after a write that has failed."""
        self._values = count()

    @property
    def host(self) -> SimNode:
        """A running member of the latest term."""
        hosts = (each for each in self.world.nodes.values() if each.is_open and not each.process.is_suspended)
        return max(hosts, key=lambda each: (each.node.ownership.joined > 0, each.node.ownership.term))

    @property
    def configuration(self) -> Configuration:
        return self.host.node.ownership.configuration

    def node(self, node_id: str) -> Node:
        return self.world.nodes[node_id].node

    async def write(
        self, keys: Sequence[str], *, deletes: bool = False, tags: tuple[str, ...] = (), via: str = ""
    ) -> None:
        value = None if deletes else b"%d" % next(self._values)
        writes = [Delete(key) if value is None else Set(key, value, tags=tags) for key in keys]
        node = self.node(via) if via else self.host.node
        waiting = {key for key in keys if is_waiting(node, key)}
        results = await node.forwarder.execute(writes, timeout_ms=TIMEOUT_MS)
        for key, result in zip(keys, results, strict=True):
            if key in waiting and isinstance(result, NoOwnerReachable):
                self.allowed.setdefault(key, {None})
                continue
            before = self.allowed.get(key, {None}) if isinstance(result, CacheServiceError) else ()
            self.allowed[key] = {value, *before}

    async def invalidate(self, prefix: str, over_ms: int = 0) -> None:
        covered = [key for key in self.allowed if key.startswith(prefix)]
        try:
            await self.host.node.invalidations.invalidate(RangeKind.PREFIX, prefix, TIMEOUT_MS, over_ms)
        except CacheServiceError:
            self.allowed |= {key: {None, *self.allowed[key]} for key in covered}
        else:
            self.allowed |= {key: {None} for key in covered}

    async def change(self) -> None:
        """Replaces, deletes and invalidates some entries. The deletions' tombstones are then dropped."""
        random = self.world.rng
        await self.write(random.sample(ITEMS + RETAINED, 20))
        await self.write(deleted := random.sample(ITEMS + RETAINED, 10), deletes=True)
        await self.invalidate(f"item:{random.randrange(10, 30)}")
        for host in self.world.nodes.values():
            for key in deleted:
                host.node.shard.tombstones.forget(key)

    async def lost(self, keys: Sequence[str] = (*ITEMS, *RETAINED)) -> list[str]:
        """Returns the keys that are missing. Fails if one has an outdated value."""
        found = dict(zip(keys, await read(self.host, keys), strict=True))
        assert not {key: value for key, value in found.items() if value not in {None, *self.allowed[key]}}
        return [key for key in keys if found[key] not in self.allowed[key]]

    async def refused(self, keys: Sequence[str], via: str = "") -> list[str]:
        """Returns the keys that are refused. Fails if another is missing, or has an outdated value."""
        node = self.node(via) if via else self.host.node
        results = await node.forwarder.execute(list(map(Get, keys)), timeout_ms=TIMEOUT_MS)
        served = {key: each for key, each in zip(keys, results, strict=True) if isinstance(each, GetResult)}
        for key, result in served.items():
            assert (bytes(result.value) if result.outcome is GetOutcome.HIT else None) in self.allowed[key], (
                key
            )
        return [key for key in keys if key not in served]

    async def settle(self) -> None:
        """Waits until the cluster is whole, and checks that exactly the owners have each entry."""
        await self.world.until_whole(120)
        await asyncio.sleep(1)
        for key in self.allowed:
            owners = self.host.node.ownership.holders(key).targets
            versions = {name: self.node(name).shard.stored_version(key) for name in self.world.nodes}
            assert versions == {name: versions[owners[0]] * (name in owners) for name in versions}, key

    @asynccontextmanager
    async def paused(self, *node_ids: str) -> AsyncIterator[None]:
        """Lets the nodes pause. The body runs once they have lost their votes."""
        pauses = [
            asyncio.create_task(self.world.stand_still(self.world.nodes[each], 999)) for each in node_ids
        ]
        await asyncio.sleep(1)
        await self.change()
        await self.until(lambda: self.configuration.records.keys().isdisjoint(node_ids))
        await asyncio.sleep(2)
        yield
        for pause in pauses:
            pause.cancel()
        await asyncio.wait(pauses)

    @asynccontextmanager
    async def stopped(self, *node_ids: str) -> AsyncIterator[None]:
        await asyncio.gather(*map(self.stop, node_ids))
        yield
        for node_id in node_ids:
            self.world.start(node_id)

    async def stop(self, node_id: str) -> None:
        await self.world.drain(self.world.nodes[node_id], 60)

    def crash(self, node_id: str) -> None:
        shard = self.node(node_id).shard
        self.world.disks.outdate(
            node_id, lambda key, version: NAMESPACES.awaits_disk(key) or shard.stored_version(key) == version
        )
        self.world.crash(node_id)

    async def until(self, is_done: Callable[[], object], seconds: float = 30, step: float = 0.05) -> None:
        async with asyncio.timeout(seconds):
            while not is_done():
                await asyncio.sleep(step)


def on_site(
    story: Callable[[Site], Awaitable[None]],
    nodes: int = 3,
    seed: int = 0,
    workers: int = 1,
    zones: int = 1,
    max_bytes: int = 1 << 30,
    shared: Sequence[str] = ("job",),
    namespaces: Namespaces = NAMESPACES,
    has_disks: bool = True,
) -> None:
    """Runs the story on a filled cluster. The `shared` namespaces have a share each."""

    async def once() -> None:
        world = World(
            seed,
            nodes,
            8,
            500,
            zones,
            max_bytes,
            workers=workers,
            namespaces=namespaces,
            has_disks=has_disks,
            shares=dict.fromkeys(shared, 0.1),
        )
        try:
            await world.until_whole(20)
            world.stated_entries, world.restart_ms = ENTRIES, RESTART_SECONDS * 1_000
            site = Site(world)
            await site.write(ITEMS + RETAINED)
            await story(site)
            assert not world.bugs
        except BaseException:
            print(*world.trace, *map(repr, world.bugs), sep="\n")
            raise
        finally:
            world.stop()

    run(once())
