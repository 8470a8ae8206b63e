"""Nodes whose log nobody reads, or can read."""

import asyncio
import errno
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cacheservice import Client
from cacheservice.cli.nodes.log import MAX_WAITING_BYTES, BackgroundWriter
from cacheservice.errors import CacheServiceError
from cacheservice.testing import free_port, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS

PORTS = 2


@pytest.fixture(autouse=True)
def _finish_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """In this process, `finish` returns only when the writer's thread has had its turn."""
    monkeypatch.setattr("cacheservice.cli.nodes.log.EXIT_SECONDS", DEADLINE_SECONDS)


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    """Both ends of a pipe that is full."""
    reading, writing = os.pipe()
    fill(writing)
    yield reading, writing
    for end in (reading, writing):
        os.close(end)


def fill(writing: int) -> None:
    os.set_blocking(writing, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writing, b"\n")
    os.set_blocking(writing, True)


def read_all(reading: int) -> str:
    """What is in the pipe, or comes soon."""
    os.set_blocking(reading, False)
    text = ""
    while True:
        try:
            text += os.read(reading, 1 << 20).decode()
        except BlockingIOError:
            return text


async def serves(address: str) -> None:
    """Returns when a node has answered there, and writes something."""
    async with Client(address, timeout=1) as cache, asyncio.timeout(60):
        while True:
            try:
                await cache.set("k", b"v")
            except CacheServiceError:
                await asyncio.sleep(0.05)
            else:
                return


def unread(command: list[str], writing: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, stderr=writing)


def without_reader(command: list[str], _: int) -> subprocess.Popen[bytes]:
    reading, writing = os.pipe()
    os.close(reading)
    try:
        return subprocess.Popen(command, stderr=writing)
    finally:
        os.close(writing)


def closed(command: list[str], _: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *command])


@pytest.mark.parametrize(
    ("start", "workers"),
    [
        (unread, "1"),
        (unread, "2"),
        (closed, "1"),
        pytest.param(closed, "2", marks=pytest.mark.soak),
        (without_reader, "1"),
    ],
)
async def test_a_node_serves_and_stops_whatever_becomes_of_its_log(
    pipe: tuple[int, int], start: Callable[[list[str], int], subprocess.Popen[bytes]], workers: str
) -> None:
    port = free_port(PORTS)
    process = start(
        [
            *(sys.executable, "-m", "cacheservice", "serve", "--listen", f"127.0.0.1:{port}"),
            *("--workers", workers, "--log-level", "debug", "--max-memory", "8MiB"),
        ],
        pipe[1],
    )
    try:
        for number in range(int(workers)):
            await serves(f"127.0.0.1:{port + number}")
        process.terminate()
        assert process.wait(30) == 0
    finally:
        process.kill()
        process.wait()


def test_log_messages_beyond_the_buffer_are_dropped_and_counted(
    pipe: tuple[int, int], caplog: pytest.LogCaptureFixture
) -> None:
    reading, writing = pipe
    writer = BackgroundWriter(os.dup(writing))
    line = "x" * 99_999 + "\n"
    fitting = MAX_WAITING_BYTES // len(line)
    for _ in range(fitting + 3):
        writer.write(line)
    text = ""

    def has_all() -> bool:
        nonlocal text
        text += read_all(reading)
        return text.count(line) == fitting and bool(caplog.messages)

    wait_until(has_all, "everything is written that fitted")
    assert caplog.messages == ["3 log messages were dropped, because stderr was not read fast enough"]
    writer.write("later")
    writer.finish()
    assert read_all(reading) == "later"


def test_a_file_that_is_full_for_a_while_gets_what_comes_later(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with (tmp_path / "log").open("w") as file:
        writer = BackgroundWriter(file.fileno())
        write = os.write

        def fail(*_: object) -> int:
            raise OSError(errno.ENOSPC, "no space left")

        monkeypatch.setattr(os, "write", fail)
        writer.write("lost\n")
        writer.finish()
        monkeypatch.setattr(os, "write", write)
        writer.write("later\n")
        writer.finish()
    assert (tmp_path / "log").read_text() == "later\n"
