"""Copies entries from one cluster to another, while programs write to both.

The copy is one more caller that loads missing values (node/shard/leases.py): it takes a key's lease in the
target, reads the entry from the source after that, and writes it with the lease's token. So whatever is
written, removed or invalidated in the target meanwhile wins, and programs that ask for the key wait for the
copy instead of asking their database.

Where the target has an entry, the younger one wins. Versions of two clusters say nothing about that, but ages
do. An entry that changes in the source while it is copied could be taken for older than its copy, because the
ages are not read at the same moment. So the source is asked again a little later, and such an entry is copied
once more.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple, TypeVar

from cacheservice.client import Client
from cacheservice.client.cluster.channel import Backoff
from cacheservice.errors import (
    AnswerTooLarge,
    CacheServiceError,
    DeadlineExceeded,
    InvalidArgument,
    NotReady,
    Overloaded,
    ResourceExhausted,
    Unavailable,
    WrongKind,
)
from cacheservice.tools.importers.source import Position
from cacheservice.tools.importers.tally import KeyTally, reason_of
from cacheservice.tools.importers.writer import release_leases
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status

MAX_PAGE_ENTRIES = 500
MAX_PAGE_BYTES = 1024 * 1024
"""Maximum size of the values that are copied together; the last one may exceed it."""
MAX_PAGES_AT_A_TIME = 4
GIVE_UP_SECONDS = 60.0
"""How long a cluster may not answer."""
CHECKED_AFTER_SECONDS = 0.5
"""Time after which the source is asked whether entries have changed. It doubles each time."""
MAX_CHECKS = 5
"""How often entries are copied again that have changed, or that a node has refused for the moment."""

_PAGES_A_SECOND = 10
"""How many pages there are at least, if the rate is limited."""
_SHORTEST_TTL = 0.001
_TRANSIENT = (Unavailable, DeadlineExceeded, Overloaded, AnswerTooLarge)
_TOKEN = "page_token"
_COPIED, _KEPT = "copied", "kept"
_LOADED_ELSEWHERE = "a program was loading the value"

Response = TypeVar("Response")


class _PositionLost(Exception):
    """The nodes of the source do not know this position any more."""


@dataclass(slots=True)
class _CopiedEntry:
    """What was done about an entry so far."""

    outcome: str = ""
    """_COPIED, _KEPT, or the reason why it could not be copied."""
    source_version: int = 0
    """The version for which that holds; 0 if it has to be tried again."""
    target_version: int = 0


@dataclass(slots=True)
class _Page:
    """Entries that are copied together."""

    position: str
    following: str
    """Position of the next page; empty at the end."""
    keys: dict[str, None]
    """In the order of the source."""
    copies: dict[str, _CopiedEntry] = field(default_factory=dict)

    def lacks(self, entry: pb.EntryInfo) -> bool:
        """Whether this version of an entry of the page is still to be copied."""
        copy = self.copies.get(entry.key)
        return copy is None or entry.version != copy.source_version


class _Place(NamedTuple):
    """What the target has for a key."""

    token: bytes
    """The lease's token; empty if this copy has not got it."""
    is_free: bool
    """Whether there is no entry, and nobody loads one."""
    version: int
    """The entry's version; 0 if there is none."""
    written_by: float
    """The entry was written at this moment or before, by time.monotonic."""


