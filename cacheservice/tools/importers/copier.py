"""Copies entries from one cluster to another, while applications write to both.

The copier acts as a loader (node/loading/leases.py): it takes a key's lease in the target, then reads the
source, and writes with the lease token. So concurrent writes, deletes and invalidations in the target win,
and readers wait for the copy instead of querying their database.

If both clusters have a key, the younger entry wins; versions of different clusters are not comparable. The
two ages are not read at the same instant, so the source is checked again shortly afterwards, and changed
entries are copied again.

A key that the target has deleted looks like one that was never copied. So entries that are older than an
earlier complete copy are passed over (copy_history.py). A finished job must not come back even after an
incomplete one, so journaled, strict and noeviction namespaces of either cluster are skipped unless named.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

from cacheservice.client import Client
from cacheservice.client.cluster.placement import is_among
from cacheservice.client.pacer import Pacer, batch_size
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady, ResourceExhausted, WrongKind
from cacheservice.keys import namespace_of
from cacheservice.tools.importers.arrivals import Arrival, Arrivals, arrival
from cacheservice.tools.importers.copy_history import HISTORY_KEY, CompleteCopy
from cacheservice.tools.importers.retries import RETRIED, call_with_retries
from cacheservice.tools.importers.source import Position
from cacheservice.tools.importers.tally import KeyTally, reason_of
from cacheservice.tools.importers.uploads import upload
from cacheservice.tools.importers.writer import release_leases, renewing
from cacheservice.tools.listed_entries import write_of
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cluster_pb2 import KeySet
from cacheservice.wire.status import from_status

MAX_PAGE_ENTRIES = 500
MAX_PAGE_BYTES = 1024 * 1024
"""Maximum size of the values that are copied together; the last one may exceed it."""
MAX_PAGES_AT_A_TIME = 4
RECHECK_SECONDS = 0.5
"""Initial delay before copied entries are checked for changes in the source. It doubles with each check."""
MAX_CHECKS = 5
"""Maximum number of retries for an entry that changed, or whose write failed with a transient error."""
MAX_SKIPPED_NAMES = 100

_MIN_TTL_SECONDS = 0.001
_TOKEN, _BEGAN = "page_token", "began"
_COPIED, _KEPT = "copied", "kept"
_LOADED_ELSEWHERE = "a program was loading the value"


class _PositionLost(Exception):
    """The source cluster does not accept the scan's page token."""


@dataclass(slots=True)
class _CopiedEntry:
    """Progress of copying one entry."""

    outcome: str = ""
    """_COPIED, _KEPT, or the reason why it could not be copied."""
    source_version: int = 0
    """Source version to which the outcome applies; 0 if the entry needs a retry."""
    target_version: int = 0
    arrival: Arrival | None = None


@dataclass(slots=True)
class _Page:
    """One page of the source scan, whose entries are copied as a batch."""

    position: str
    next_token: str
    """Position of the next page; empty at the end."""
    keys: dict[str, None]
    """The page's keys, as an ordered set in scan order."""
    settled: set[str]
    """Those of them that have not been written since a complete copy of them began."""
    copies: dict[str, _CopiedEntry] = field(default_factory=dict)

    def needs_copy(self, entry: driver_pb2.EntryInfo) -> bool:
        """Whether this version of an entry of the page is still to be copied."""
        copy = self.copies.get(entry.key)
        return copy is None or entry.version != copy.source_version


class _TargetState(NamedTuple):
    """A key's entry and lease in the target cluster."""

    token: bytes
    """The lease token; empty if the copier does not hold the lease."""
    is_free: bool
    """Whether there is no entry, and nobody loads one."""
    version: int
    """The entry's version; 0 if there is none."""
    written_by: float
    """The entry was written at this moment or before, by time.monotonic."""


