"""What becomes of the old value when a command's new one is too large."""

import pytest

from tests.unit.frontends.resp.clients import redis_cluster

SHARES = {"page": {"share": 0.01}, "session": {"policy": "noeviction", "share": 0.01}}
REPLACING = [
    "SET K V",
    "SET K V PXAT 9999999999999",
    "SET K V KEEPTTL",
    "SET K V GET",
    "SETEX K 60 V",
    "GETSET K V",
    "MSET K V",
    "MSETEX 1 K V",
    "MSETEX 2 K V other v",
    "MULTI,SET K V,EXEC",
    "MULTI,DEL K,HSET K f V,EXEC",
    "MULTI,MSET other v K V,EXPIRE K 60,EXEC",
]
OTHERS = [
    "SET K V XX",
    "SET K V NX GET",
    "SET K V IFEQ old",
    "SET K V WRONG",
    "APPEND K V",
    "MSETEX 1 K V XX",
    "MULTI,SET K V,GET K,EXEC",
    "WATCH K,MULTI,SET K V,EXEC",
    "MULTI,SET K V,SET K old,APPEND K V,EXEC",
]


@pytest.mark.parametrize(
    ("value", "message"),
    [(100, 1 << 20), (1 << 19, 1 << 20), (100, 1 << 17)],
    ids=["value", "share", "message"],
)
async def test_only_an_unconditional_write_of_an_evictable_key_removes_it(value: int, message: int) -> None:
    async with redis_cluster(
        2, max_memory=4 << 20, max_value_bytes=value, max_message_bytes=message, namespaces=SHARES
    ) as cluster:
        redis = await cluster.connect("n1")
        for number, form in enumerate(REPLACING + OTHERS):
            for key in (f"page:{number}", f"session:{number}")[: 1 if "DEL" in form else 2]:
                commands = (
                    form.replace(" K ", f" {key} ")
                    .replace(" K,", f" {key},")
                    .replace(" V", f" {'x' * 140_000}")
                    .split(",")
                )
                *replies, left = await redis.pipeline(f"SET {key} old", *commands, f"GET {key}")
                assert "ERR" in str(replies) or "OOM" in str(replies) or "NX" in form, form
                assert left == (None if form in REPLACING and "page" in key else b"old"), form


@pytest.mark.parametrize("form", ["MSET {}", "MSETEX 300 {} EX 60", "MULTI,MSET {},EXPIRE other 60,EXEC"])
async def test_small_values_that_exceed_a_message_together_remove_all_old_ones(form: str) -> None:
    async with redis_cluster(1, max_value_bytes=1_000, max_message_bytes=131_072) as cluster:
        redis, keys = await cluster.connect(), [f"k{number}" for number in range(300)]
        await redis("MSET other old " + " ".join(f"{key} old" for key in keys))
        commands = form.format(" ".join(f"{key} {'x' * 900}" for key in keys)).split(",")
        assert "ERR a command must be at most 131072 bytes (max_message_bytes)" in await redis.pipeline(
            *commands
        )
        assert await redis(["MGET", "other", *keys]) == [b"old"] + [None] * 300


@pytest.mark.parametrize(("end", "left"), [("EXEC", None), ("DISCARD", b"old"), ("INCR n,EXEC", b"old")])
async def test_a_transaction_beyond_a_message_removes_what_it_replaces(end: str, left: bytes | None) -> None:
    async with redis_cluster(1, max_value_bytes=60_000, max_message_bytes=131_072) as cluster:
        redis = await cluster.connect("n1")
        await redis("MSET a old b old c old d old e old")
        writes = [f"SET {key} {'x' * 50_000}" for key in "abcd"]
        await redis.pipeline("MULTI", *writes, "EXPIRE e 60", *end.split(","))
        assert await redis("MGET a b c d e") == [left] * 4 + [b"old"]
