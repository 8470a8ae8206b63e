"""A password for the Redis port, without TLS."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from redis.asyncio import Redis

from cacheservice.server.config import Settings
from tests.unit.frontends.resp.clients import Command, redis_cluster
from tests.unit.server.internals import redis_listener_of


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "password"
    path.write_bytes("old\r\n\nnéw one\n".encode())
    return path


async def test_nothing_runs_without_the_password(file: Path) -> None:
    async with redis_cluster(redis_password_file=file) as cluster:
        redis = await cluster.connect()
        attempts: tuple[Command, ...] = (
            "SET a 1",
            "INFO",
            "HELLO 3",
            "AUTH wrong",
            ["AUTH", ""],
            "HELLO 3 AUTH default ol",
            "GET a",
        )
        codes = [reply.split()[0] for reply in await redis.pipeline(*attempts)]
        assert codes == ["NOAUTH"] * 3 + ["WRONGPASS"] * 3 + ["NOAUTH"]
        *replies, after_reset = await redis.pipeline("AUTH old", "GET a", "SET a 2", "RESET", "GET a")
        assert (replies, after_reset[:6]) == ([b"OK", None, b"OK", b"RESET"], "NOAUTH")
        async with Redis.from_url(cluster.redis_urls[0], password="néw one", socket_timeout=60) as client:
            assert await client.get("a") == b"2"


async def test_a_removed_password_ends_its_connections_but_an_empty_file_opens_nothing(file: Path) -> None:
    async with redis_cluster(redis_password_file=file) as cluster:
        old, new = await cluster.connect(), await cluster.connect()
        assert [await old("AUTH old"), await new(["AUTH", "néw one"])] == [b"OK", b"OK"]
        await asyncio.to_thread(file.write_bytes, "néw one".encode())
        assert await old.until_closed() == []
        passwords = redis_listener_of(cluster.servers["n1"]).port.passwords
        assert passwords is not None
        await asyncio.to_thread(file.write_bytes, b"\n")
        passwords.reload_if_changed()
        assert await new("PING") == b"PONG"
        assert "NOAUTH" in await (await cluster.connect())("PING")


def test_a_password_that_protects_nothing_is_refused(file: Path) -> None:
    with pytest.raises(ValueError, match="needs redis_listen"):
        Settings(redis_password_file=file)
    file.write_bytes(b" \n")
    with pytest.raises(ValueError, match="has no password"):
        Settings(redis_password_file=file, redis_listen="127.0.0.1:0", redis_placement="spread")
