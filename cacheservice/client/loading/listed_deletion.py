"""Deletes what a scan with patterns lists."""

from collections.abc import Awaitable, Callable

from cacheservice.driver.v1.driver_pb2 import ScanResponse
from cacheservice.errors import NotReady, format_names
from cacheservice.v1.cache_pb2 import ScanRequest


async def delete_listed(
    scan_page: Callable[[ScanRequest], Awaitable[ScanResponse]],
    request: ScanRequest,
    delete: Callable[[list[str]], Awaitable[None]],
) -> None:
    """Calls `delete` with each page's distinct keys. Raises NotReady at the end if a node was left out."""
    unlisted = set[str]()
    while True:
        page = await scan_page(request)
        await delete(list(dict.fromkeys(entry.key for entry in page.entries)))
        unlisted.update(page.unreachable)
        request.page_token = page.next_page_token
        if not request.page_token:
            break
    if unlisted:
        raise NotReady(f"the keys of {format_names(unlisted)} cannot be listed yet")
