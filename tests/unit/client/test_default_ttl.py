"""Every way of loading gives a value about a day, and nothing else does."""

from collections.abc import AsyncIterator

import pytest

from cacheservice import Client
from cacheservice.driver.v1 import driver_pb2
from cacheservice.testing import LocalCluster

DAY = 86_400
KEYS = [f"key:{number}" for number in range(20)]


@pytest.fixture
async def cache() -> AsyncIterator[Client]:
    """It sends all calls to one node, which forwards some."""
    async with LocalCluster(2) as cluster, Client(cluster.addresses[0], routing="proxy") as client:
        yield client


async def ttls(cache: Client) -> list[float | None]:
    return [entry.ttl async for entry in cache.scan("key:")]


async def assert_spread_over_the_end_of_a_day(cache: Client) -> None:
    found = sorted(each or 0 for each in await ttls(cache))
    assert len(found) == len(KEYS)
    assert 0.89 * DAY < found[0] < found[-1] - 600 < DAY - 600


async def test_warmed_values_expire_at_different_times(cache: Client) -> None:
    async def load(_: str) -> bytes:
        return b"row"

    await cache.warm(KEYS, load)
    await assert_spread_over_the_end_of_a_day(cache)


async def test_loaded_collections_expire(cache: Client) -> None:
    async def load(_: str) -> dict[str, bytes]:
        return {"name": b"Ada"}

    for key in KEYS:
        await cache.hash(key).get_or_load(load)
    await assert_spread_over_the_end_of_a_day(cache)


@pytest.mark.parametrize(
    ("lease", "said", "expires"),
    [("load", None, True), ("load", False, False), ("import", None, False), ("", True, True)],
)
async def test_the_lease_decides_unless_the_request_does(
    cache: Client, lease: str, said: bool | None, expires: bool
) -> None:
    driver = cache.nodes.at(cache.nodes.targets[0]).driver
    for key in KEYS:
        request = driver_pb2.SetRequest(key=key, value=b"row", expires_by_default=said)
        if lease:
            options = driver_pb2.LeaseOptions(spares_origin=lease == "import")
            request.lease_token = (
                await driver.Get(driver_pb2.GetRequest(key=key, lease=options))
            ).lease_token
        await driver.Set(request)
    if expires:
        await assert_spread_over_the_end_of_a_day(cache)
    else:
        assert await ttls(cache) == [None] * len(KEYS)
