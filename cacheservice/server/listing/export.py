"""Serves exports, which read all entries of the cluster page by page, each page from its keys' primary."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from cacheservice.driver.v1.driver_pb2 import ExportRequest, ExportResponse
from cacheservice.errors import NoOwnerReachable, NotReady
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.export.columns import PageWriter
from cacheservice.node.export.exporter import Cursor
from cacheservice.node.export.listing import RETRY_MS
from cacheservice.node.node import Node
from cacheservice.server.codecs import export as codec

PAGE_BYTES = 1 << 20
ATTEMPT_MS = 2_000
_MIN_ROW_BYTES = 8
"""Minimum size of a row in a page. It converts a caller's limit in rows a second into a page size."""

T = TypeVar("T")


def page_timeout_ms(node: Node) -> int:
    """Returns how long another node may take for a page."""
    return max(ATTEMPT_MS, node.config.forward_timeout_ms)


async def from_primary(
    node: Node, cursor: Cursor, ask: Callable[[str, int], Awaitable[T]], deadline: int
) -> T:
    """Returns `ask(node id, timeout in ms)` for the primary of the cursor's next keys, retrying failures.

    Raises NoOwnerReachable or NotReady at the deadline, and EntriesLost and Overloaded like `Exporter.fill`.
    """
    while True:
        await node.listing.configuration(deadline)
        try:
            return await ask(
                node.exporter.next_node(cursor), min(page_timeout_ms(node), max(1, deadline - node.now_ms()))
            )
        except (PeerUnreachable, NotReady) as error:
            if deadline - node.now_ms() <= 2 * RETRY_MS:
                raise NoOwnerReachable(f"the export or scan cannot continue: {error}") from None
            await node.listing.wait(deadline)


class ClusterExport:
    """Serves the pages of exports. `forward` calls another node's `local_page`, with a timeout in ms."""

    def __init__(
        self,
        node: Node,
        forward: Callable[[str, ExportRequest, int], Awaitable[ExportResponse]],
        max_response_bytes: int,
    ) -> None:
        self._node = node
        self._forward = forward
        self._page_bytes = min(PAGE_BYTES, max_response_bytes // 2)

    async def page(self, request: ExportRequest, timeout_ms: int, rows_per_second: int = 0) -> codec.Page:
        """Returns the next page for a checked request. Raises like `from_primary`."""
        node = self._node
        deadline = node.now_ms() + timeout_ms * 4 // 5  # Leaves time to tell the caller why.
        if not request.page_token:
            await node.listing.configuration(deadline)
            first = node.exporter.first_cursor(
                request.prefix, request.partition, request.partition_count or 1
            )
            first.rows_per_second = rows_per_second
            request.page_token = codec.token_of(first)
        return await from_primary(node, codec.cursor_of(request), partial(self._page_of, request), deadline)

    async def _page_of(self, request: ExportRequest, node_id: str, timeout_ms: int) -> codec.Page:
        if node_id == self._node.node_id:
            return await self.local_page(request)
        response = await self._forward(node_id, request, timeout_ms)
        await self._node.scheduler.pause("export")  # Between decoding the page and encoding it again.
        return codec.Page(response)

    async def local_page(self, request: ExportRequest) -> codec.Page:
        """Returns a page of this node's entries. Raises like `Exporter.fill`."""
        codec.check(request)
        cursor, exporter = codec.cursor_of(request), self._node.exporter
        size = min(self._page_bytes, cursor.rows_per_second * _MIN_ROW_BYTES or self._page_bytes)
        compression, random = self._node.shard.compression, self._node.random
        writer = PageWriter(compression, random, list(request.columns), list(request.kinds), size)
        await exporter.fill(cursor, writer)
        await self._node.scheduler.pause("export")
        return codec.page(writer, cursor, exporter.next_node(cursor))
