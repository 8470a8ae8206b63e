"""What becomes of the old value when a command's new one is too large."""

from __future__ import annotations

import asyncio

from tests.unit.frontends.resp.clients import redis_cluster

SESSIONS = {"session": {"policy": "noeviction", "share": 0.5}}
REPLACING = [
    "SET K V",
    "SET K V PXAT 9999999999999",
    "SETEX K 60 V",
    "GETSET K V",
    "MSET K V",
    "MSETEX 1 K V",
]
OTHERS = [
    "SET K V XX",
    "SET K V IFEQ old",
    "SET K V WRONG",
    "APPEND K V",
    "MSETEX 1 K V XX",
    "MULTI,SET K V,EXEC",
]


async def test_only_an_unconditional_write_of_an_evictable_key_removes_it() -> None:
    async with redis_cluster(2, max_value_bytes=100, namespaces=SESSIONS) as cluster:
        redis = await cluster.connect("n1")
        for number, form in enumerate(REPLACING + OTHERS):
            for key in (f"page:{number}", f"session:{number}"):
                commands = form.replace(" K", f" {key}").replace(" V", f" {'x' * 101}").split(",")
                *_, error, left = await redis.pipeline(f"SET {key} old", *commands, f"GET {key}")
                assert "ERR" in str(error), form
                assert left == (None if form in REPLACING and "page" in key else b"old"), form


async def test_a_command_that_is_too_large_to_read_removes_it_too() -> None:
    async with redis_cluster(1) as cluster:
        redis = await cluster.connect("n1")
        await redis("MSET a old b old")
        for start in (b"*5\r\n$3\r\nSET\r\n$1\r\na\r\n", b"*4\r\n$3\r\nSET\r\n$1\r\nb\r\n"):
            reader, writer = await asyncio.open_connection("127.0.0.1", cluster.servers["n1"].redis_port)
            writer.write(start + b"$100000000\r\n")
            assert b"the command is too large" in await reader.read()
            writer.close()
        assert await redis("MGET a b") == [None, b"old"]
