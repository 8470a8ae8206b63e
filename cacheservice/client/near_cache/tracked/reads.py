"""Reads through a near cache whose node tracks them."""

import asyncio
from collections.abc import Awaitable
from typing import Any

from cacheservice.client.batching.batch import Deadlines, LeasedRead, Versioned, VersionedReadBatch
from cacheservice.client.batching.router import Operations, Router
from cacheservice.client.near_cache.option import NearCache, cached_prefixes
from cacheservice.client.near_cache.reads import SendRead, as_read, name_of_read
from cacheservice.client.near_cache.tracked.store import Ticket, TrackedStore
from cacheservice.client.near_cache.tracked.watch import NearWatch
from cacheservice.errors import CacheServiceError
from cacheservice.wire.flat import RPC_BY_REQUEST


class TrackedReads:
    """Implements `NearReads`. Keys that it covers are read from their primary, not the nearest node."""

    def __init__(self, option: NearCache, *, nearest: bool) -> None:
        self._nearest = nearest
        self.store = store = TrackedStore(option.max_bytes)
        self._prefixes = cached_prefixes(option)
        self.watch = NearWatch(store, option.prefixes)
        self.copies, self.writing, self.invalidated = store.copies, store.writing, self.watch.clear

    def covers(self, key: str) -> bool:
        return key.startswith(self._prefixes)

    async def read(self, router: Operations, key: str, nearest: bool) -> bytes | None:  # noqa: ARG002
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
            elif isinstance(value, bytes):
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
        ticket = self.store.begin()
        if self.store.take_refresh(key):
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
            elif self.store.take_refresh(key):
                due.append(key)
            else:
                (missing if self.covers(key) else uncovered).append(key)
        if len(found) == len(keys):
            return found
        ticket = self.store.begin()
        try:
            reads = await router.read_for_near_cache(missing, due, uncovered)
        except CacheServiceError as error:
            raise error.with_results(found | error.found, error.failed) from None
        for key, read in reads.items():
            self._keep(key, read, ticket)
        return found | reads

    async def read_collection(self, key: str, request: Any, send: SendRead) -> Any:
        if not (name := name_of_read(request)):
            return await send(key, request)
        if (kept := self.copies.get_response(key, name)) is not None:
            return RPC_BY_REQUEST[type(request)].parse_response(kept)
        ticket, request.for_copy = self.store.begin(), True
        response = await send(key, request)
        request.for_copy = False
        if not response.size:
            self.store.offer_empty(key, name, response.SerializeToString(), ticket)
        elif response.HasField("copy_terms"):
            terms, data = response.copy_terms, response.SerializeToString()
            found = Versioned(data, response.version, terms.ttl_ms, terms.ring_epoch, is_cacheable=True)
            self.store.offer_response(key, name, found, ticket)
        return response

    def _keep(self, key: str, found: LeasedRead, ticket: Ticket) -> None:
        if found.copy is not None and self.covers(key):
            self.store.offer(key, found.copy, ticket)

    async def _read_all(self, router: Operations, keys: list[str], deadlines: Deadlines) -> dict[str, bytes]:
        ticket = self.store.begin()
        reads: dict[str, Versioned]
        try:
            reads = await router.read_many(keys, deadlines, kind=VersionedReadBatch)
        except CacheServiceError as error:
            raise error.with_results(_values(error.found), error.failed) from None
        for key, found in reads.items():
            self.store.offer(key, found, ticket)
        return _values(reads)


def _values(reads: dict[str, Versioned]) -> dict[str, bytes]:
    return {key: read.value for key, read in reads.items() if read.value is not None}
