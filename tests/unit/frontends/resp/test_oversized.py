"""What becomes of the old value when a command's new one is too large."""

from __future__ import annotations

import asyncio

import pytest

from tests.unit.frontends.resp.clients import redis_cluster

SHARES = {"page": {"share": 0.01}, "session": {"policy": "noeviction", "share": 0.01}}
REPLACING = [
    "SET K V",
    "SET K V PXAT 9999999999999",
    "SETEX K 60 V",
    "GETSET K V",
    "MSET K V",
    "MSETEX 1 K V",
    "MSETEX 2 K V other v",
    "MULTI,SET K V,EXEC",
    "MULTI,MSET other v K V,EXPIRE K 60,EXEC",
]
OTHERS = [
    "SET K V XX",
    "SET K V IFEQ old",
    "SET K V WRONG",
    "APPEND K V",
    "MSETEX 1 K V XX",
    "MULTI,SET K V,GET K,EXEC",
    "WATCH K,MULTI,SET K V,EXEC",
    "MULTI,SET K V,SET K old,APPEND K V,EXEC",
]


@pytest.mark.parametrize("limit", [100, 1 << 20], ids=["for a value", "for a share"])
async def test_only_an_unconditional_write_of_an_evictable_key_removes_it(limit: int) -> None:
    async with redis_cluster(2, max_memory=4 << 20, max_value_bytes=limit, namespaces=SHARES) as cluster:
        redis = await cluster.connect("n1")
        for number, form in enumerate(REPLACING + OTHERS):
            for key in (f"page:{number}", f"session:{number}"):
                commands = form.replace(" K", f" {key}").replace(" V", f" {'x' * 50_000}").split(",")
                *_, error, left = await redis.pipeline(f"SET {key} old", *commands, f"GET {key}")
                assert "ERR" in str(error) or "OOM" in str(error), form
                assert left == (None if form in REPLACING and "page" in key else b"old"), form


async def test_a_command_that_is_too_large_to_read_removes_it_too() -> None:
    async with redis_cluster(1) as cluster:
        redis = await cluster.connect("n1")
        await redis("MSET a old b old c old d old")
        multi = b"MULTI\r\nSET c new\r\n*3\r\n$4\r\nMSET\r\n$1\r\nd\r\n"
        for start in (multi, b"*5\r\n$3\r\nSET\r\n$1\r\na\r\n", b"*4\r\n$3\r\nSET\r\n$1\r\nb\r\n"):
            reader, writer = await asyncio.open_connection("127.0.0.1", cluster.servers["n1"].redis_port)
            writer.write(start + b"$100000000\r\n")
            assert b"the command is too large" in await reader.read()
            writer.close()
        assert await redis("MGET a b c d") == [None, b"old", None, None]


@pytest.mark.parametrize(("end", "left"), [("EXEC", None), ("DISCARD", b"old"), ("INCR n,EXEC", b"old")])
async def test_a_transaction_beyond_a_message_removes_what_it_replaces(end: str, left: bytes | None) -> None:
    async with redis_cluster(1, max_value_bytes=60_000, max_message_bytes=131_072) as cluster:
        redis = await cluster.connect("n1")
        await redis("MSET a old b old c old d old e old")
        writes = [f"SET {key} {'x' * 50_000}" for key in "abcd"]
        await redis.pipeline("MULTI", *writes, "EXPIRE e 60", *end.split(","))
        assert await redis("MGET a b c d e") == [left] * 4 + [b"old"]
