from collections.abc import AsyncIterator

import pytest

from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster


@pytest.fixture
async def cluster() -> AsyncIterator[RedisCluster]:
    async with redis_cluster() as running:
        yield running


@pytest.fixture
async def redis(cluster: RedisCluster) -> RedisClient:
    return await cluster.connect()
