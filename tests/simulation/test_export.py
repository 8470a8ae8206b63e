"""An export has each entry exactly once while nodes come and go, or says that it has not."""

import asyncio
import os
from collections import Counter
from contextlib import suppress

import pytest

from cacheservice.client.export import ALL_KEYS, Export, Partition, export_request
from cacheservice.driver.v1.driver_pb2 import ExportRequest, ExportResponse
from cacheservice.errors import CacheServiceError, EntriesLost, NotReady, Overloaded, Unavailable
from cacheservice.node.export import exporter
from cacheservice.node.node import Node
from cacheservice.node.operations import Delete, Set
from cacheservice.node.tasks import resolve
from cacheservice.server.listing.export import ClusterExport
from tests.simulation.filled_cluster import KEYS, filled
from tests.simulation.virtual_time import run
from tests.simulation.world import World


def export_of(world: World, partition: Partition = ALL_KEYS, *, partial: bool = False) -> Export:
    """Asks a random node for each page, and loses every fifth response."""

    def service(node: Node) -> ClusterExport:
        async def forward(node_id: str, request: ExportRequest, timeout_ms: int) -> ExportResponse:
            sender = world.nodes[node.node_id]
            page = await sender._call(node_id, timeout_ms, lambda there: service(there).local_page(request))
            return page.message()

        return ClusterExport(node, forward, 600)

    async def fetch(request: ExportRequest, _: str) -> ExportResponse:
        while True:
            asked = world.rng.choice(list(world.nodes.values()))
            call = asked.spawn(attempt(asked.node, ExportRequest.FromString(request.SerializeToString())))
            await asyncio.wait([call])
            outcome = None if call.cancelled() else call.result()
            if isinstance(outcome, ExportResponse) and world.rng.random() < 0.8:
                return outcome
            if isinstance(outcome, EntriesLost | Overloaded):
                raise outcome

    async def attempt(node: Node, request: ExportRequest) -> ExportResponse | CacheServiceError:
        try:
            return (await service(node).page(request, 10_000)).message()
        except (NotReady, EntriesLost, Overloaded) as error:
            return error

    return Export(fetch, export_request("", ["key"], partition, (), partial=partial))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60 if os.environ.get("SOAK") else 2))
def test_each_entry_comes_once_while_nodes_crash_join_and_leave(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        monkeypatch.setattr(exporter, "INDEX_BYTES", 8_000)
        monkeypatch.setattr(exporter, "MAX_RANGES", 6)

    async def disturb(world: World) -> None:
        for fault in world.rng.sample(["crash", "join", "leave", "pause"], 4):
            await asyncio.sleep(world.rng.random())
            victim = world.rng.choice(list(world.nodes.values())[1:])
            if fault == "crash":
                world.crash(victim.node_id)
            elif fault == "join":
                world.start("n6")
            elif fault == "leave":
                await world.drain(victim)
            else:
                await world.stand_still(victim, 2)
            await world.until_whole(90)

    async def read(world: World, partition: Partition, seen: Counter[str]) -> None:
        async for batch in export_of(world, partition):
            keys = batch.to_list("key")
            seen.update(keys)
            passing = f"passing:{world.rng.randrange(20)}"
            writes: list[Set | Delete] = [Set(keys[0], b"w"), Set(passing, b""), Delete(passing)]
            with suppress(CacheServiceError):
                await world.nodes["n1"].serve(world.rng.choice(writes), 1_000)
            await asyncio.sleep(world.rng.random() / 4)

    async def story() -> None:
        world = await filled(seed, has_strict=seed % 4 > 1)
        faults = asyncio.create_task(disturb(world))
        while not faults.done():
            seen: Counter[str] = Counter()
            await asyncio.gather(*(read(world, each, seen) for each in Partition.split(1 + seed % 3)))
            assert sorted(key for key in seen if not key.startswith("passing:")) == KEYS
            assert set(seen.values()) == {1}
        await faults
        assert not world.bugs
        world.stop()

    run(story())


@pytest.mark.slow
@pytest.mark.parametrize("has_settled", [False, True])
def test_the_loss_of_all_holders_is_reported(has_settled: bool) -> None:
    async def story() -> None:
        world = await filled(1)
        whole, partial = export_of(world), export_of(world, partial=True)
        await anext(whole)
        rows = (await anext(partial)).rows
        world.crash("n2")
        world.crash("n3")
        if has_settled:
            await world.until_whole(90)
        rows += sum([batch.rows async for batch in partial])
        assert len(KEYS) / 2 < rows < len(KEYS)
        assert not partial.is_complete
        with pytest.raises(Unavailable, match="the export"):
            _ = [batch async for batch in whole]
        await world.until_whole(90)
        assert [batch async for batch in export_of(world)]
        world.stop()

    run(story())


def test_exports_are_limited_and_abandoned_ones_give_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exporter, "MAX_EXPORTS", 3)

    async def story() -> None:
        world = World(1, 1)
        await world.until_whole(30)
        node = world.nodes["n1"].node
        await resolve(node.coordinator.execute([Set(key, b"") for key in KEYS], 1_000))
        with pytest.raises(Overloaded, match="3 exports"):
            _ = [await anext(export_of(world)) for _ in range(4)]
        await asyncio.sleep(exporter.IDLE_MS / 1_000 + 1)
        await anext(export_of(world))
        assert node.exporter.index_bytes
        await asyncio.sleep(exporter.EXPIRY_SECONDS + 1)
        assert not node.exporter.index_bytes
        world.stop()

    run(story())
