"""The pytest plugin, in a project that has none of this repository's configuration."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ASYNCIO_OPTION = ("-o", "asyncio_default_fixture_loop_scope=function")
TESTS = """
import threading

import pytest

@pytest.fixture(autouse=True)
def no_thread_is_left():
    yield
    assert threading.enumerate() == [threading.main_thread()]

def test_that_leaves_a_mess(sync_cache):
    assert sync_cache.typed(bytes).lock("busy").acquire()
    sync_cache.write_behind(len).set("a", b"1")
    sync_cache.subscribe("news")

@pytest.fixture
def anyio_backend():
    return "asyncio"

def test_sync(sync_cache):
    assert sync_cache.incr("visits") == 1

@pytest.mark.asyncio
async def test_both_clients_share_a_cache(async_cache, sync_cache):
    assert await async_cache.incr("visits") == 1
    assert sync_cache.incr("visits") == 2

@pytest.mark.asyncio(loop_scope="module")
async def test_on_a_shared_loop(async_cache):
    assert await async_cache.incr("visits") == 1

@pytest.mark.anyio
async def test_anyio(async_cache):
    assert await async_cache.incr("visits") == 1

@pytest.mark.parametrize("cacheservice_settings", [{"nodes": 2}])
def test_settings(cacheservice_cluster):
    assert len(cacheservice_cluster.addresses) == 2
"""


@pytest.mark.slow
def test_each_test_gets_an_empty_cache(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["cacheservice.testing.fixtures"]')
    (tmp_path / "test_application.py").write_text(TESTS)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "asyncio", "-p", "anyio", "-W", "error", *ASYNCIO_OPTION],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "6 passed" in done.stdout
