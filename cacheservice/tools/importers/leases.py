"""Gives back the leases that an import or a copy has taken and does not need."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.many import parts
from cacheservice.errors import CacheServiceError
from cacheservice.v1 import cache_pb2 as pb

_RELEASED_AT_A_TIME = 32


async def release_leases(nodes: Nodes, tokens: Mapping[str, bytes]) -> None:
    """Gives leases back, so that nobody waits for them. If nodes do not answer, the leases expire."""

    async def release(key: str, token: bytes) -> None:
        request = pb.ReleaseLeaseRequest(key=key, lease_token=token)
        await nodes.call(
            lambda node, timeout: node.cache.ReleaseLease(request, timeout=timeout), repeatable=True
        )

    held = [(key, token) for key, token in tokens.items() if token]
    with suppress(CacheServiceError):
        for some in parts(held, _RELEASED_AT_A_TIME):
            await asyncio.gather(*(release(key, token) for key, token in some))
