from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from cacheservice.resp import database
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster


@pytest.fixture(autouse=True)
def _unhurried_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "CPU_SECONDS", 60.0)


@pytest.fixture
async def cluster() -> AsyncIterator[RedisCluster]:
    async with redis_cluster() as running:
        yield running


@pytest.fixture
async def redis(cluster: RedisCluster) -> RedisClient:
    return await cluster.connect()
