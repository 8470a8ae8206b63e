"""Redis, Valkey and memcached as real processes, and one of everything to import."""

import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest
import redis

from cacheservice.testing import free_port, wait_until
from tests.e2e.importers.contents import Contents

STRINGS: dict[bytes, bytes] = {
    b"text": b"hello " * 100,
    b"pattern": bytes(range(256)) * 20,
    b"empty": b"",
    b"bytes": b"\x00\xff\r\n",
    b"tiny": b"-7",
    b"small": b"-30000",
    b"medium": b"123456789",
    b"large": b"12345678901",
    "naïve:ключ".encode(): b"v",
}
"""What every server has, without a time to live."""
LATER = b"later"
EXPIRES_MS = 4_102_444_800_000
"""When LATER expires, in milliseconds since 1970: with the year 2099."""
_NUMBERED = {b"f%d" % number: b"%d" % number for number in range(600)}
COLLECTIONS: dict[bytes, Contents] = {
    b"hash": {b"a": b"1"},
    b"hash:big": _NUMBERED,
    b"hash:expiring": {b"a": b"1", b"b": b"2"},
    b"hash:big:expiring": _NUMBERED,
    b"list": [b"0", b"1", b"2", b"3", b"4"],
    b"list:big": [b"x" * 9_000] * 3,
    b"set:numbers": {b"0", b"1", b"2", b"3", b"4"},
    b"set": {b"a", b"b"},
    b"set:big": {b"x", *_NUMBERED.values()},
    b"zset": {b"a": 1.5},
    b"zset:big": {b"m%d" % number: float(number) for number in range(200)},
}
OTHERS = {"stream": 1}
"""Number of keys of other types."""
NOT_UTF8 = b"\xffkey"
OTHER_DATABASE = 3

_PACKAGES = {"redis-server": "redis-server", "memcached": "memcached"}
"""Debian's packages, which CI installs."""


def program(name: str) -> str:
    """Where the program is. Skips the test without it, but never in CI if Debian has it."""
    path = shutil.which(name)
    if path is None and not (name in _PACKAGES and "CI" in os.environ):
        hint = f"Debian's package {_PACKAGES[name]}" if name in _PACKAGES else "conda-forge"
        pytest.skip(f"{name} is not installed ({hint} has it)")
    assert path, f"{name} is missing"
    return path


class ServerProcess:
    """A server on a free port, until `stop`."""

    def __init__(self, name: str, *options: str) -> None:
        """`options` may contain PORT."""
        self.port = free_port()
        self._command = [program(name), *(option.replace("PORT", str(self.port)) for option in options)]
        self.start_process()

    def restart(self) -> None:
        """Kills the process, if it still runs, and starts it again."""
        self.stop_process()
        self.start_process()

    def start_process(self) -> None:
        self.process = subprocess.Popen(
            self._command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        wait_until(self._answers, f"{self._command[0]} answers")

    def stop_process(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.stop_process()

    def _answers(self) -> bool:
        assert self.process.poll() is None, self.process.args
        try:
            socket.create_connection(("127.0.0.1", self.port)).close()
        except OSError:
            return False
        return True


class RedisProcess(ServerProcess):
    """redis-server or valkey-server, which keeps its files in `folder`."""

    def __init__(self, folder: Path, name: str, *options: str) -> None:
        at_once = ("--repl-diskless-sync-delay", "0")  # Otherwise a replica waits five seconds for its copy.
        super().__init__(name, "--port", "PORT", "--dir", str(folder), "--save", "", *at_once, *options)
        self.url = f"redis://127.0.0.1:{self.port}"
        self.client: Any = redis.Redis(port=self.port)

    def stop(self) -> None:
        self.client.close()
        super().stop()


class MemcachedProcess(ServerProcess):
    def __init__(self) -> None:
        super().__init__("memcached", "-u", "nobody", "-l", "127.0.0.1", "-p", "PORT")


def fill(client: Any) -> None:
    """Writes one of everything, in each way in which a server keeps it in memory and in files."""
    for key, value in STRINGS.items():
        client.set(key, value)
    client.set(LATER, "v", pxat=EXPIRES_MS)
    client.set(NOT_UTF8, "v")
    client.hset("hash", mapping={"a": 1})
    client.hset("hash:big", mapping={f"f{number}": number for number in range(600)})
    client.hset("hash:expiring", mapping={"a": 1, "b": 2})
    client.hset("hash:big:expiring", mapping={f"f{number}": number for number in range(600)})
    client.rpush("list", *range(5))
    client.rpush("list:big", *["x" * 9_000] * 3)
    client.sadd("set:numbers", *range(5))
    client.sadd("set", "a", "b")
    client.sadd("set:big", "x", *range(600))
    client.zadd("zset", {"a": 1.5})
    client.zadd("zset:big", {f"m{number}": number for number in range(200)})
    for number in range(1, 6):
        client.xadd("stream", {"field": number}, id=f"{number}-0")
    client.xgroup_create("stream", "group", "0")
    client.xreadgroup("group", "consumer", {"stream": ">"}, count=3)
    for command in (
        ("HPEXPIREAT", "hash:expiring", EXPIRES_MS, "FIELDS", 1, "a"),
        ("HPEXPIREAT", "hash:big:expiring", EXPIRES_MS, "FIELDS", 1, "f1"),
        ("XNACK", "stream", "group", "FAIL", "IDS", 1, "2-0"),
        ("XADD", "stream", "IDMPAUTO", "producer", "*", "a", "b"),
        ("ARSET", "array", 0, "x", 5, 1.5),
        ("VADD", "vectorset", "VALUES", 2, 1, 1, "e"),
        ("FUNCTION", "LOAD", "#!lua name=mylib\nredis.register_function('f', function() return 1 end)"),
    ):
        try:
            client.execute_command(*command)
        except redis.ResponseError:
            """Only later servers know this."""
    client.execute_command("SELECT", OTHER_DATABASE)
    client.set("other", "v")
    client.execute_command("SELECT", 0)
