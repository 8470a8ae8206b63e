"""The servers' scans, over the simulated network."""

from collections.abc import AsyncIterator, Awaitable
from typing import cast

from cacheservice.driver.v1.driver_pb2 import ScanResponse
from cacheservice.errors import CacheServiceError
from cacheservice.node.node import Node
from cacheservice.node.operations import TransactionResult
from cacheservice.resp.transaction import build
from cacheservice.server.listing.scan import ClusterScan
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.v1.cache_pb2 import ScanRequest
from tests.simulation.world import World

LISTINGS = ("Scan", "pattern", "SCAN")


def scans_of(world: World, node: Node) -> ClusterScan:
    class Transport:
        async def scan(
            self, node_id: str, request: ScanRequest, timeout_ms: int, *place: int, prunes: bool = False
        ) -> ScanResponse:
            def answer(there: Node) -> Awaitable[ScanResponse]:
                scans = scans_of(world, there)
                if not place:
                    return scans.local_page(request)
                return scans.local_page_at(request, place[0], place[1], timeout_ms, prunes=prunes)

            return await world.nodes[node.node_id]._call(node_id, timeout_ms, answer)

    return ClusterScan(node, cast("GrpcTransport", Transport()), 1 << 20)


async def pages(world: World, listing: str, prefix: str, via: str = "n1") -> AsyncIterator[list[str]]:
    """Yields the keys of each page of one of the LISTINGS, through one node."""
    scans = scans_of(world, world.nodes[via].node)
    request = ScanRequest(prefix=prefix, page_size=30, patterns=["*"] * (listing == "pattern"))
    while True:
        if listing == "SCAN":
            keys = await scans.page_at(int(request.page_token or 0), request, 20_000)
            yield keys.found.keys
            request.page_token = str(keys.following or "")
        else:
            page = await scans.page(request, 20_000)
            yield [entry.key for entry in page.entries]
            request.page_token = page.next_page_token
        if not request.page_token:
            return


async def clear_by_script(world: World, prefix: str, via: str = "n1") -> None:
    """Deletes what KEYS lists in a script, and prunes as the Redis front end does."""
    script = b"for _, key in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('DEL', key) end"
    command = [b"EVAL", script, b"1", f"{prefix}script".encode(), f"{prefix}*".encode()]
    [result] = await world.nodes[via].serve(build([command], 2, 0), 5_000)
    if isinstance(result, CacheServiceError):
        raise result
    assert isinstance(result, TransactionResult), result
    reply, *follow_ups = result.response
    assert reply == b"$-1\r\n"
    if follow_ups:
        scanned, primary = (each.decode() for each in follow_ups)
        await scans_of(world, world.nodes[via].node).prune(scanned, primary, 20_000)
