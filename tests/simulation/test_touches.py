"""A touch replicates a time. The value follows, once, only to a replica that lacks the touched version."""

import asyncio

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node.changes import bytes_in
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Operation, Set, Touch
from cacheservice.node.shard import writing
from tests.simulation.virtual_time import run
from tests.simulation.workload import transaction
from tests.simulation.world import World
from tests.unit.node.nodes import Cluster, key_owned_by

KEY, VALUE = key_owned_by("n2", "n3"), b"v" * 20_000


def touches() -> list[Operation]:
    commands = f"EXPIRE {KEY} 70", f"PERSIST {KEY}", f"GETEX {KEY} EX 80"
    return [Touch(KEY, 60_000), *map(transaction, commands), Touch(KEY, 90_000)]


@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("copy", ["current", "older", "evicted"])
def test_the_value_travels_only_to_a_replica_that_lacks_it(
    copy: str, is_batch: bool, is_strict: bool
) -> None:
    async def story() -> None:
        cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(is_strict=is_strict))).start()
        primary, replica = cluster.nodes["n2"].shard, cluster.nodes["n3"].shard
        await cluster.write("n2", KEY, VALUE.upper() if copy == "older" else VALUE, tags=("t",))
        if copy == "older":
            writing.apply(primary, Set(KEY, VALUE))
        elif copy == "evicted":
            replica.store.drop(KEY)
        cluster.requests, cluster.response_ms = [], 5
        batches = [touches()] if is_batch else [[each] for each in touches()]
        for results in await asyncio.gather(*(cluster.execute("n2", *each) for each in batches)):
            assert not any(isinstance(each, CacheServiceError) for each in results)
        sent = sum(bytes_in(each.items) for each in cluster.requests if each[:3] == ("replicate", "n2", "n3"))
        assert sent // len(VALUE) == (copy != "current")
        assert replica.change(KEY) == primary.change(KEY)
        cluster.crash("n2")
        assert await cluster.values("n3", [KEY]) == [VALUE]

    run(story())


@pytest.mark.parametrize("write", ["SETRANGE {} 0 w", "APPEND {} w"])
def test_a_touch_beside_a_write_replicates_the_new_value(write: str) -> None:
    async def story() -> None:
        cluster = await Cluster().start()
        await cluster.write("n2", KEY, VALUE)
        await cluster.one("n2", transaction(write.format(KEY), f"EXPIRE {KEY} 70"))
        assert await cluster.values("n2", [KEY]) != [VALUE]
        assert cluster.nodes["n3"].shard.change(KEY) == cluster.nodes["n2"].shard.change(KEY)

    run(story())


def test_a_replica_restores_a_touched_entry_from_its_journal() -> None:
    async def story() -> None:
        world = World(0, 2, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
        await world.until_whole(30)
        primary, replica = world.nodes["n1"].ring.owners(KEY, 2)
        for operation in (Set(KEY, VALUE, ttl_ms=60_000), transaction(f"PERSIST {KEY}")):
            await world.nodes[primary].serve(operation, 2_000)
        for name in (primary, replica):
            world.crash(name)
        world.disks.lose(primary)
        for name in (primary, replica):
            world.start(name)
        await world.until_whole(60)
        change = world.nodes[replica].node.shard.change(KEY)
        assert change is not None
        assert change.entry is not None
        assert (change.entry.value, change.entry.expires) == (VALUE, 0)
        world.stop()

    run(story())
