"""Sends many large writes at once."""

import asyncio
from collections import Counter
from typing import Any

import grpc

from cacheservice.errors import Overloaded
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.grpcio import from_rpc_error

LARGE = bytes(8_000_000)


async def write_at_a_time(address: str, count: int) -> Counter[str]:
    """Sends so many writes of 8 MB; returns how many were done, and how many refused with which error."""
    seen: Counter[str] = Counter()
    options = [("grpc.max_send_message_length", -1)]
    async with grpc.aio.insecure_channel(address, options=options) as channel:
        cache: Any = CacheServiceStub(channel)

        async def write(number: int) -> None:
            try:
                await cache.Set(pb.SetRequest(key=f"large:{number}", value=LARGE))
            except grpc.aio.AioRpcError as failure:
                error = from_rpc_error(failure)
                if isinstance(error, Overloaded):
                    assert int(error.metadata["retry_after_ms"]) > 0
                seen[type(error).__name__] += 1
            else:
                seen["done"] += 1

        await asyncio.gather(*map(write, range(count)))
    return seen
