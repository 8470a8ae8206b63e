"""The main path on the lowest versions that pyproject.toml allows. All other tests have recent ones."""

import sys
from pathlib import Path

import pytest

from tests.e2e.go_program import BUILD_SECONDS, ROOT, run

PROGRAM = """
import cacheservice.contrib.grpc
from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster

with ProcessCluster(1) as cluster, SyncClient(cluster.addresses[0], timeout=60) as cache:
    print([cache.get_or_load("user:1", lambda _: name, ttl=600) for name in (b"Ada", b"Bob")])
"""


@pytest.mark.timeout(2 * BUILD_SECONDS)
@pytest.mark.skipif(sys.version_info >= (3, 15), reason="old releases lack wheels for later Pythons")
def test_a_node_starts_and_a_client_caches_a_value(tmp_path: Path) -> None:
    uv, python = str(Path(sys.executable).with_name("uv")), str(tmp_path / "bin/python")
    lowest = "--resolution", "lowest-direct", "--requirement", "pyproject.toml", "--extra", "server"
    run([uv, "venv", "--python", sys.executable, str(tmp_path)], ROOT, None, BUILD_SECONDS)
    run([uv, "pip", "install", "--python", python, *lowest], ROOT, None, BUILD_SECONDS)
    run([uv, "pip", "install", "--python", python, "--no-deps", "--editable", "."], ROOT, None, BUILD_SECONDS)
    assert "serve" in run([python, "-m", "cacheservice", "--help"], ROOT, None, BUILD_SECONDS)
    assert run([python, "-c", PROGRAM], ROOT, None, BUILD_SECONDS) == "[b'Ada', b'Ada']\n"
