"""Ctrl-C while nobody reads a command's output."""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cacheservice.client import SyncClient
from cacheservice.testing.processes import DEADLINE_SECONDS, wait_until
from tests.e2e.cli.nodes import local_cluster

LONG_KEY = "changing:" + "x" * 3_000


@pytest.fixture(scope="module")
def cache() -> Iterator[SyncClient]:
    with local_cluster(1) as cluster, SyncClient(cluster.addresses[0], timeout=DEADLINE_SECONDS) as client:
        client.set_many({f"{number:0200}": os.urandom(1_000) for number in range(1_500)})
        yield client


@pytest.fixture
def pipe() -> Iterator[int]:
    """The writing end of a pipe that nobody reads."""
    reading, writing = os.pipe()
    yield writing
    os.close(reading)
    os.close(writing)


@pytest.mark.parametrize(
    "arguments", [["scan", "--values"], ["scan"], ["watch"], ["backup", "-"]], ids=" ".join
)
def test_ctrl_c_ends_a_command_that_has_filled_its_pipe(cache, pipe, arguments):
    def is_full(_):
        cache.set(LONG_KEY, b"an event for watch")
        return not has_room(pipe)

    assert interrupted([*arguments, "--target", cache.target], pipe, is_full) == 130


@pytest.mark.skipif(not Path("/proc/self/wchan").exists(), reason="needs to see where a process waits")
@pytest.mark.parametrize("arguments", [["incr", "n"], ["get", "k", "--json"], ["stats"]], ids=" ".join)
def test_ctrl_c_ends_a_command_that_cannot_flush_its_result(cache, pipe, arguments):
    def is_writing(pid):
        return "pipe_w" in Path(f"/proc/{pid}/wchan").read_text()

    while has_room(pipe):
        os.write(pipe, bytes(select.PIPE_BUF))
    assert interrupted([*arguments, "--target", cache.target], pipe, is_writing) == 130


def has_room(pipe: int) -> bool:
    return bool(select.select([], [pipe], [], 0)[1])


def interrupted(arguments: list[str], pipe: int, is_blocked: Callable[[int], bool]) -> int:
    """Runs a command until `is_blocked(pid)`, presses Ctrl-C once, and returns the exit code."""
    command, environment = [sys.executable, "-m", "cacheservice", *arguments], {"PYTHONUNBUFFERED": ""}
    with subprocess.Popen(command, stdout=pipe, env=os.environ | environment) as process:
        try:
            wait_until(lambda: process.poll() is not None or is_blocked(process.pid), "the output is blocked")
            process.send_signal(signal.SIGINT)
            return process.wait(DEADLINE_SECONDS)
        finally:
            process.kill()
