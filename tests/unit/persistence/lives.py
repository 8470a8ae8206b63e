"""A node's process as far as its files are concerned: without a network, so that it can run very often."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from cacheservice.clock import Clock, SystemClock, uptime
from cacheservice.membership import Member
from cacheservice.node.changes import Change
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.node import Node, NodeConfig
from cacheservice.node.shard import merging
from cacheservice.node.shard.shard import Shard
from cacheservice.persistence.snapshot import Snapshots
from cacheservice.ring import Ring, RingMember
from cacheservice.server.config import Settings
from cacheservice.server.from_settings import namespaces_of, persistence_config
from cacheservice.store import Entry, Store, pack
from tests.unit.node.no_transport import NoTransport

KEYS = ["first", "second", "third", "fourth", "fifth"]
_SETTINGS = Settings(node_id="n1", max_memory=1 << 24, restore_wait_seconds=0)


@dataclass
class Life:
    node: Node
    snapshots: Snapshots

    async def set(self, key: str, size: int = 100) -> None:
        """Writes an entry, and waits for the journal."""
        version = self.node.shard.next_version()
        entry = Entry(Random(key).randbytes(size), version, SystemClock().now_ms())
        merging.merge(self.node.shard, Change(key, version, pack(entry)))
        await self.flush()

    async def flush(self) -> None:
        if self.snapshots._journal is not None:
            await self.snapshots._journal.flush()

    async def snapshot(self) -> Path:
        return (await self.snapshots.write(self.node)).path

    def held(self, keys: Iterable[str] = KEYS) -> list[str]:
        return [key for key in keys if self.node.shard.holds(key)]


@asynccontextmanager
async def life(
    data_dir: Path, *, workers: int = 0, clock: Clock | None = None, boot_id: str = "", **changed: Any
) -> AsyncIterator[Life]:
    """Restores the files, and ends without a last snapshot. Raises UnusableFiles."""
    settings = _SETTINGS.model_copy(update={"data_dir": data_dir, "journal": "write", **changed})
    name, clock = settings.node_id, clock or SystemClock()
    shard = Shard(name, Store(int(settings.max_memory)), clock, namespaces_of(settings), Random(1))
    view = ClusterView(Ring([RingMember(name)]), active=frozenset({name}))
    node = Node(NodeConfig(name), shard, clock, NoTransport(), view)
    booted = uptime if type(clock) is SystemClock else lambda: (boot_id, clock.now_ms())
    snapshots = Snapshots(persistence_config(settings), clock, workers, booted)
    try:
        await snapshots.restore(node, lambda: [Member(name, "127.0.0.1:1")])
        snapshots.balanced()
        yield Life(node, snapshots)
    finally:
        await snapshots.close()


async def fill(data_dir: Path, **changed: Any) -> None:
    """Leaves two snapshots with their journals. The last three KEYS are only in the last journal."""
    async with life(data_dir, **changed) as node:
        for number, key in enumerate(KEYS):
            await node.set(key)
            if number < 2:
                await node.snapshot()


def contents(folder: Path) -> dict[str, bytes]:
    """Returns the files that are not empty."""
    return {path.name: data for path in folder.iterdir() if path.is_file() and (data := path.read_bytes())}
