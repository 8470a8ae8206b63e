"""What scripts do to the order of eviction."""

import pytest

from tests.unit.frontends.resp.clients import redis_cluster

pytest.importorskip("lupa")


async def test_keys_stay_that_a_script_reads_or_leaves_without_a_time_to_live() -> None:
    async with redis_cluster(
        1, max_memory="4MiB", redis_placement="colocated", redis_scripts=True
    ) as cluster:
        redis = await cluster.connect("n1")

        async def script(source: str, *keys: str) -> object:
            return await redis(["EVAL", source, str(len(keys)), *keys])

        await redis.pipeline(
            "SETEX declared 600 1", "SETEX undeclared 600 1", "SETEX job 600 1", "SET page 1"
        )
        await script("redis.call('persist', 'job'); redis.call('expire', 'page', 600)")
        for number in range(60):
            await redis(f"SETEX chart:{number} 600 {'x' * 100_000}")
            assert await script("return redis.call('mget', KEYS[1], 'undeclared')", "declared") == [b"1"] * 2
        assert await redis("MGET job page") == [b"1", None]
