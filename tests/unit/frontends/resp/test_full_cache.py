"""What stays in a cache that pages have filled, and what an operator is told about it."""

import pytest
import redis.asyncio

from cacheservice import Client
from cacheservice.node.cluster.availability import Cause
from cacheservice.testing import LocalCluster
from cacheservice.tools.importers.copy_history import CompleteCopy, add_to_history, read_history
from cacheservice.v1.admin_pb2 import StatusRequest

pytestmark = pytest.mark.slow

PAGE = bytes(20_000)


@pytest.fixture
async def cluster():
    async with LocalCluster(1, max_memory="16MiB", redis_listen="127.0.0.1:0") as started:
        yield started


@pytest.fixture
async def cache(cluster):
    async with Client(cluster.addresses, timeout=60) as client:
        yield client


@pytest.fixture
async def database(cluster):
    async with redis.asyncio.from_url(f"{cluster.redis_urls[0]}/1") as client:
        yield client


async def read_pages(cache, numbers):
    for at in range(0, len(numbers), 50):
        keys = [f"page:{number}" for number in numbers[at : at + 50]]
        found = await cache.get_many(keys)
        await cache.set_many({key: PAGE for key in keys if key not in found}, ttl=3600)


async def unread_warnings(cache):
    status = await cache.nodes.call(
        lambda node, timeout: node.admin.Status(StatusRequest(), timeout=timeout), idempotent=True
    )
    return [each.reason for each in status.warnings if each.cause == Cause.UNREAD]


async def test_small_values_written_only_if_absent_outlast_pages(cache, database):
    renewed = database.lock("renewed", timeout=600)
    assert await renewed.acquire(blocking=False)
    await database.expire("renewed", 900)
    await database.set("redis", bytes(128), nx=True, ex=600)
    await cache.set("grpc", bytes(128), ttl=600, if_absent=True)
    for name, condition in {"xx": ["XX"], "ifeq": ["IFEQ", "1"]}.items():
        await database.set(name, b"1", nx=True, ex=600)
        assert await database.execute_command("SET", name, "1", "EX", 900, *condition)
    taken = await cache.set("version", b"1", ttl=600, if_absent=True)
    assert await cache.set("version", b"1", ttl=900, if_version=taken.version)
    await add_to_history(cache, CompleteCopy(list(range(200)), "", True, 0))
    await database.set("large", bytes(129), nx=True, ex=600)
    await database.set("unconditional", b"1", ex=600)
    await database.set("unconditional", b"2", xx=True, ex=600)
    await cache.set("plain", b"1", ttl=600)
    await cache.set("plain", b"2", ttl=600, if_present=True)
    for _ in range(2):
        await read_pages(cache, range(1_000))
    assert set(await database.keys()) == {b"renewed", b"redis", b"xx", b"ifeq"}
    assert (await cache.get_many(["grpc", "version", "plain"])).keys() == {"grpc", "version"}
    assert len(await read_history(cache)) == 1


@pytest.mark.parametrize("are_read", [False, True])
async def test_status_names_a_database_whose_unread_keys_cost_hits(cache, database, are_read):
    views = {f"views/{number}": PAGE for number in range(350)}
    await database.mset(views)
    warnings = []
    for _ in range(4):
        for numbers in (range(300), range(300, 600)):
            await read_pages(cache, numbers)
            if are_read:
                await database.mget(list(views))
            warnings = await unread_warnings(cache)
    assert ["@db1" in each for each in warnings] == ([] if are_read else [True])
    await database.flushdb()
    assert not await unread_warnings(cache)
