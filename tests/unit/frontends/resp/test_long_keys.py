"""Keys of the greatest length work like others, and longer ones are missing."""

import pytest

from cacheservice.limits import MAX_KEY_BYTES
from tests.unit.frontends.resp.clients import RedisClient, redis_cluster

LONGEST = "k" * MAX_KEY_BYTES
TOO_LONG = LONGEST + "k"


@pytest.mark.slow
async def test_the_longest_keys_and_members_travel_between_nodes() -> None:
    async with redis_cluster(3) as cluster:
        first, second = await cluster.connect("n1"), await cluster.connect("n2")
        keys = [(b"%02d" % number).ljust(MAX_KEY_BYTES, b"k") for number in range(20)]
        keys.append(b"\xff" * (MAX_KEY_BYTES // 4))
        assert await first(["MSET", *[arg for key in keys for arg in (key, b"v" * 400)]]) == b"OK"
        assert await second(["MGET", *keys]) == [b"v" * 400] * len(keys)
        assert sorted(await second("KEYS *")) == keys
        assert await first(["SADD", "tag", *keys]) == len(keys)
        assert sorted(await second("SMEMBERS tag")) == keys
        assert await first.pipeline(f"HSET h {LONGEST} 1", f"ZADD z 1 {LONGEST}") == [1, 1]


async def test_a_key_that_is_too_long_is_missing_and_does_not_fail_the_others(redis: RedisClient) -> None:
    await redis(f"MSET short 1 {LONGEST} 2")
    assert await redis(f"MGET short {TOO_LONG} {LONGEST}") == [b"1", None, b"2"]
    reads = [f"{name} {TOO_LONG}" for name in ("GET", "TTL", "SCARD", "DUMP")]
    assert await redis.pipeline(*reads) == [None, -2, 0, None]
    assert await redis.pipeline(f"EXISTS {TOO_LONG} short", f"DEL {TOO_LONG} short") == [1, 1]
    assert await redis(f"GET {LONGEST}") == b"2"


async def test_a_key_that_is_too_long_cannot_be_written(redis: RedisClient) -> None:
    refusal = "ERR key must be at most 3072 bytes, got 3073 bytes"
    writes = f"SET {TOO_LONG} 1", f"INCR {TOO_LONG}", f"MSET {{a}} 1 b 2 {TOO_LONG} 3"
    assert await redis.pipeline(*writes, "DBSIZE") == [refusal, refusal, refusal, 0]


async def test_the_keys_beside_one_that_is_too_long_are_tracked(redis: RedisClient) -> None:
    await redis.pipeline("HELLO 3", "CLIENT TRACKING ON")
    assert await redis(f"MGET short {TOO_LONG}") == [None, None]
    redis.send("SET short 1")
    assert [b"invalidate", [b"short"]] in [await redis.receive(), await redis.receive()]
