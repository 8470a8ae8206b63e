"""mirror, from a real server into a real node."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from itertools import dropwhile
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.testing import NodeProcess, wait_until
from tests.e2e.importers.servers import RedisProcess
from tests.e2e.processes import emptied_client


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    made = NodeProcess(tmp_path_factory.mktemp("mirror"), "n1")
    made.wait_ready()
    yield made
    assert made.stop() == 0


@pytest.fixture
def cache(node: NodeProcess) -> Iterator[SyncClient]:
    yield from emptied_client(node)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RedisProcess]:
    made = RedisProcess(tmp_path, "redis-server")
    yield made
    made.stop()


def started(node: NodeProcess, server: RedisProcess, *options: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "cacheservice", "mirror", server.url, "--target", node.address, *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_it_reports_until_it_is_stopped(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    server.client.mset({"a:1": "v", "a:2": "v", "b": "v"})
    options = ["--match", "a:*", "--map", "a:*=A:*", "--interval", "0.1", "--json"]
    with started(node, server, *options) as process:
        assert process.stdout is not None
        lines: list[dict[str, Any]] = []
        while not (lines and lines[-1]["lag_seconds"] is not None):
            lines.append(json.loads(process.stdout.readline()))
        states = dropwhile(lambda state: state == "disconnected", (line["state"] for line in lines))
        assert set(states) == {"importing", "following"}
        assert lines[-1]["lag_seconds"] < 5
        server.client.delete("a:1")
        server.client.mset({"a:2": "new", "a:3": "v"})
        wait_until(lambda: cache.get("A:3") == b"v", "the change comes")
        process.send_signal(signal.SIGTERM)
        stdout, stderr = process.communicate()
    assert (process.returncode, stderr) == (0, "")
    last = json.loads(stdout.splitlines()[-1])
    assert (last["written"], last["removed"], last["left_out"]) == (4, 1, {})
    assert {entry.key: entry.value for entry in cache.scan(values=True)} == {"A:2": b"new", "A:3": b"v"}


def test_what_is_left_out_is_named(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    server.client.xadd("s", {"a": "b"})
    server.client.set("k", "v")
    with started(node, server, "--interval", "0.1") as process:
        wait_until(lambda: cache.get("k") == b"v", "it is imported")
        assert process.stdout is not None
        while "following" not in process.stdout.readline():
            pass
        process.send_signal(signal.SIGINT)
        stdout, stderr = process.communicate()
    assert (process.returncode, stderr) == (1, "error: 1 key could not be copied\n")
    assert "left out: stream" in stdout


def test_stopped_too_early(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    server.client.mset({f"k{number}": "v" for number in range(5_000)})
    with started(node, server, "--rate", "500") as process:
        wait_until(lambda: any(cache.scan()), "a part is imported")
        process.send_signal(signal.SIGTERM)
        _, stderr = process.communicate()
    assert (process.returncode, stderr) == (1, "error: stopped before the cluster had caught up\n")


@pytest.mark.usefixtures("cache")
def test_a_server_that_hangs_does_not_keep_it_from_stopping(node: NodeProcess, server: RedisProcess) -> None:
    server.client.set("k", "v")
    with started(node, server, "--interval", "0.1") as process:
        assert process.stdout is not None
        while "following" not in process.stdout.readline():
            pass
        server.process.send_signal(signal.SIGSTOP)
        try:
            while " 0." in process.stdout.readline():
                """It is less than a second behind."""
            process.send_signal(signal.SIGINT)
            # Redis had 40 seconds for its answer.
            _, stderr = process.communicate(timeout=20)
        finally:
            server.process.send_signal(signal.SIGCONT)
    assert (process.returncode, stderr) == (1, "error: stopped before the cluster had caught up\n")


@pytest.mark.usefixtures("cache")
def test_a_terminal_shows_one_line(node: NodeProcess, server: RedisProcess) -> None:
    server.client.set("k", "v")
    command = f"{sys.executable} -m cacheservice mirror {server.url} --target {node.address}"
    with subprocess.Popen(
        ["script", "--quiet", "--command", command, "/dev/null"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        env={**os.environ, "TERM": "xterm"},
    ) as process:
        assert process.stdout is not None
        shown = b""
        while b"s behind, 1 written" not in shown:
            shown += os.read(process.stdout.fileno(), 1_000)
        process.terminate()


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["memcached://localhost:1"], 2, "redis://"),
        (["redis://localhost:x"], 2, "SOURCE"),
        (["redis://localhost?timeout=3"], 2, "no option 'timeout'"),
        (["redis://127.0.0.1:1", "--match", "**"], 2, "more than one"),
        (["redis://127.0.0.1:1"], 1, "Connection refused"),
        (["redis://user:secret@127.0.0.1:1"], 1, "redis://127.0.0.1:1: "),
        (["redis://127.0.0.1:1", "--target", "127.0.0.1:1"], 1, "UNAVAILABLE"),
    ],
)
def test_wrong_usage(node: NodeProcess, arguments: list[str], code: int, words: str) -> None:
    done = CliRunner().invoke(app, ["mirror", "--target", node.address, *arguments])
    assert (done.exit_code, done.stdout) == (code, "")
    assert words in done.stderr
    assert done.exception is None or isinstance(done.exception, SystemExit)


def test_missing_packages_are_named(node: NodeProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "redis", None)
    for name in ("mirror", "redis_connection", "redis_stream"):
        monkeypatch.delitem(sys.modules, f"cacheservice.tools.importers.{name}", raising=False)
    done = CliRunner().invoke(app, ["mirror", "redis://127.0.0.1:1", "--target", node.address])
    assert (done.exit_code, done.stdout) == (2, "")
    assert "pip install 'cacheservice[import]'" in done.stderr
