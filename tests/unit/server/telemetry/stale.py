"""Has a node find a stale entry."""

import asyncio

from cacheservice.client import Client
from cacheservice.server.app import NodeServer
from tests.unit.server.serving import address_of

VERIFIED = {"price": {"verify": 1, "verify_grace_seconds": 0.1}}
"""The setting `namespaces` that `find_stale` needs."""


async def find_stale(server: NodeServer, key: str) -> None:
    """Caches an outdated value, and reads it until verification has removed it."""

    async def load(_: str) -> bytes:
        return b"new"

    async with Client(address_of(server), timeout=20) as cache, asyncio.timeout(60):
        await cache.set(key, b"old")
        while await cache.get_or_load(key, load) == b"old":
            pass
