"""The pages of a scan as the nodes send them. Making the client's `EntryInfo` takes longer than printing."""

import asyncio
from collections.abc import Iterable, Sequence

from cacheservice.client import Client
from cacheservice.client.loading.load import consume_exception
from cacheservice.client.scan import first_request
from cacheservice.driver.v1.driver_pb2 import EntryInfo, ScanResponse


class Pages:
    def __init__(self, client: Client, prefix: str, *, values: bool = False) -> None:
        self.has_more = True
        self.unreachable: Sequence[str] = ()
        """Nodes whose entries may be missing so far."""
        self._client = client
        self._request = first_request(prefix, values)
        self._ahead: asyncio.Task[ScanResponse] | None = None

    async def next(self) -> Sequence[EntryInfo]:
        ahead, self._ahead = self._ahead, None
        page = await (ahead or self._client.scan_page(self._request))
        self._request.page_token = page.next_page_token
        self.has_more, self.unreachable = bool(page.next_page_token), page.unreachable
        return page.entries

    async def read_ahead_during(self, texts: Iterable[str]) -> list[str]:
        """Makes the texts of a lazy iterable while the node makes the next page.

        It returns only after that page has come. Output can block for longer than a call's timeout, as under
        a pager, so no call may be in flight then.
        """
        if not self.has_more:
            return list(texts)
        self._ahead = asyncio.create_task(self._client.scan_page(self._request))
        self._ahead.add_done_callback(consume_exception)  # `next` raises it, unless the command ends before.
        await asyncio.sleep(0)  # Sends the request.
        made = list(texts)
        await asyncio.wait([self._ahead])
        return made