class Copier:
    """Copies the entries with a key prefix between two clusters.

    `position` and `tally` cover only completed pages, so they can be saved together as a checkpoint.
    """

    def __init__(
        self,
        source: Client,
        target: Client,
        prefix: str = "",
        *,
        start: Position | None = None,
        tally: KeyTally | None = None,
        rate: float | None = None,
        all_namespaces: bool = False,
        arrivals: Arrivals | None = None,
        earlier: Sequence[CompleteCopy] = (),
    ) -> None:
        """`start` and `tally` resume an interrupted copy. `rate` limits the entries per second.

        `earlier` are complete copies from the same source. What they have covered counts as kept.
        """
        self.position = start or {_TOKEN: "", _BEGAN: time.time()}
        self.began = time.monotonic() - (time.time() - self.position.get(_BEGAN, 0.0))
        """When the copy began, also if it was resumed since, by time.monotonic."""
        self.since: float | None = None
        """When the latest earlier copy began whose entries this run has passed over, by time.monotonic."""
        self.tally = tally or KeyTally()
        self.unreachable: tuple[str, ...] = ()
        """Unreachable nodes of the source, whose entries may be missing from the copy."""
        self.skipped: set[str] = set()
        """Up to MAX_SKIPPED_NAMES namespaces whose entries this run has counted as `not_selected`."""
        self.is_stopped = False
        self.is_complete = False
        self._source = source
        self._target = target
        self._prefix = prefix
        self._all_namespaces = all_namespaces
        self._arrivals = arrivals
        self._earlier = earlier
        self._retained: list[KeySet] = []
        self._pacer = Pacer(rate)
        self._page_entries = batch_size(rate, MAX_PAGE_ENTRIES)
        self._slots = asyncio.Semaphore(MAX_PAGES_AT_A_TIME)
        self._in_flight: deque[tuple[_Page, asyncio.Task[None]]] = deque()

    def stop(self) -> None:
        """Lets `run` return when the pages in flight are done."""
        self.is_stopped = True

    async def run(self, on_page: Callable[[], None] = lambda: None) -> None:
        """Copies until the scan ends or `stop` is called. Calls `on_page` after each page.

        If the source rejects `position`, the scan restarts, and entries already copied are counted again as
        kept. Raises CacheServiceError if a cluster is unavailable for a minute.
        """
        self._retained = [
            (await call_with_retries(each.nodes.topology)).retained_keys
            for each in (self._source, self._target)
        ]
        while True:
            try:
                await self._run(on_page)
                return
            except _PositionLost:
                self.position = self.position | {_TOKEN: ""}
            finally:
                tasks = [task for _, task in self._in_flight]
                self._in_flight.clear()
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, on_page: Callable[[], None]) -> None:
        next_token: str | None = self.position[_TOKEN]
        while self._in_flight or (next_token is not None and not self.is_stopped):
            if next_token is not None and not self.is_stopped:
                async with self._slots:
                    page = await self._page(next_token)
                await self._pacer.wait(len(page.keys))
                self._in_flight.append((page, asyncio.create_task(self._copy_page(page))))
                next_token = page.next_token or None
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
        now = time.monotonic()
        ages = {entry.key: entry.age_seconds for entry in listed.entries if entry.key != HISTORY_KEY}
        settled = set()
        for key, age in ages.items() if self._earlier else ():
            if now - age < (began := self._last_copied(key)) and not self._skips(key):
                settled.add(key)
                self.since = began if self.since is None else max(self.since, began)
        return _Page(position, listed.next_page_token, dict.fromkeys(ages), settled)

    def _last_copied(self, key: str) -> float:
        """Returns when the last complete copy began that has selected the key."""
        return max(
            (
                each.began
                for each in self._earlier
                if key.startswith(each.prefix) and not self._is_spared(key, each.prefix, each.all_namespaces)
            ),
            default=-math.inf,
        )

    def is_retained(self, key: str) -> bool:
        """Whether the key's namespace is journaled, strict or noeviction in either cluster."""
        return any(is_among(key, each) for each in self._retained)

    def _skips(self, key: str) -> bool:
        return self._is_spared(key, self._prefix, self._all_namespaces)

    def _is_spared(self, key: str, prefix: str, all_namespaces: bool) -> bool:
        is_named = bool(prefix) and namespace_of(f"{prefix}:") == namespace_of(key)
        return not (is_named or all_namespaces) and self.is_retained(key)

    async def _copy_page(self, page: _Page) -> None:
        left = selected = [key for key in page.keys if not (key in page.settled or self._skips(key))]
        for check in range(MAX_CHECKS + 1):
            if not left:
                return
            async with self._slots:
                await self._copy(left, page)
            await asyncio.sleep(RECHECK_SECONDS * 2**check)
            async with self._slots:
                listed = await self._find(selected, page)
            left = [entry.key for entry in listed if page.needs_copy(entry)]

    async def _copy(self, keys: Sequence[str], page: _Page) -> None:
        """Makes one attempt to copy the keys, and records the outcomes in `page`."""
        states = await self._read_target(keys)
        read_at = time.monotonic()
        found = await self._find(keys, page, with_values=True)
        writes: list[tuple[_CopiedEntry, int, driver_pb2.SetRequest]] = []
        large: list[tuple[driver_pb2.EntryInfo, _TargetState]] = []
        for entry in found:
            state = states[entry.key]
            copy = page.copies.setdefault(entry.key, _CopiedEntry())
            copy.arrival = None if entry.expired_seconds else arrival(entry.key, entry.ttl_seconds)
            if isinstance(state, CacheServiceError):
                _record_error(copy, entry.version, state)
            elif not (state.version or state.is_free):
                copy.outcome, copy.source_version = _LOADED_ELSEWHERE, 0
            elif (request := _request(entry, state, copy, read_at)) is None:
                copy.outcome, copy.source_version = _KEPT, entry.version
            elif entry.pieces_token:
                large.append((entry, state))
            else:
                writes.append((copy, entry.version, request))
        tokens = {entry.key: state.token for entry, state in large}
        used = {request.lease_token for _, _, request in writes} | set(tokens.values())
        unused = {
            key: state.token
            for key, state in states.items()
            if isinstance(state, _TargetState) and state.token not in used
        }
        await release_leases(self._target.nodes, unused)
        with renewing(self._target.nodes, tokens):
            await self._write(writes)
            for entry, state in large:
                copy = page.copies[entry.key]
                try:
                    await self._copy_large(entry.pieces_token, state, copy)
                except CacheServiceError as error:
                    _record_error(copy, entry.version, error)
                if not copy.outcome:
                    del page.copies[entry.key]
                await release_leases(self._target.nodes, {entry.key: state.token})

    async def _copy_large(self, token: str, state: _TargetState, copy: _CopiedEntry) -> None:
        """Copies a collection in pieces. It records no outcome if that is gone from the source."""
        read_at = time.monotonic()
        first = await self._piece(token)
        for entry in first.entries:
            request = _request(entry, state, copy, read_at)
            if request is None:
                copy.outcome, copy.source_version = _KEPT, entry.version
            elif not entry.HasField("piece"):
                await self._write([(copy, entry.version, request)])
            elif done := await upload(self._target, request, self._pieces(first), entry.piece.contents_bytes):
                _record_outcome(copy, entry.version, done)

    async def _pieces(self, page: driver_pb2.ScanResponse) -> AsyncIterator[bytes]:
        """Yields the piece of this page and those that follow. Raises NotReady if their version is lost."""
        yield page.entries[0].value
        while page.next_page_token:
            page = await self._piece(page.next_page_token)
            if not (page.entries and page.entries[0].piece.first_element):
                raise NotReady("the source has lost the version of a collection that was being copied")
            yield page.entries[0].value

    async def _piece(self, token: str) -> driver_pb2.ScanResponse:
        request = pb.ScanRequest(prefix=self._prefix, page_token=token, include_values=True, read_only=True)
        return await self._scan(request)

    async def _find(
        self, keys: Collection[str], page: _Page, *, with_values: bool = False
    ) -> list[driver_pb2.EntryInfo]:
        """Rescans the source from the page's position, and returns the entries of `keys` that still exist.

        New entries may have pushed some of them to later pages.
        """
        found: list[driver_pb2.EntryInfo] = []
        missing, position = set(keys), page.position
        while missing:
            listed = await self._list(position, len(page.keys) * 9 // 8 + 1, with_values=with_values)
            found += [entry for entry in listed.entries if entry.key in missing]
            missing -= {entry.key for entry in listed.entries}
            position = listed.next_page_token
            if not (missing and position) or listed.unreachable:
                break
            # Drop deleted keys, or the search for them would scan the whole cluster.
            results = await _read(self._source, driver_pb2.BatchGetRequest(keys=list(missing)))
            missing = {
                key for key, result in results.items() if result.HasField("error") or result.response.version
            }
        return found

    async def _read_target(self, keys: Sequence[str]) -> dict[str, _TargetState | CacheServiceError]:
        """Returns each key's state in the target, and takes the leases of missing and stale entries."""
        request = driver_pb2.BatchGetRequest(keys=keys, lease=driver_pb2.LeaseOptions(spares_origin=True))
        results = await _read(self._target, request)
        now = time.monotonic()
        states: dict[str, _TargetState | CacheServiceError] = {}
        for key, result in results.items():
            found = result.response
            error = from_status(result.error) if result.HasField("error") else None
            if isinstance(error, WrongKind):
                version = int(error.metadata.get("version", 0))
                age = int(error.metadata.get("age_ms", 0)) / 1_000
                states[key] = _TargetState(b"", False, version, now - age)
            elif error is not None:
                states[key] = error
            else:
                is_free = not found.version and (bool(found.lease_token) or found.HasField("load_failure"))
                states[key] = _TargetState(found.lease_token, is_free, found.version, now - found.age_seconds)
        return states

    async def _write(self, writes: Sequence[tuple[_CopiedEntry, int, driver_pb2.SetRequest]]) -> None:
        if not writes:
            return
        batch = driver_pb2.BatchSetRequest(requests=[request for _, _, request in writes])
        try:
            response = await call_with_retries(
                lambda: self._target.nodes.call(
                    lambda node, timeout: node.driver.BatchSet(batch, timeout=timeout), idempotent=True
                )
            )
        except ResourceExhausted as error:
            # The request exceeds the target's max_message_bytes.
            if len(writes) == 1:
                _record_error(writes[0][0], writes[0][1], error)
            else:
                middle = len(writes) // 2
                await self._write(writes[:middle])
                await self._write(writes[middle:])
            return
        for (copy, version, _), result in zip(writes, response.results, strict=True):
            if result.HasField("error"):
                _record_error(copy, version, from_status(result.error))
            else:
                _record_outcome(copy, version, result.response)

    async def _list(self, position: str, size: int, *, with_values: bool = False) -> driver_pb2.ScanResponse:
        request = pb.ScanRequest(
            prefix=self._prefix,
            page_size=size,
            page_token=position,
            include_values=with_values,
            read_only=True,
        )
        try:
            return await self._scan(request)
        except InvalidArgument as error:
            if position:
                raise _PositionLost from error
            raise

    async def _scan(self, request: pb.ScanRequest) -> driver_pb2.ScanResponse:
        page = await call_with_retries(lambda: self._source.scan_page(request))
        self.unreachable = tuple(sorted({*self.unreachable, *page.unreachable}))
        return page

    def _count(self, page: _Page) -> None:
        for key in filter(self._skips, page.keys):
            self.tally.not_selected += 1
            if len(self.skipped) < MAX_SKIPPED_NAMES:
                self.skipped.add(namespace_of(key))
        self.tally.kept += len(page.settled)
        for key, copy in page.copies.items():
            if copy.outcome == _COPIED:
                self.tally.imported += 1
            elif copy.outcome == _KEPT:
                self.tally.kept += 1
            else:
                self.tally.leave_out(copy.outcome, key)
        if self._arrivals is not None:
            there = [copy for copy in page.copies.values() if copy.outcome in (_COPIED, _KEPT)]
            self._arrivals.add([copy.arrival for copy in there if copy.arrival is not None])
        self.position = self.position | {_TOKEN: page.next_token}
        self.is_complete = not page.next_token


async def _read(cluster: Client, request: driver_pb2.BatchGetRequest) -> dict[str, driver_pb2.GetResult]:
    response = await call_with_retries(
        lambda: cluster.nodes.call(
            lambda node, timeout: node.driver.BatchGet(request, timeout=timeout), idempotent=True
        )
    )
    return dict(zip(request.keys, response.results, strict=True))


def _record_outcome(copy: _CopiedEntry, version: int, written: driver_pb2.SetResponse) -> None:
    if written.outcome == pb.SET_OUTCOME_STORED:
        copy.outcome, copy.source_version, copy.target_version = _COPIED, version, written.version
    elif written.reason == driver_pb2.NOT_STORED_REASON_LEASE_UNKNOWN:
        copy.outcome, copy.source_version = "LEASE_UNKNOWN", 0
    else:
        copy.outcome, copy.source_version = _KEPT, version


def _record_error(copy: _CopiedEntry, version: int, error: CacheServiceError) -> None:
    copy.outcome = reason_of(error)
    copy.source_version = 0 if isinstance(error, RETRIED) else version


def _request(
    entry: driver_pb2.EntryInfo, state: _TargetState, copy: _CopiedEntry, read_at: float
) -> driver_pb2.SetRequest | None:
    """Builds the conditional write that copies an entry; None if the target's entry is newer.

    `read_at` is the monotonic time just before the entry was read from the source.
    """
    request = write_of(entry)
    if entry.expired_seconds:
        request.ttl_seconds = _MIN_TTL_SECONDS
        request.stale_seconds = max(0, entry.stale_seconds - entry.expired_seconds)
        request.stale_if_error_seconds = max(0, entry.stale_if_error_seconds - entry.expired_seconds)
    if state.version:
        if state.version != copy.target_version and read_at - entry.age_seconds <= state.written_by:
            return None
        request.if_version = state.version
    elif state.token:
        request.lease_token = state.token
    else:
        request.if_absent = True
    return request
