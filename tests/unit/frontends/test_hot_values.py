"""Many callers read one key, through each front end."""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cacheservice import Client, Tls
from cacheservice.errors import PermissionDenied
from cacheservice.limits import BYTES_PER_TURN
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2 import StatsRequest
from tests.certificates import NAME, Authority, settings_of
from tests.unit.frontends.resp.clients import RedisCluster, redis_cluster

READERS = 12


async def readers(
    kind: str, cluster: RedisCluster, node: int, stack: AsyncExitStack
) -> list[Callable[[], Awaitable[Any]]]:
    """Returns functions that read the key "a", each through a connection of its own to the node."""
    address = cluster.addresses[node]

    async def reader() -> Callable[[], Awaitable[Any]]:
        if kind == "redis":
            redis = await cluster.connect(f"n{node + 1}")
            return lambda: redis("GET a")
        cache: Client = await stack.enter_async_context(Client(address, routing="proxy", timeout=60))

        async def unary() -> Any:
            return (await cache.nodes.at(address).cache.Get(pb.GetRequest(key="a"))).value

        return unary if kind == "stub" else lambda: cache.get("a")

    reads = [await reader() for _ in range(READERS)]
    await asyncio.gather(*[read() for read in reads])
    return reads


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["redis", "stub", "client"])
async def test_forwarded_reads_share_rows(kind: str, stack: AsyncExitStack) -> None:
    cluster = await stack.enter_async_context(redis_cluster(2))
    cache: Client = await stack.enter_async_context(Client(cluster.addresses, timeout=60))
    value = b"large" * 10_000
    await cache.set("a", value)
    primary = int((await cache.lookup("a")).served_by == "n2")
    reads = await readers(kind, cluster, 1 - primary, stack)
    stats = cache.nodes.at(cluster.addresses[primary]).admin.Stats
    before = (await stats(StatsRequest())).hits
    assert await asyncio.gather(*[read() for read in reads]) == [value] * READERS
    assert (await stats(StatsRequest())).hits - before < READERS


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["redis", "client"])
async def test_large_replies_leave_turns_to_others(kind: str, stack: AsyncExitStack) -> None:
    cluster = await stack.enter_async_context(redis_cluster())
    reads, value = await readers(kind, cluster, 0, stack), bytes(BYTES_PER_TURN)
    await (await cluster.connect())(["SET", "a", value])
    tasks = [asyncio.ensure_future(read()) for read in reads]
    counts = {0}
    while READERS not in counts:
        await asyncio.sleep(0)
        counts.add(sum(task.done() for task in tasks))
    assert [task.result() == value for task in tasks] == [True] * READERS
    assert len(counts) > READERS // 2, counts


@pytest.mark.slow
async def test_a_caller_without_the_right_shares_no_row(tmp_path: Path, stack: AsyncExitStack) -> None:
    tls, access = Authority().issue(tmp_path / "node"), tmp_path / "access.toml"
    rules = f'nodes.certificates = ["{NAME}"]\n'
    for name in ("shop", "blog"):
        (tmp_path / name).write_text(name)
        rules += f'[applications.{name}]\nread = ["{name}:"]\nwrite = ["{name}:"]\n'
        rules += f'tokens = ["sha256:{hashlib.sha256(name.encode()).hexdigest()}"]\n'
    access.write_text(rules)
    settings = {"access_file": access, "tls_client_auth": "optional", **settings_of(tls)}
    cluster = await stack.enter_async_context(redis_cluster(2, **settings))
    clients: list[Client] = []
    for address in cluster.addresses:
        for name in ("shop", "blog"):
            client: Client = Client(
                address, routing="proxy", timeout=60, tls=Tls(tls.ca, token=tmp_path / name)
            )
            clients.append(await stack.enter_async_context(client))
            await client.set(f"{name}:1", b"secret")
    found = await asyncio.gather(*[each.get("shop:1") for each in clients * 2], return_exceptions=True)
    assert list(map(type, found)) == [bytes, PermissionDenied] * 4
