"""A write of many megabytes to a collection arrives intact, and nodes keep few copies of it on the way."""

import tracemalloc
from contextlib import AsyncExitStack
from random import Random
from typing import Any

import pytest
from redis.asyncio import Redis

from cacheservice.limits import BULK_BYTES
from cacheservice.testing import LocalCluster
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.v1.collections_pb2_grpc import CollectionServiceStub
from tests.unit.server.serving import channel_to

SIZE = BULK_BYTES


@pytest.mark.parametrize(
    ("way", "copies"), [("RPUSH", 5.9), ("ListPush", 4.9), ("HashSet", 4.9), ("SetAdd", 5.2)]
)
async def test_copies_of_a_bulk_write(stack: AsyncExitStack, way: str, copies: float) -> None:
    """Counts those of both nodes and the client together, except within protobuf."""
    patient = {f"{name}_timeout_seconds": 60 for name in ("default", "forward", "replication")}
    cluster = await stack.enter_async_context(LocalCluster(2, redis_listen="127.0.0.1:0", **patient))
    clients = [
        await stack.enter_async_context(Redis.from_url(url, socket_timeout=60)) for url in cluster.redis_urls
    ]
    fields = {b"%d" % number: Random(number).randbytes(SIZE // 8) for number in range(8)}
    values = list(fields.values())
    members = {b"%03000d" % number for number in range(SIZE // 3_000 + 1)}
    texts = [member.decode() for member in members]
    for number, server in enumerate(cluster.servers.values()):  # One of the two forwards.
        key, redis = f"{{same}}{number}", clients[number]
        stub: Any = CollectionServiceStub(await channel_to(stack, server))
        tracemalloc.start()
        try:
            if way == "RPUSH":
                await redis.rpush(key, *values)
            elif way == "ListPush":
                await stub.ListPush(pb.ListPushRequest(key=key, elements=values))
            elif way == "SetAdd":
                await stub.SetAdd(pb.SetAddRequest(key=key, members=texts))
            else:
                sent = [pb.HashField(name=name.decode(), value=value) for name, value in fields.items()]
                await stub.HashSet(pb.HashSetRequest(key=key, fields=sent))
            assert tracemalloc.get_traced_memory()[1] < copies * SIZE
        finally:
            tracemalloc.stop()
        if way == "HashSet":
            assert await redis.hgetall(key) == fields
        elif way == "SetAdd":
            assert await redis.smembers(key) == members
        else:
            assert await redis.lrange(key, 0, -1) == values
