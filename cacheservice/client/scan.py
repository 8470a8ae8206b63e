"""Scans of the cluster's entries, which request a page at a time."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Generic, Self

from cacheservice.client.values.arguments import checked_text
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.results import EntryInfo
from cacheservice.client.values.values import Values
from cacheservice.driver.v1 import driver_pb2
from cacheservice.v1 import cache_pb2 as pb

PAGE_SIZE = 1_000


def _all_entries(page: driver_pb2.ScanResponse) -> Iterable[driver_pb2.EntryInfo]:
    return page.entries[:]


class _Pages(Generic[Value]):
    """The state of one scan: the next request, the rest of the page, and the nodes that are missing.

    It is kept here and not in a generator, which an error or a cancellation would end as if it were complete.
    """

    def __init__(self, prefix: str, include_values: bool, values: Values[Value]) -> None:
        self._values, self._include_values = values, include_values
        self._request = pb.ScanRequest(
            prefix=checked_text("prefix", prefix), page_size=PAGE_SIZE, include_values=include_values
        )
        self._token: str | None = ""
        self._entries: deque[driver_pb2.EntryInfo] = deque()
        self.unreachable: tuple[str, ...] = ()
        """Nodes whose entries may be missing so far."""
        self.entries_of: Callable[[driver_pb2.ScanResponse], Iterable[driver_pb2.EntryInfo]] = _all_entries
        """A view with tenants replaces it, to select and rename entries."""

    @property
    def next(self) -> pb.ScanRequest | None:
        """The request for the next page; None after the last one."""
        if self._token is None:
            return None
        request = pb.ScanRequest()
        request.CopyFrom(self._request)
        request.page_token = self._token
        return request

    def add_page(self, page: driver_pb2.ScanResponse) -> None:
        """Accepts a page. Its entries are decoded one at a time as the caller iterates."""
        self._entries.extend(self.entries_of(page))
        self._token = page.next_page_token or None
        self.unreachable = tuple(page.unreachable)

    def _entry_info(self, entry: driver_pb2.EntryInfo) -> EntryInfo[Value]:
        key, absent, collection, expired = entry.key, entry.absent, entry.collection, entry.expired_seconds
        has_value = self._include_values and entry.HasField("value") and not (absent or collection)
        return EntryInfo(
            key,
            entry.value_bytes,
            entry.version,
            entry.ttl_seconds or (0.0 if expired else None),
            entry.age_seconds,
            entry.stale_seconds,
            entry.load_seconds,
            tuple(tags[:]) if (tags := entry.tags) else (),
            absent,
            self._values.read(key, entry.value, None) if has_value else None,
            collection,
            entry.held_bytes,
            expired,
            entry.element_count,
        )


class Scan(_Pages[Value]):
    """Iterates over entries of the cluster, once, with `async for`."""

    def __init__(
        self,
        fetch_page: Callable[[pb.ScanRequest], Awaitable[driver_pb2.ScanResponse]],
        prefix: str,
        include_values: bool,
        values: Values[Value],
    ) -> None:
        super().__init__(prefix, include_values, values)
        self._fetch_page = fetch_page

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> EntryInfo[Value]:
        while not self._entries:
            if (request := self.next) is None:
                raise StopAsyncIteration
            self.add_page(await self._fetch_page(request))
        return self._entry_info(self._entries.popleft())

    async def raw_page(self) -> list[driver_pb2.EntryInfo] | None:
        """Returns the rest of a page as the nodes have sent it, which is faster; None after the last."""
        if not self._entries:
            if (request := self.next) is None:
                return None
            self.add_page(await self._fetch_page(request))
        entries, self._entries = list(self._entries), deque()
        return entries


class SyncScan(_Pages[Value]):
    """Iterates over entries of the cluster, once, with `for`."""

    def __init__(
        self,
        fetch_page: Callable[[pb.ScanRequest], driver_pb2.ScanResponse],
        prefix: str,
        include_values: bool,
        values: Values[Value],
    ) -> None:
        super().__init__(prefix, include_values, values)
        self._fetch_page = fetch_page

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> EntryInfo[Value]:
        while not self._entries:
            if (request := self.next) is None:
                raise StopIteration
            self.add_page(self._fetch_page(request))
        return self._entry_info(self._entries.popleft())
