"""The recipes in clients/stubs, with the commands of their guide. `make recipes` runs them."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
from typing import Any

import pytest

from cacheservice.client import SyncClient
from cacheservice.driver.v1.driver_pb2 import SetRequest
from cacheservice.testing import LocalCluster
from tests.documents import ROOT, blocks_of

GUIDE = ROOT / "docs/guides/other-languages.md"
COMPILED = [pytest.param(each, marks=pytest.mark.soak) for each in ("java", "go", "cpp", "rust")]
"""Each first build takes minutes."""


def test_the_guide_quotes_the_recipes() -> None:
    paths = re.findall(r"clients/\S*stubs/\S+(?=\))", GUIDE.read_text())
    paths.append("tests/e2e/java_client/Routed.java")
    sources = " ".join(word for path in paths for word in (ROOT / path).read_text().split())
    for block in blocks_of(GUIDE):
        assert block.language == "sh" or " ".join(block.code.split()) in sources, block


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("language", ["python", *COMPILED])
def test_a_recipe_generates_stubs_that_load_once(language: str) -> None:
    folder = "go/example/stubs" if language == "go" else f"stubs/{language}"
    [commands] = [each.code for each in blocks_of(GUIDE) if f"cd clients/{folder}\n" in each.code]
    # That Python lacks this project, whose package would hide the generated one.
    env = os.environ | {"PATH": f"{ROOT}/.venv-proto/bin:{os.environ['PATH']}", "PYTHONPATH": ""}
    with LocalCluster() as cluster, SyncClient(cluster.addresses, timeout=60) as cache:
        commands = commands.replace("127.0.0.1:7700", cluster.addresses[0])
        done = subprocess.run(
            ["sh", "-ec", commands], cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True, check=False
        )
        assert done.returncode == 0, done.stdout
        assert done.stdout.endswith("querying the database\nAda\nAda\n")
        assert cache.get("user:1") == b"Ada"
    # A second copy of Google's classes compiles, but may hide the one that gRPC was built with.
    assert not (ROOT / "clients/stubs" / language / "target/classes/com/google").exists()


def test_the_python_recipe_handles_missing_rows_and_failures() -> None:
    def fail() -> bytes:
        raise OSError

    recipe: Any = runpy.run_path(str(ROOT / "clients/stubs/python/example.py"))
    with LocalCluster(max_value_bytes=1_024, lease_seconds=600) as cluster:
        cache = recipe["connect"](cluster.addresses[0], ROOT / "clients/service-config-no-hedging.json")
        cached = recipe["cached"]
        with pytest.raises(OSError, match=r"^$"):
            cached(cache, "row", fail)
        assert cached(cache, "row", lambda: bytes(2_000)) == bytes(2_000)
        assert cached(cache, "row", lambda: None) is None
        assert cached(cache, "row", lambda: b"not loaded") is None
        cache.Set(SetRequest(key="due", value=b"old", ttl_seconds=600, load_seconds=3e8))
        assert cached(cache, "due", fail) == b"old"