class Copier:
    """One copy. `position` and `tally` always belong together: what they cover is done."""

    def __init__(
        self,
        source: Client,
        target: Client,
        prefix: str = "",
        *,
        start: Position | None = None,
        tally: KeyTally | None = None,
        rate: float | None = None,
    ) -> None:
        """`start` and `tally` are those of an earlier copy that did not finish.

        `rate` limits the number of entries a second.
        """
        self.position = start or {_TOKEN: ""}
        self.tally = tally or KeyTally()
        self.unreachable: tuple[str, ...] = ()
        """Nodes of the source that did not answer. Some of their entries may be missing."""
        self.is_stopped = False
        self.is_complete = False
        self._source = source
        self._target = target
        self._prefix = prefix
        self._seconds_each = 1 / rate if rate else 0.0
        self._page_entries = max(1, min(MAX_PAGE_ENTRIES, round((rate or 1e9) / _PAGES_A_SECOND)))
        self._slots = asyncio.Semaphore(MAX_PAGES_AT_A_TIME)
        self._in_flight: deque[tuple[_Page, asyncio.Task[None]]] = deque()

    def stop(self) -> None:
        """Lets `run` return when the pages in flight are done."""
        self.is_stopped = True

    async def run(self, on_page: Callable[[], None] = lambda: None) -> None:
        """Returns when everything is copied, or after `stop`. Calls `on_page` after each page.

        If the source does not know `position` any more, begins anew; what was copied before then counts once
        more, as kept. Raises the error of a cluster that does not answer for GIVE_UP_SECONDS.
        """
        while True:
            try:
                await self._run(on_page)
                return
            except _PositionLost:
                self.position = {_TOKEN: ""}
            finally:
                tasks = [task for _, task in self._in_flight]
                self._in_flight.clear()
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, on_page: Callable[[], None]) -> None:
        following: str | None = self.position[_TOKEN]
        next_at = time.monotonic()
        while self._in_flight or (following is not None and not self.is_stopped):
            if following is not None and not self.is_stopped:
                next_at = max(next_at, time.monotonic())
                await asyncio.sleep(next_at - time.monotonic())
                async with self._slots:
                    page = await self._page(following)
                self._in_flight.append((page, asyncio.create_task(self._copy_page(page))))
                next_at += len(page.keys) * self._seconds_each
                following = page.following or None
            else:
                await asyncio.wait((self._in_flight[0][1],))
            while self._in_flight and self._in_flight[0][1].done():
                page, task = self._in_flight.popleft()
                task.result()
                self._count(page)
                on_page()

    async def _page(self, position: str) -> _Page:
        listed = await self._list(position, self._page_entries)
        sizes = accumulate((entry.value_bytes for entry in listed.entries), initial=0)
        count = sum(size <= MAX_PAGE_BYTES for _, size in zip(listed.entries, sizes, strict=False))
        if count < len(listed.entries):
            listed = await self._list(position, count)
        return _Page(position, listed.next_page_token, dict.fromkeys(entry.key for entry in listed.entries))

    async def _copy_page(self, page: _Page) -> None:
        left = list(page.keys)
        for check in range(MAX_CHECKS + 1):
            if not left:
                return
            async with self._slots:
                await self._copy(left, page)
            await asyncio.sleep(CHECKED_AFTER_SECONDS * 2**check)
            async with self._slots:
                listed = await self._find(page.keys, page)
            left = [entry.key for entry in listed if page.lacks(entry)]

    async def _copy(self, keys: Sequence[str], page: _Page) -> None:
        """Copies those entries of the page that have these keys."""
        places = await self._places(keys)
        read_at = time.monotonic()
        found = await self._find(keys, page, with_values=True)
        writes: list[tuple[_CopiedEntry, int, pb.SetRequest]] = []
        for entry in found:
            place = places[entry.key]
            copy = page.copies.setdefault(entry.key, _CopiedEntry())
            if isinstance(place, CacheServiceError):
                _refused(copy, entry.version, place)
            elif not (place.version or place.is_free):
                copy.outcome, copy.source_version = _LOADED_ELSEWHERE, 0
            elif request := _request(entry, place, copy, read_at):
                writes.append((copy, entry.version, request))
            else:
                copy.outcome, copy.source_version = _KEPT, entry.version
        used = {request.lease_token for _, _, request in writes}
        unused = {
            key: place.token
            for key, place in places.items()
            if isinstance(place, _Place) and place.token not in used
        }
        await release_leases(self._target.nodes, unused)
        await self._write(writes)

    async def _find(
        self, keys: Collection[str], page: _Page, *, with_values: bool = False
    ) -> list[pb.EntryInfo]:
        """Returns the source's entries with these keys of the page, as far as it still has them.

        New entries may have come between them, and have pushed some to later pages.
        """
        found: list[pb.EntryInfo] = []
        missing, position = set(keys), page.position
        while missing:
            listed = await self._list(position, len(page.keys) * 9 // 8 + 1, with_values=with_values)
            found += [entry for entry in listed.entries if entry.key in missing]
            missing -= {entry.key for entry in listed.entries}
            position = listed.next_page_token
            if not (missing and position) or listed.unreachable:
                break
            # Otherwise a key that was deleted would be looked for to the end.
            results = await _read(self._source, pb.BatchGetRequest(keys=list(missing)))
            missing = {
                key for key, result in results.items() if result.HasField("error") or result.response.version
            }
        return found

    async def _places(self, keys: Sequence[str]) -> dict[str, _Place | CacheServiceError]:
        """Returns what the target has for the keys. Takes the leases of missing and stale values."""
        request = pb.BatchGetRequest(keys=keys, lease=pb.LeaseOptions(spares_origin=True))
        results = await _read(self._target, request)
        now = time.monotonic()
        places: dict[str, _Place | CacheServiceError] = {}
        for key, result in results.items():
            found = result.response
            error = from_status(result.error) if result.HasField("error") else None
            if isinstance(error, WrongKind):
                version = int(error.metadata.get("version", 0))
                age = int(error.metadata.get("age_ms", 0)) / 1_000
                places[key] = _Place(b"", False, version, now - age)
            elif error is not None:
                places[key] = error
            else:
                is_free = not found.version and (bool(found.lease_token) or found.HasField("load_failure"))
                places[key] = _Place(found.lease_token, is_free, found.version, now - found.age_seconds)
        return places

    async def _write(self, writes: Sequence[tuple[_CopiedEntry, int, pb.SetRequest]]) -> None:
        if not writes:
            return
        batch = pb.BatchSetRequest(requests=[request for _, _, request in writes])
        try:
            answer = await answered(
                lambda: self._target.nodes.call(
                    lambda node, timeout: node.cache.BatchSet(batch, timeout=timeout), repeatable=True
                )
            )
        except ResourceExhausted as error:
            # The message is larger than the nodes take.
            if len(writes) == 1:
                _refused(writes[0][0], writes[0][1], error)
            else:
                middle = len(writes) // 2
                await self._write(writes[:middle])
                await self._write(writes[middle:])
            return
        for (copy, version, _), result in zip(writes, answer.results, strict=True):
            written = result.response
            if result.HasField("error"):
                _refused(copy, version, from_status(result.error))
            elif written.outcome == pb.SET_OUTCOME_STORED:
                copy.outcome, copy.source_version, copy.target_version = _COPIED, version, written.version
            elif written.reason == pb.NOT_STORED_REASON_LEASE_UNKNOWN:
                copy.outcome, copy.source_version = "LEASE_UNKNOWN", 0
            else:
                copy.outcome, copy.source_version = _KEPT, version

    async def _list(self, position: str, size: int, *, with_values: bool = False) -> pb.ScanResponse:
        request = pb.ScanRequest(
            prefix=self._prefix, page_size=size, page_token=position, include_values=with_values
        )
        try:
            page = await answered(lambda: self._source.scan_page(request))
        except (InvalidArgument, NotReady) as error:
            if position:
                raise _PositionLost from error
            raise
        self.unreachable = tuple(page.unreachable)
        return page

    def _count(self, page: _Page) -> None:
        for key, copy in page.copies.items():
            if copy.outcome == _COPIED:
                self.tally.imported += 1
            elif copy.outcome == _KEPT:
                self.tally.kept += 1
            else:
                self.tally.leave_out(copy.outcome, key)
        self.position = {_TOKEN: page.following}
        self.is_complete = not page.following


async def answered(call: Callable[[], Awaitable[Response]]) -> Response:
    """Repeats a call until a node answers, for at most GIVE_UP_SECONDS."""
    pauses = Backoff(0.1, 2.0)
    give_up_at = time.monotonic() + GIVE_UP_SECONDS
    while True:
        try:
            return await call()
        except _TRANSIENT:
            if time.monotonic() > give_up_at:
                raise
            await asyncio.sleep(pauses.next())


async def _read(cluster: Client, request: pb.BatchGetRequest) -> dict[str, pb.GetResult]:
    answer = await answered(
        lambda: cluster.nodes.call(
            lambda node, timeout: node.cache.BatchGet(request, timeout=timeout), repeatable=True
        )
    )
    return dict(zip(request.keys, answer.results, strict=True))


def _refused(copy: _CopiedEntry, version: int, error: CacheServiceError) -> None:
    copy.outcome = reason_of(error)
    copy.source_version = 0 if isinstance(error, _TRANSIENT) else version


def _request(entry: pb.EntryInfo, place: _Place, copy: _CopiedEntry, read_at: float) -> pb.SetRequest | None:
    """Returns the write of an entry that was read at `read_at` or later; None if the target keeps its own."""
    request = pb.SetRequest(
        key=entry.key,
        value=entry.value,
        ttl_seconds=entry.ttl_seconds,
        stale_seconds=entry.stale_seconds,
        stale_if_error_seconds=entry.stale_if_error_seconds,
        load_seconds=entry.load_seconds,
        tags=entry.tags,
        absent=entry.absent,
        collection=bool(entry.collection),
    )
    if entry.expired_seconds:
        request.ttl_seconds = _SHORTEST_TTL
        request.stale_seconds = max(0, entry.stale_seconds - entry.expired_seconds)
        request.stale_if_error_seconds = max(0, entry.stale_if_error_seconds - entry.expired_seconds)
    if place.version:
        if place.version != copy.target_version and read_at - entry.age_seconds <= place.written_by:
            return None
        request.if_version = place.version
    elif place.token:
        request.lease_token = place.token
    else:
        request.if_absent = True
    return request
