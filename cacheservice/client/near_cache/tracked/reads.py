"""Reads through a near cache."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from cacheservice.client.batching.batch import Deadlines, LeasedRead, Versioned, VersionedReadBatch
from cacheservice.client.batching.router import Operations, Router
from cacheservice.client.near_cache.tracked.store import (
    ABSENT,
    NearCache,
    NearCacheStore,
    Ticket,
    as_read,
    cached_prefixes,
)
from cacheservice.client.near_cache.tracked.watch import NearWatch
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import CacheServiceError


class NearReads:
    """Serves reads from the near cache, and fills it on a miss.

    Keys that it covers are read from their primary, even if a replica is nearer.
    """

    def __init__(self, option: NearCache, *, is_direct: bool, nearest: bool) -> None:
        self._nearest = nearest
        self.copies = NearCacheStore(option.max_bytes)
        self._prefixes = cached_prefixes(option)
        self.watch = NearWatch(self.copies, option.prefixes, is_direct=is_direct)

    def covers(self, key: str) -> bool:
        return key.startswith(self._prefixes)

    async def read(self, router: Operations, key: str) -> bytes | None:
        """Reads one key from its primary, and offers the result to the near cache."""
        return (await self._read_all(router, [key], router.deadlines())).get(key)

    async def read_many(
        self, router: Operations, keys: list[str], deadlines: Deadlines, *, nearest: bool
    ) -> dict[str, bytes]:
        """Reads distinct keys, from the near cache where possible. Returns the values of the hits."""
        found: dict[str, bytes] = {}
        near: list[str] = []
        uncached: list[str] = []
        for key in keys:
            value = self.copies.get(key)
            if value is None:
                (near if self.covers(key) else uncached).append(key)
            elif value is not ABSENT:
                found[key] = value
        reads: list[Awaitable[dict[str, bytes]]] = []
        if uncached:
            reads.append(router.read_many(uncached, deadlines, nearest=nearest))
        if near:
            reads.append(self._read_all(router, near, deadlines))
        failed: dict[str, CacheServiceError] = {}
        for read in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(read, CacheServiceError) and read.failed:
                failed |= read.failed
                found |= read.found
            elif isinstance(read, BaseException):
                raise read
            else:
                found |= read
        if failed:
            raise next(iter(failed.values())).with_results(found, failed)
        return found

    async def read_leased(self, router: Router, key: str) -> LeasedRead:
        """Returns the near cache's value, or reads the key from a node and asks for its lease on a miss."""
        value = self.copies.get(key, may_load=True)
        if value is not None:
            return as_read(value)
        ticket = self.copies.begin()
        if self.copies.take_refresh(key):
            found = (await router.read_for_near_cache([], [key], []))[key]
        elif self._nearest and self.covers(key):
            found = (await router.read_for_near_cache([key], [], []))[key]
        else:
            found = await router.read_leased(key)
        self._keep(key, found, ticket)
        return found

    async def read_many_leased(self, router: Router, keys: list[str]) -> dict[str, LeasedRead]:
        """Reads distinct keys, from the near cache where possible, and asks for the leases of the misses."""
        found: dict[str, LeasedRead] = {}
        missing: list[str] = []
        due: list[str] = []
        uncovered: list[str] = []
        for key in keys:
            if (value := self.copies.get(key, may_load=True)) is not None:
                found[key] = as_read(value)
            elif self.copies.take_refresh(key):
                due.append(key)
            else:
                (missing if self.covers(key) else uncovered).append(key)
        if len(found) == len(keys):
            return found
        ticket = self.copies.begin()
        try:
            reads = await router.read_for_near_cache(missing, due, uncovered)
        except CacheServiceError as error:
            raise error.with_results(found | error.found, error.failed) from None
        for key, read in reads.items():
            self._keep(key, read, ticket)
        return found | reads

    def _keep(self, key: str, found: LeasedRead, ticket: Ticket) -> None:
        if found.copy is not None and self.covers(key):
            self.copies.offer(key, found.copy, ticket)

    async def _read_all(self, router: Operations, keys: list[str], deadlines: Deadlines) -> dict[str, bytes]:
        ticket = self.copies.begin()
        reads: dict[str, Versioned]
        try:
            reads = await router.read_many(keys, deadlines, kind=VersionedReadBatch)
        except CacheServiceError as error:
            raise error.with_results(_values(error.found), error.failed) from None
        for key, found in reads.items():
            self.copies.offer(key, found, ticket)
        return _values(reads)


def _values(reads: dict[str, Versioned]) -> dict[str, bytes]:
    return {key: read.value for key, read in reads.items() if read.value is not None}


_RESPONSES: Final[dict[type[Any], Any]] = {
    pb.SortedSetRangeRequest: pb.SortedSetRangeResponse,
    pb.SortedSetScoresRequest: pb.SortedSetScoresResponse,
    pb.HashGetRequest: pb.HashGetResponse,
    pb.ListRangeRequest: pb.ListRangeResponse,
    pb.SetContainsRequest: pb.SetContainsResponse,
    pb.SetMembersRequest: pb.SetMembersResponse,
}
_MARKS: Final = {kind: bytes([number]) for number, kind in enumerate(_RESPONSES)}
"""A prefix for each request type, since different types may serialize to the same bytes."""


async def read_collection(
    copies: NearCacheStore, key: str, request: Any, send: Callable[[str, Any], Awaitable[Any]]
) -> Any:
    """Returns the response to a collection read from the near cache, or calls `send` and caches it.

    Responses are stored serialized: their size is known, callers cannot change them, and they do not keep
    their whole batch in memory.
    """
    if not _is_cacheable(request) or request.in_loader:
        return await send(key, request)
    request.for_copy = True
    request_key = _MARKS[type(request)] + request.SerializeToString()
    kept = copies.get_response(key, request_key)
    if kept is not None:
        return _RESPONSES[type(request)].FromString(kept)
    ticket = copies.begin()
    response = await send(key, request)
    if not response.size:
        copies.offer_empty(key, request_key, response.SerializeToString(), ticket)
    elif response.HasField("copy_terms"):
        options, data = response.copy_terms, response.SerializeToString()
        found = Versioned(data, response.version, options.ttl_ms, options.ring_epoch, is_cacheable=True)
        copies.offer_response(key, request_key, found, ticket)
    return response


def _is_cacheable(request: Any) -> bool:
    """Whether the response is deterministic, and depends on no other key.

    The pages of an iteration are not kept: those of one large collection would evict everything else.
    """
    if isinstance(request, pb.SetMembersRequest):
        return not (request.at_random or request.after)
    if isinstance(request, pb.SortedSetRangeRequest):
        return not (request.HasField("values_under") or request.HasField("after"))
    if isinstance(request, pb.HashGetRequest):
        return not request.limit
    if isinstance(request, pb.ListRangeRequest):
        return request.unlimited
    return type(request) in _RESPONSES
