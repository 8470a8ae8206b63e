"""warm, with a node as a process and loaders as users write them."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.main import app
from cacheservice.client import JsonCodec, SyncClient
from cacheservice.client.loading.warming import Warming
from cacheservice.testing import wait_until
from tests.e2e.cli.nodes import local_cluster

ROOT = Path(__file__).resolve().parents[3]
LOADERS = """
import asyncio
import pathlib
import threading

calls = []

def plain(key):
    calls.append((key, threading.current_thread() is threading.main_thread()))
    return None if key == "none" else key.encode()

async def asynchronous(key):
    if key == "b":
        raise OSError("the database is down")
    return key.encode()

async def hanging(key):
    if key == "hangs":
        pathlib.Path(key).touch()
        await asyncio.Event().wait()
    return key.encode()

def down(key):
    raise OSError("the database is down")

class Users:
    @staticmethod
    def load(key):
        return {"name": key}

number = 7
"""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with local_cluster(1) as cluster:
        yield cluster.addresses[0]


@pytest.fixture(autouse=True)
def module(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The name of a module in the current folder, which has loaders."""
    with SyncClient(address, timeout=10) as cache:
        cache.delete_many([entry.key for entry in cache.scan()])
    name = f"loaders_{tmp_path.name}"
    (tmp_path / f"{name}.py").write_text(LOADERS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", [*sys.path])
    return name


def warm(address: str, source: str, loader: str, *options: str) -> Result:
    arguments = ["warm", "--from", source, "--loader", loader, "--target", address, *options]
    return CliRunner().invoke(app, arguments)


def test_the_keys_that_are_read_most_come_first(address: str, module: str) -> None:
    Path("access.csv").write_text(
        "once\nthrice\ntwice\nthrice\nnone\nnone\ntwice\nthrice\nnone\nnone\nw,,,set\n"
    )
    done = warm(address, "access.csv", f"{module}:plain", "--limit", "3", "--concurrency", "1", "--json")
    assert done.exit_code == 0, done.output
    figures = json.loads(done.stdout)
    assert figures.pop("seconds") > 0
    assert figures == {"loaded": 2, "cached": 0, "absent": 1, "failed": 0, "errors": {}}
    assert __import__(module).calls == [("none", False), ("thrice", False), ("twice", False)]
    with SyncClient(address, timeout=10) as cache:
        assert sorted(entry.key for entry in cache.scan() if not entry.absent) == ["thrice", "twice"]
    again = warm(address, "access.csv", f"{module}:plain", "--limit", "2", "--ttl", "60")
    assert (again.exit_code, again.stderr) == (0, "")
    assert "cached already: 1" in again.stdout


def test_the_format_and_the_rate_can_be_named(address: str, module: str) -> None:
    Path("log").write_text("7 3 0 0\n")
    assert warm(address, "log", f"{module}:plain", "--format", "redis").exit_code == 1
    with patch.object(Warming, "__init__", autospec=True, side_effect=Warming.__init__) as created:
        assert warm(address, "log", f"{module}:plain", "--format", "arc", "--rate", "500").exit_code == 0
    assert created.call_args.args[1] == 500
    assert sorted(key for key, _ in __import__(module).calls) == ["7", "8", "9"]


def test_errors_of_the_loader_are_named_and_end_nothing(address: str, module: str) -> None:
    Path("access.csv").write_text("a\nb\nc\n")
    done = warm(address, "access.csv", f"{module}:asynchronous")
    assert done.exit_code == 1
    assert done.stderr == "b: OSError: the database is down\nerror: 1 key could not be loaded\n"
    assert done.stdout.startswith("loaded 2 keys in ")


def test_a_key_that_is_not_tried_again_yet_is_no_new_error(module: str) -> None:
    Path("access.csv").write_text("again\n")
    with local_cluster(1, slow_failure_seconds=0, retry_seconds=3_600) as cluster:
        [address] = cluster.addresses
        for _ in range(2):
            assert "LoadFailed" not in warm(address, "access.csv", f"{module}:down").stderr
        done = warm(address, "access.csv", f"{module}:plain")
    assert done.exit_code == 1
    assert (
        "the loader was not called: earlier loads failed, or there were too many. Try again in "
        in done.stderr
    )


def test_values_of_other_types_need_the_codec_of_the_clients(address: str, module: str) -> None:
    Path("access.csv").write_text("user:1\n")
    refused = warm(address, "access.csv", f"{module}:Users.load")
    assert refused.exit_code == 1
    assert "a value must be bytes, not dict" in refused.stderr
    done = warm(address, "access.csv", f"{module}:Users.load", "--codec", "json")
    assert done.exit_code == 0, done.output
    with SyncClient(address, timeout=10, codec=JsonCodec()) as cache:
        assert cache.get("user:1") == {"name": "user:1"}


def test_hot_keys_of_another_cluster(address: str, module: str) -> None:
    with SyncClient(address, timeout=10) as cache:
        for _ in range(100):
            cache.get_many(["hot:1", "hot:2"])

        def are_known() -> bool:
            printed = CliRunner().invoke(app, ["hotkeys", "--json", "--target", address]).stdout
            Path("hotkeys.json").write_text(printed)
            return "hot:2" in printed

        wait_until(are_known, "the node knows its hot keys")
        done = warm(address, "hotkeys.json", f"{module}:plain", "--limit", "2")
        assert done.exit_code == 0, done.output
        assert cache.get_many(["hot:1", "hot:2"]) == {"hot:1": b"hot:1", "hot:2": b"hot:2"}


@pytest.mark.parametrize(
    ("loader", "words"),
    [
        ("nothing:load", "ModuleNotFoundError"),
        ("MODULE:nothing", "AttributeError"),
        ("MODULE", "is not MODULE:FUNCTION"),
        ("MODULE:number", "is not a function"),
    ],
)
def test_a_loader_that_is_not_there(address: str, module: str, loader: str, words: str) -> None:
    Path("access.csv").write_text("a\n")
    done = warm(address, "access.csv", loader.replace("MODULE", module))
    assert (done.exit_code, done.stdout) == (2, "")
    assert words in done.stderr


def test_ctrl_c_shows_what_was_done(address: str, module: str) -> None:
    Path("access.csv").write_text("a\nhangs\nc\n")
    arguments = ["--from", "access.csv", "--loader", f"{module}:hanging", "--target", address]
    command = [sys.executable, "-m", "cacheservice", "warm", *arguments, "--concurrency", "1", "--json"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    ) as process:
        wait_until(Path("hangs").exists, "the first key is loaded and counted")
        process.send_signal(signal.SIGINT)
        stdout, stderr = process.communicate()
    figures = json.loads(stdout)
    assert (figures["loaded"], figures["cached"], figures["failed"]) == (1, 0, 0)
    assert (process.returncode, stderr) == (130, "error: stopped before the end: run it again to continue\n")


def test_without_a_node_nothing_is_loaded(module: str) -> None:
    Path("access.csv").write_text("a\n")
    done = warm("127.0.0.1:1", "access.csv", f"{module}:plain")
    assert (done.exit_code, done.stdout) == (1, "")
    assert "UNAVAILABLE" in done.stderr
    assert __import__(module).calls == []


def test_a_log_without_reads_is_reported(address: str, module: str) -> None:
    Path("access.csv").write_text("a,,,set\n")
    assert "holds no reads" in warm(address, "access.csv", f"{module}:plain").stderr
