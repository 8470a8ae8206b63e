"""Generated stubs as callers: unary calls to any node, without retries."""

import random
from collections.abc import Sequence
from types import SimpleNamespace

import grpc

from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub

TIMEOUT_SECONDS = 1.0
_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1_000)]


class StubClient:
    """Adapts grpcio's stubs to the methods of `cacheservice.Client` that STUB_WORKLOADS call."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._channels = [grpc.aio.insecure_channel(address, _OPTIONS) for address in addresses]
        self._stubs = [CacheServiceStub(channel) for channel in self._channels]

    async def aclose(self) -> None:
        for channel in self._channels:
            await channel.close()

    async def get(self, key: str) -> bytes | None:
        response = await random.choice(self._stubs).Get(pb.GetRequest(key=key), timeout=TIMEOUT_SECONDS)
        return response.value if response.outcome == pb.GET_OUTCOME_HIT else None

    async def set(
        self, key: str, value: bytes, ttl: int | None = None, if_absent: bool = False
    ) -> SimpleNamespace:
        request = pb.SetRequest(key=key, value=value, ttl_seconds=ttl or 0)
        if if_absent:
            request.if_absent = True
        response = await random.choice(self._stubs).Set(request, timeout=TIMEOUT_SECONDS)
        return SimpleNamespace(stored=response.outcome == pb.SET_OUTCOME_STORED)

    async def delete(self, key: str) -> None:
        await random.choice(self._stubs).Delete(pb.DeleteRequest(key=key), timeout=TIMEOUT_SECONDS)

    async def incr(self, key: str) -> int:
        request = pb.IncrementRequest(key=key, delta=1)
        return (await random.choice(self._stubs).Increment(request, timeout=TIMEOUT_SECONDS)).value
