"""Equal reads that wait for the same message are one row."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.client import Client, JsonCodec, SyncClient
from cacheservice.v1.admin_pb2 import StatsRequest
from tests.unit.client.conftest import Connect


async def hits(cache: Client[Any], address: str) -> int:
    return int((await cache.nodes.at(address).admin.Stats(StatsRequest())).hits)


async def test_tasks_share_a_row_but_no_object(address: str, connect: Connect) -> None:
    cache: Client[Any] = await connect(address, codec=JsonCodec())
    await cache.set_many({"a": [1], "b": [2]})
    found = await asyncio.gather(*map(cache.get, "ab" * 150))
    assert found == [[1], [2]] * 150
    assert len(set(map(id, found))) == 300
    assert await hits(cache, address) == 2


async def test_calls_with_many_keys_share_rows(address: str, cache: Client) -> None:
    values = {"a": b"1", "b": b"2"}
    await cache.set_many(values)
    assert await asyncio.gather(*[cache.get_many(["a", "none", "b"]) for _ in range(20)]) == [values] * 20
    assert await hits(cache, address) <= 6


async def test_a_read_does_not_pass_a_write(cache: Client) -> None:
    await cache.set_many({"a": b"old", "b": b""})
    found = await asyncio.gather(cache.get("a"), cache.get("a"), cache.set("a", b"new"), cache.get("a"))
    assert (found[0], found[1], found[3]) == (b"old", b"old", b"new")


async def test_a_row_outlasts_its_first_caller(cache: Client) -> None:
    await cache.set_many({"a": b"1", "b": b""})
    first, second = (asyncio.ensure_future(cache.get("a")) for _ in range(2))
    await asyncio.sleep(0)
    assert first.cancel()
    assert await second == b"1"


async def test_the_reads_of_a_loader_share_nothing(address: str, cache: Client) -> None:
    async def load(_key: str) -> bytes:
        await asyncio.gather(*map(cache.get, "a" * 10))
        return b""

    await cache.set("a", b"1")
    await cache.get_or_load("page", load)
    assert await hits(cache, address) == 10


@pytest.mark.slow
async def test_threads_share_rows(address: str, cache: Client, stack: AsyncExitStack) -> None:
    await cache.set("a", b"[1]")
    blocking = SyncClient(address, codec=JsonCodec(), timeout=60)
    stack.push_async_callback(asyncio.to_thread, blocking.close)
    with ThreadPoolExecutor(20) as threads:
        found = await asyncio.to_thread(lambda: list(threads.map(blocking.get, "a" * 200)))
    assert found == [[1]] * len(set(map(id, found))) == [[1]] * 200
    assert await hits(cache, address) < 200
