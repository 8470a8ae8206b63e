"""Serves the rpc Scan and Redis's SCAN, which list the entries of the whole cluster page by page.

A scan is an export (export.py) of whole entries. Redis's cursor is an integer, too small for an export's page
token, so SCAN visits the nodes one after the other instead. So does a scan with patterns.

After the listing, both visit each member once more, to have it prune (node/replication/orphans.py).

If a node fails, joins or restarts meanwhile, SCAN and KEYS start over. Scan lists all entries again if a node
has ever evicted one, or a majority was missing; the third time, it names a node in `unreachable` instead. A
script that lists keys has run, but fails if they have a new primary. While keys of the namespace are refused,
or a node still reads its snapshot, Scan names a node in `unreachable`, and the others fail.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from xxhash import xxh3_64_intdigest

from cacheservice.driver.v1.driver_pb2 import ScanResponse
from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady, OutcomeUnknown
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.export.entries import EntryPage, Keys
from cacheservice.node.export.exporter import Cursor
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.node import Node
from cacheservice.resp.glob import Glob
from cacheservice.server.codecs import decode
from cacheservice.server.codecs import export as codec
from cacheservice.server.codecs.scan import add_entries, add_keys, take_keys
from cacheservice.server.listing.export import PAGE_BYTES, from_primary, page_timeout_ms
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.v1.cache_pb2 import ScanRequest

T = TypeVar("T")
Place = tuple[str, int]
"""A member, and a position in its store."""

MAX_PATTERNS = 4
MAX_REPEATS = 2
"""Number of times that the rpc starts over. After that, it reports that entries may be missing."""
_CURSOR_DIGITS = 20
_FINGERPRINTS = 1 << 19
"""Number of values that the configuration's fingerprint in an integer cursor can have.

