"""A command counts the same, however it is sent."""

from collections.abc import AsyncIterator

import pytest

from cacheservice import Client
from cacheservice.v1.admin_pb2 import HotKeysRequest
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster

COMMANDS = [
    *["SET {t}value 1"] * 2,
    *["GET {t}value"] * 3,
    *["INCR {t}counter"] * 6,
    *["HSET {t}hash a 1", "HGET {t}hash a", "LLEN {t}hash", "HLEN {t}hash"] * 2,
    *["SUNIONSTORE {t}union {t}union {t}missing"] * 2,
]


@pytest.fixture
async def cluster() -> AsyncIterator[RedisCluster]:
    async with redis_cluster(redis_scripts=True) as running:
        yield running


@pytest.mark.parametrize("form", ["plain", "pipeline", "multi", "script"])
async def test_each_command_counts_once_for_each_key(
    cluster: RedisCluster, redis: RedisClient, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.node.shard.stats.hot_keys.exp", lambda _: 1.0)  # Nothing decays.
    if form == "plain":
        for command in COMMANDS:
            await redis.pipeline(command)
    elif form == "script":
        pytest.importorskip("lupa")
        calls = [f"redis.pcall{tuple(command.split())}".replace(" ", "") for command in COMMANDS]
        await redis.pipeline(f"EVAL {';'.join(calls)} 2 {{t}}value {{t}}unused")
    else:
        await redis.pipeline(*(["MULTI", *COMMANDS, "EXEC"] if form == "multi" else COMMANDS))
    async with Client(cluster.addresses, timeout=20) as cache:
        admin = cache.nodes.at(cluster.addresses[0]).admin
        recent, hourly = [(await admin.HotKeys(HotKeysRequest(hour=hour))).keys for hour in (0, 1)]
    counts = {hot.key[3:]: round(hot.operations_per_second * 5) for hot in recent}
    assert counts == {"value": 5, "counter": 6, "hash": 8, "union": 2, "missing": 2}
    assert {hot.key[3:]: hot.reads for hot in hourly} == {"value": 3, "hash": 6, "missing": 2}


async def test_reads_that_share_a_row_between_nodes_are_all_counted() -> None:
    async with redis_cluster(2) as cluster, Client(cluster.addresses, timeout=20) as cache:
        for node in ("n1", "n2"):
            await (await cluster.connect(node)).pipeline(*["GET a"] * 10)
        request = HotKeysRequest(hour=1)
        found = [await cache.nodes.at(address).admin.HotKeys(request) for address in cluster.addresses]
    assert sum(hot.reads for each in found for hot in each.keys) == 20
