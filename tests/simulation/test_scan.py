"""A scan has each entry once or names who is missing, keeps its deadline, and may be abandoned."""

import asyncio
from typing import cast
from unittest.mock import AsyncMock

import pytest

from cacheservice.driver.v1.driver_pb2 import ExportRequest, ScanResponse
from cacheservice.errors import NoOwnerReachable, Overloaded
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.export import exporter
from cacheservice.server.listing.export import ClusterExport
from cacheservice.server.listing.scan import ClusterScan
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.v1.cache_pb2 import ScanRequest
from tests.simulation.filled_cluster import KEYS, filled
from tests.simulation.scans import scans_of
from tests.simulation.virtual_time import run
from tests.simulation.world import World


class Hanging:
    """Nobody answers, and nobody refuses."""

    async def scan(self, node_id: str, _request: ScanRequest, timeout_ms: int) -> ScanResponse:
        await asyncio.sleep(timeout_ms / 1_000)
        raise PeerUnreachable(node_id, "hangs", maybe_executed=True)


async def page_after(world: World, before: ScanResponse | None = None) -> ScanResponse:
    request = ScanRequest(page_size=10, page_token=before.next_page_token if before else "")
    return await scans_of(world, world.nodes["n1"].node).page(request, 60_000)


async def finish(world: World, page: ScanResponse) -> tuple[list[str], list[str]]:
    """Returns the sorted keys from this page on, and the nodes that the last page names."""
    keys = [entry.key for entry in page.entries]
    while page.next_page_token:
        page = await page_after(world, page)
        keys += [entry.key for entry in page.entries]
    return sorted(keys), list(page.unreachable)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_replicas_continue_for_the_node_that_was_being_read(fault: str) -> None:
    async def story() -> None:
        world = await filled(1, has_strict=True)
        page = await page_after(world)
        while (victim := world.nodes["n1"].node.ownership.primary_of(page.entries[0].key)) == "n1":
            following = await page_after(world, page)
            page = ScanResponse(
                entries=[*following.entries, *page.entries], next_page_token=following.next_page_token
            )
        if fault == "crash":
            world.crash(victim)
            assert await finish(world, page) == (KEYS, [])
        else:
            listed, _ = await asyncio.gather(finish(world, page), world.stand_still(world.nodes[victim], 10))
            assert listed == (KEYS, [])
        world.stop()

    run(story())


@pytest.mark.slow
@pytest.mark.parametrize("has_settled", [False, True])
def test_the_loss_of_all_holders_is_reported(has_settled: bool) -> None:
    async def story() -> None:
        world = await filled(1)
        first = await page_after(world)
        world.crash("n2")
        world.crash("n3")
        if has_settled:
            await world.until_whole(90)
        keys, missing = await finish(world, first)
        assert len(KEYS) / 2 < len(set(keys)) == len(keys) < len(KEYS)
        assert {"n2", "n3"} <= set(missing)
        world.stop()

    run(story())


@pytest.mark.parametrize("timeout_ms", [500, 5_000])
def test_a_page_fails_in_time_and_names_the_node_that_hangs(timeout_ms: int) -> None:
    async def story() -> None:
        world = World(1, 4)
        await world.until_whole(30)
        scans = ClusterScan(world.nodes["n1"].node, cast("GrpcTransport", Hanging()), 1 << 20)
        with pytest.raises(NoOwnerReachable, match=r"n[234]"):
            await asyncio.wait_for(scans.page(ScanRequest(), timeout_ms), timeout_ms / 1_000)
        world.stop()

    run(story())


def test_abandoned_scans_keep_out_neither_exports_nor_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exporter, "MAX_EXPORTS", 3)

    async def story() -> None:
        world = await filled(1, nodes=1)
        node = world.nodes["n1"].node
        exports = ClusterExport(node, AsyncMock(), 600)
        first = await page_after(world)
        one_index = node.exporter.index_bytes
        for _ in range(10):
            await page_after(world)
        assert node.exporter.index_bytes == 3 * one_index
        for _ in range(3):
            assert (await exports.page(ExportRequest(columns=["key"]), 1_000)).head.next_page_token
        with pytest.raises(Overloaded, match="3 exports"):
            await exports.page(ExportRequest(columns=["key"]), 1_000)
        assert await finish(world, first) == (KEYS, [])
        world.stop()

    run(story())


def test_abandoned_scans_give_their_memory_to_an_export(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        world = await filled(1, nodes=1)
        node = world.nodes["n1"].node
        for _ in range(4):
            await page_after(world)
        one_index = node.exporter.index_bytes // 4
        others = node.shard.memory.held - node.exporter.index_bytes
        assert others >= 0
        monkeypatch.setattr(exporter, "INDEX_BYTES", one_index)
        await asyncio.sleep(exporter.IDLE_MS / 1_000 + 1)
        exports, request = ClusterExport(node, AsyncMock(), 600), ExportRequest(columns=["key"])
        while token := (await exports.page(request, 1_000)).head.next_page_token:
            request.page_token = token
        assert (node.exporter.passes, node.exporter.index_bytes, node.shard.memory.held) == (5, 0, others)
        world.stop()

    run(story())