The phase and a position take 23 more bits, so a cursor stays below 2**53 while all nodes together have at
most 2,048 partitions in their stores.
"""


@dataclass(slots=True)
class KeyPage:
    """A page at an integer cursor. It becomes a message only if it is sent."""

    found: Keys = field(default_factory=Keys)
    following: int = 0
    """The next cursor, or within one node the next position; 0 at the end."""
    unreachable: list[str] = field(default_factory=list)
    fingerprint: int = 0


class ClusterScan:
    """Serves pages of the whole cluster's entries, and pages of this node's entries to other nodes."""

    def __init__(self, node: Node, transport: GrpcTransport, max_response_bytes: int) -> None:
        self._node = node
        self._transport = transport
        self._scheduler = node.scheduler
        self._max_bytes = max_response_bytes // 2
        self._page_timeout_ms = page_timeout_ms(node)

    async def page(self, request: ScanRequest, timeout_ms: int) -> ScanResponse:
        """Returns the next page, skipping empty ones for half the timeout. Raises like `from_primary`."""
        if request.patterns:
            return await self._matching_page(request, timeout_ms)
        node, began = self._node, self._node.now_ms()
        deadline = began + timeout_ms * 4 // 5  # Leaves time to tell the caller why.
        if not request.page_token:
            await node.listing.configuration(deadline)
            request.page_token = self._first_token(request)
        page, cursor = ScanResponse(), codec.scan_cursor_of(request)
        while not (cursor.has_more and page.entries):
            if cursor.has_more or not cursor.term:
                page = await from_primary(node, cursor, partial(self._page_of, request), deadline)
            else:
                await self._prune_for(request, cursor, page, deadline)
            if not page.next_page_token or node.now_ms() - began >= timeout_ms // 2:
                break
            request.page_token = page.next_page_token
            cursor = codec.scan_cursor_of(request)
        page.unreachable[:] = sorted({*page.unreachable, *node.lost_nodes()})
        return page

    def _prunes(self, request: ScanRequest) -> bool:
        return not request.read_only and self._node.orphans.may_exist(request.prefix)

    def _first_token(self, request: ScanRequest, repeats: int = 0, missing: tuple[str, ...] = ()) -> str:
        cursor = self._node.exporter.first_cursor(request.prefix)
        cursor.term = self._node.ownership.term if self._prunes(request) else 0
        cursor.repeats, cursor.missing = repeats, missing
        return codec.scan_token_of(cursor)

    async def _prune_for(
        self, request: ScanRequest, cursor: Cursor, page: ScanResponse, deadline: int
    ) -> None:
        """Does a round of pruning, and gives the page the token of what follows.

        A node that has taken over keys after their page may have entries that were neither listed nor pruned.
        """
        node, page.next_page_token = self._node, ""
        page.unreachable[:] = cursor.missing
        following = await self._prune_at(request, cursor.pruning, deadline)
        if cursor.term != node.ownership.term and cursor.may_lack:
            if cursor.repeats < MAX_REPEATS:
                page.next_page_token = self._first_token(request, cursor.repeats + 1, cursor.missing)
            else:
                page.unreachable.extend(node.ownership.configuration.missing_holders() or [node.node_id])
        elif following is not None:
            cursor.pruning = following
            page.next_page_token = codec.scan_token_of(cursor)

    async def prune(self, prefix: str, primary: str, timeout_ms: int) -> None:
        """Prunes for a script that has listed colocated keys on `primary`. Each round has the timeout.

        Raises OutcomeUnknown if that fails, or another node has taken over the keys.
        """
        node, request = self._node, ScanRequest(prefix=prefix)
        place: Place | None = "", 0
        with suppress(NotReady):
            while place is not None:
                place = await self._prune_at(request, place, node.now_ms() + timeout_ms)
        if place is not None or node.ownership.primary_of(prefix) != primary:
            raise OutcomeUnknown("the script has run, but may not have seen all keys, because a node failed")

    async def _prune_at(self, request: ScanRequest, place: Place, deadline: int) -> Place | None:
        _, following = await self._in_any_term(partial(self._visit, request, place, prunes=True), deadline)
        return following

    async def _page_of(self, request: ScanRequest, node_id: str, timeout_ms: int) -> ScanResponse:
        if node_id == self._node.node_id:
            return await self.local_page(request)
        page = await self._transport.scan(node_id, request, timeout_ms)
        await self._scheduler.pause("scan")  # Between decoding the page and encoding it again.
        return page

    async def local_page(self, request: ScanRequest) -> ScanResponse:
        """Returns a page of this node's entries. Raises like `Exporter.fill`."""
        entries, cursor = self._empty_page(request), codec.scan_cursor_of(request)
        node = self._node
        if not request.read_only:
            node.orphans.before_page(request.prefix)
        await node.exporter.fill(cursor, entries)
        if not request.read_only:
            await node.orphans.await_in_flight(request.prefix)
            await node.near_caches.await_recalls(request.prefix)
        cursor.may_lack |= node.may_lack_entries
        response = ScanResponse()
        await self._scheduler.pause("scan")
        while add_entries(response, entries):
            await self._scheduler.pause("scan")
        codec.end_scan_page(response, entries, cursor)
        await self._scheduler.pause("scan")
        return response

    def _empty_page(self, request: ScanRequest) -> EntryPage:
        _, rows = decode.page_of_scan(request)
        compression = self._node.shard.compression
        # Backups and restores hold a page many times over, and may run within a pod's memory limit.
        size = min(PAGE_BYTES, self._max_bytes) if request.include_values else self._max_bytes
        return EntryPage(compression, rows, size, with_values=request.include_values)

    # The integer cursor

    async def _matching_page(self, request: ScanRequest, timeout_ms: int) -> ScanResponse:
        node, token = self._node, request.page_token or "0"
        if not (token.isascii() and token.isdigit() and len(token) <= _CURSOR_DIGITS):
            raise InvalidArgument.of("page_token", "that of the previous page", "another one")
        _matcher(request)  # `page_at` would take its error for that of a node.
        _, request.page_size = decode.page_of_scan(request)
        page = await self.page_at(int(token), request, timeout_ms * 4 // 5)
        # Volatile entries of lost nodes are gone, but the others may return with their disks.
        if node.namespaces.of(request.prefix).guarantee is not Guarantee.VOLATILE:
            page.unreachable.extend(node.lost_nodes())
        return await self._response_of(page)

    async def _response_of(self, page: KeyPage) -> ScanResponse:
        response = ScanResponse(
            next_page_token=str(page.following or ""),
            unreachable=page.unreachable,
            fingerprint=page.fingerprint,
        )
        while add_keys(response, page.found):
            await self._scheduler.pause("scan")
        return response

    async def _key_page_of(self, response: ScanResponse) -> KeyPage:
        page = KeyPage(following=int(response.next_page_token or 0), unreachable=list(response.unreachable))
        while take_keys(response, page.found):
            await self._scheduler.pause("scan")
        return page

    async def page_at(self, cursor: int, request: ScanRequest, timeout_ms: int) -> KeyPage:
        """Returns the page at an integer cursor; 0 is the first.

        A cursor has room only for a node, a position, and a fingerprint of the configuration. If
        that has changed, the scan starts over. So entries may repeat, but no node is ever skipped.
        Each page has that `fingerprint`. The keys are those of fresh entries, and may be a few more than
        `page_size`.

        Raises NotReady if a node neither responds nor is excluded in time, or while keys are refused.
        A `read_only` scan leaves refused cached keys out instead, because those are about to miss.
        """
        try:
            return await self._in_any_term(
                partial(self._page_in, cursor, request), self._node.now_ms() + timeout_ms
            )
        except NotReady:
            if self._node.ownership.is_serving():
                self._check_served(request)  # Names the cause, if it is that.
            raise

    def _check_served(self, request: ScanRequest) -> None:
        if self._node.listing.has_refused_keys(request.prefix, ignores_cached=request.read_only):
            raise NotReady("keys cannot be listed while some are refused; see `cacheservice status`")

    async def _in_any_term(self, work: Callable[[Configuration, int], Awaitable[T]], deadline: int) -> T:
        """Returns `work(configuration, deadline)`, and repeats it after failures. Raises NotReady."""
        node = self._node
        while True:
            try:
                configuration = await node.listing.configuration(deadline)
            except NotReady:
                # An excluded node soon rejoins, and a Redis client cannot turn to another one.
                is_in_ring = any(each.node_id == node.node_id for each in node.ring.members)
                if is_in_ring and await node.listing.wait(deadline):
                    continue
                raise
            try:
                return await work(configuration, deadline)
            except PeerUnreachable, CacheServiceError:
                if configuration.term == node.ownership.term and not await node.listing.wait(deadline):
                    raise NotReady("a node did not list its keys in time; try again") from None

    async def _page_in(
        self,
        cursor: int,
        request: ScanRequest,
        configuration: Configuration,
        deadline: int,
    ) -> KeyPage:
        """Fills a page from as many nodes as it takes, for half of the time left."""
        names, term = sorted(configuration.members), configuration.term
        fingerprint = xxh3_64_intdigest(f"{term}:{configuration.first_version}".encode()) % _FINGERPRINTS or 1
        place = cursor // _FINGERPRINTS if cursor % _FINGERPRINTS == fingerprint else 0
        (position, index), phase = divmod(place // 2, len(names)), place % 2
        name, phases = names[index], 2 if self._prunes(request) else 1
        self._check_served(request)
        page, until = KeyPage(fingerprint=fingerprint), (self._node.now_ms() + deadline) // 2
        while phase < phases and (phase or len(page.found.keys) < request.page_size):
            part, following = await self._visit(
                request, (name, position), configuration, deadline, prunes=phase > 0
            )
            page.found.extend(part.found)
            page.unreachable.extend(part.unreachable)
            name, position = following or (names[0], 0)
            phase += following is None
            if position or self._node.now_ms() >= until:
                break
        if phase < phases:
            place = (position * len(names) + names.index(name)) * 2 + phase
            page.following = place * _FINGERPRINTS + fingerprint
        return page

    async def _visit(
        self, request: ScanRequest, place: Place, configuration: Configuration, deadline: int, *, prunes: bool
    ) -> tuple[KeyPage, Place | None]:
        """Gets a page of the first member from `place` on, which may take half of the time left.

        Returns the page and the next place; None after the last member.
        """
        names = sorted(each for each in configuration.members if each >= place[0])
        if not names:
            return KeyPage(), None
        term, position = configuration.term, place[1] if names[0] == place[0] else 0
        timeout_ms = max(1, min(self._page_timeout_ms, (deadline - self._node.now_ms()) // 2))
        if names[0] == self._node.node_id:
            page = await self._local_keys(request, term, position, timeout_ms, prunes=prunes)
        else:
            sent = await self._transport.scan(names[0], request, timeout_ms, term, position, prunes=prunes)
            page = await self._key_page_of(sent)
        if page.following:
            return page, (names[0], page.following)
        return page, (names[1], 0) if names[1:] else None

    async def local_page_at(
        self, request: ScanRequest, term: int, position: int, timeout_ms: int, *, prunes: bool = False
    ) -> ScanResponse:
        """Returns a page of this node's entries in `term`. `next_page_token` is a position in decimal.

        With `prunes`, it does a round of pruning instead.
        """
        page = await self._local_keys(request, term, position, timeout_ms, prunes=prunes)
        return await self._response_of(page)

    async def _local_keys(
        self, request: ScanRequest, term: int, position: int, timeout_ms: int, *, prunes: bool
    ) -> KeyPage:
        (prefix, rows), listing, page = decode.page_of_scan(request), self._node.listing, KeyPage()
        await listing.configuration(self._node.now_ms() + timeout_ms // 2)
        orphans = self._node.orphans
        if prunes:
            await self._node.near_caches.await_recalls(prefix)  # A script's listing has no pages.
            return KeyPage(following=await orphans.prune(prefix, term, position, timeout_ms))
        if self._node.shard.is_restoring(prefix) and await listing.is_primary_of_any(prefix):
            page.unreachable.append(self._node.node_id)
        matches = _matcher(request) if request.patterns else None
        if not request.read_only:
            orphans.before_page(prefix)
        tags, loaded_ms = request.tags[:], decode.loaded_within_ms(request)
        is_sample = request.read_only and not (tags or loaded_ms)  # The others repeat an invalidation.
        page.following = await listing.fill(
            page.found,
            prefix,
            term,
            position,
            rows,
            self._max_bytes,
            matches,
            tags,
            loaded_ms,
            is_sample=is_sample,
        )
        if not request.read_only:
            await orphans.await_in_flight(prefix)
        if not is_sample:
            await self._node.near_caches.await_recalls(prefix)
        return page


def _matcher(request: ScanRequest) -> Callable[[str], bool]:
    """Returns the test whether a key matches any of the request's patterns. Raises InvalidArgument."""
    if len(request.patterns) > MAX_PATTERNS:
        raise InvalidArgument.of("patterns", f"at most {MAX_PATTERNS}", str(len(request.patterns)))
    if request.include_values:
        raise InvalidArgument.of("include_values", "false with patterns", "true")
    decode.loaded_within_ms(request)
    if request.tags:  # The store's index finds them.
        prefix: str = request.prefix
        return lambda key: key.startswith(prefix)
    tests = [Glob(pattern.encode()).matches for pattern in request.patterns]

    def matches(key: str) -> bool:
        name = key.encode()
        for test in tests:  # noqa: SIM110
            if test(name):
                return True
        return False

    return matches
