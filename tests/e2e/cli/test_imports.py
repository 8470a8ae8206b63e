"""Short commands spend most of their time on imports, so they must not import what they do not use."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cacheservice.testing import LocalCluster

HEAVY = {
    "cacheservice.client.collections.collection",
    "cacheservice.client.cached.decorator",
    "cacheservice.client.sync",
    "cacheservice.client.topics",
    "cacheservice.node",
    "cacheservice.server",
    "cacheservice.tools",
    "fractions",
    "grpc",
    "hashlib",
    "importlib.metadata",
    "opentelemetry",
    "pydantic",
    "rich",
    "typing_extensions",
    "uvloop",
    "zoneinfo",
}
PROGRAM = """
import atexit, sys
from cacheservice.__main__ import main

atexit.register(lambda: print(*sys.modules, file=sys.stderr))
main()
"""


@pytest.fixture(scope="module")
def target() -> Iterator[str]:
    with LocalCluster(1) as cluster:
        yield cluster.addresses[0]


@pytest.mark.parametrize("line", ["get k", "set k v --ttl 5m", "incr n", "delete k", "scan k --json"])
def test_a_short_command_imports_no_heavy_module(target: str, line: str) -> None:
    imported = imports_of(*line.split(), "--target", target)
    assert "cacheservice.cli.commands.entries" in imported
    assert not imported & HEAVY


def test_a_backup_imports_neither_pydantic_nor_rich(target: str, tmp_path: Path) -> None:
    imported = imports_of("backup", str(tmp_path / "file"), "--target", target)
    assert imported & {"pydantic", "rich", "zstandard"} == {"zstandard"}


def imports_of(*arguments: str) -> set[str]:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *arguments],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return set(done.stderr.splitlines()[-1].split())
