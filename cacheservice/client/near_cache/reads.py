"""Reads through a near cache."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cacheservice.client.batching.batch import Times
from cacheservice.client.batching.reads import LeasedRead, Versioned, VersionedReadBatch
from cacheservice.client.batching.router import Router
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.near_cache.copies import Copies, NearCache, Ticket, kept_prefixes
from cacheservice.client.near_cache.watch import NearWatch
from cacheservice.errors import CacheServiceError


class NearReads:
    """Reads that look for a copy first, and keep copies of what the nodes return.

    Keys of which copies are kept are read from their primary, even if a replica is nearer.
    """

    def __init__(self, option: NearCache, nodes: Nodes, differs: Callable[[str, int], None]) -> None:
        self.copies = Copies(option.max_bytes)
        self._prefixes = kept_prefixes(option)
        self.watch = NearWatch(nodes, option.prefixes, self.copies, differs)

    def keeps(self, key: str) -> bool:
        return key.startswith(self._prefixes)

    async def read(self, router: Router, key: str) -> bytes | None:
        """Reads one key of which copies are kept."""
        return (await self._read_all(router, [key], router.times())).get(key)

    async def read_many(
        self, router: Router, keys: list[str], times: Times, *, nearest: bool
    ) -> dict[str, bytes]:
        """Reads distinct keys; returns the values of those that have one."""
        found: dict[str, bytes] = {}
        near: list[str] = []
        far: list[str] = []
        for key in keys:
            value = self.copies.get(key)
            if value is not None:
                found[key] = value
            else:
                (near if self.keeps(key) else far).append(key)
        reads: list[Awaitable[dict[str, bytes]]] = []
        if far:
            reads.append(router.read_many(far, times, nearest=nearest))
        if near:
            reads.append(self._read_all(router, near, times))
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
            raise next(iter(failed.values())).beside(found, failed)
        return found

    async def read_leased(self, router: Router, key: str) -> LeasedRead:
        """Reads the key for a caller that would load a missing value."""
        value = self.copies.get(key)
        if value is not None:
            return LeasedRead(value, is_answer=True)
        ticket = self.copies.begin()
        found = await router.read_leased(key)
        self._keep(key, found, ticket)
        return found

    async def read_many_leased(self, router: Router, keys: list[str]) -> dict[str, LeasedRead]:
        """Like `read_leased`, for distinct keys."""
        kept = {key: value for key in keys if (value := self.copies.get(key)) is not None}
        found = {key: LeasedRead(value, is_answer=True) for key, value in kept.items()}
        ticket = self.copies.begin()
        far = [key for key in keys if key not in kept]
        try:
            reads = await router.read_many_leased(far) if far else {}
        except CacheServiceError as error:
            raise error.beside(found | error.found, error.failed) from None
        for key, read in reads.items():
            self._keep(key, read, ticket)
        return found | reads

    def _keep(self, key: str, found: LeasedRead, ticket: Ticket | None) -> None:
        if found.copy is not None and self.keeps(key):
            self.copies.offer(key, found.copy, ticket)

    async def _read_all(self, router: Router, keys: list[str], times: Times) -> dict[str, bytes]:
        ticket = self.copies.begin()
        reads: dict[str, Versioned]
        try:
            reads = await router.read_many(keys, times, kind=VersionedReadBatch)
        except CacheServiceError as error:
            values = {key: read.value for key, read in error.found.items()}
            raise error.beside(values, error.failed) from None
        for key, found in reads.items():
            self.copies.offer(key, found, ticket)
        return {key: found.value for key, found in reads.items()}
