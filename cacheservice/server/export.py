"""Exports of the whole cluster: gets each page from the primary of the first unread range."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from secrets import token_bytes

from cacheservice.errors import NoOwnerReachable, NotReady
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.export.columns import PageWriter
from cacheservice.node.export.exporter import Cursor
from cacheservice.node.node import Node
from cacheservice.server.codecs import export as codec
from cacheservice.v1.cache_pb2 import ExportRequest, ExportResponse

PAGE_BYTES = 1 << 20
ATTEMPT_MS = 2_000
RETRY_MS = 100
_MIN_ROW_BYTES = 8
"""The least that a row with a column takes of a page. So a page uses at most a second of a caller's rate."""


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
        """Returns the next page for a checked request. If its primary fails, waits for the next one."""
        node = self._node
        deadline = node.now_ms() + timeout_ms * 4 // 5  # Leaves time to tell the caller why.
        while True:
            await node.listing.configuration(0, deadline)
            request.page_token = request.page_token or self._first_token(request, rows_per_second)
            primary = node.exporter.next_node(codec.cursor_of(request))
            try:
                if primary == node.node_id:
                    page = await self.local_page(request)
                else:
                    left_ms = max(1, deadline - node.now_ms())
                    page = codec.Page(await self._forward(primary, request, min(ATTEMPT_MS, left_ms)))
            except (PeerUnreachable, NotReady) as error:
                if deadline - node.now_ms() <= 2 * RETRY_MS:
                    raise NoOwnerReachable(f"the export cannot continue: {error}") from None
                await node.listing.wait(node.now_ms() + RETRY_MS)
            else:
                page.head.ring_epoch = node.ring_epoch()
                return page

    async def local_page(self, request: ExportRequest) -> codec.Page:
        """Returns a page of this node's entries. Raises like `Exporter.fill`."""
        codec.check(request)
        cursor, exporter = codec.cursor_of(request), self._node.exporter
        size = min(self._page_bytes, cursor.rows_per_second * _MIN_ROW_BYTES or self._page_bytes)
        writer = PageWriter(self._node.shard, list(request.columns), list(request.kinds), size)
        await exporter.fill(cursor, writer)
        return codec.page(writer, cursor, exporter.next_node(cursor))

    def _first_token(self, request: ExportRequest, rows_per_second: int) -> bytes:
        node, prefix = self._node, request.prefix
        unread = node.exporter.ranges_of(prefix, request.partition, request.partition_count or 1)
        history = node.ownership.configuration.history
        return codec.token_of(
            Cursor(
                token_bytes(codec.ID_BYTES),
                prefix,
                request.allow_partial,
                history,
                unread,
                False,
                rows_per_second,
            )
        )
