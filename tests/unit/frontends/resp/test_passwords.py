"""A password for the Redis port, without TLS."""

import asyncio
from pathlib import Path

import pytest
from redis.asyncio import Redis

from cacheservice.server.config import Settings
from cacheservice.util.passwords import Passwords
from tests.certificates import Authority, settings_of
from tests.unit.frontends.resp.clients import Command, redis_cluster
from tests.unit.server.internals import redis_listener_of


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "password"
    path.write_bytes("old\r\n\nnéw one\n".encode())
    return path


async def test_nothing_runs_without_the_password(file: Path) -> None:
    async with redis_cluster(redis_password_file=file, open_grpc=True) as cluster:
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
    async with redis_cluster(redis_password_file=file, open_grpc=True) as cluster:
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


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"secret \n", "line 1 .* a space"),
        (b"other\n\n\tsecret\n", "line 3 .* a space"),
        ("secret\u00a0".encode(), "a space"),
        (b"sec\x1bret", "control character"),
        (b"secret\x0cother", "control character"),
        ("other\n\ufeffsecret".encode(), "invisible"),
        (b"# for the shop\nsecret\n", "line 1 .* comment"),
        ("secret\r\n".encode("utf-16"), "UTF-8"),
        ("secret\r\n".encode("utf-16-le"), "UTF-8"),
        ("secreté".encode("latin-1"), "UTF-8"),
    ],
)
def test_a_password_that_is_not_as_it_looks_is_refused(file: Path, content: bytes, cause: str) -> None:
    file.write_bytes(content)
    with pytest.raises(ValueError, match=f"redis_password_file: .*{cause}") as refusal:
        Passwords(file)
    assert "secret" not in str(refusal.value).replace(str(file), "")


@pytest.mark.parametrize("password", ["secret", "#secret", "a #sécret"])
@pytest.mark.parametrize("form", ["{}", "\ufeff{}\r\n", "\n{}\r \r"])
def test_marks_and_line_ends_are_no_part_of_a_password(file: Path, password: str, form: str) -> None:
    file.write_bytes(form.format(password).encode())
    passwords = Passwords(file)
    assert passwords.accepts(password.encode())
    assert not any(map(passwords.accepts, (b"", b" ")))


def test_a_password_needs_a_protected_grpc_port(file: Path, tmp_path: Path) -> None:
    redis = {"redis_password_file": file, "redis_listen": "127.0.0.1:0", "redis_placement": "spread"}
    tls = settings_of(Authority().issue(tmp_path))
    for protection in ({"open_grpc": True}, tls):
        assert Settings.model_validate(redis | protection).passwords()
    for lack in ({}, tls | {"tls_client_auth": "optional"}, tls | {"tls_client_auth": "none"}):
        with pytest.raises(ValueError, match="open_grpc = true"):
            Settings.model_validate(redis | lack)


async def test_a_node_without_a_password_does_not_confirm_one() -> None:
    async with redis_cluster() as cluster:
        alone, *others = await (await cluster.connect()).pipeline("AUTH a", "AUTH default a", "PING")
    assert alone.startswith("ERR AUTH <password> called without any password configured")
    assert others == [b"OK", b"PONG"]
