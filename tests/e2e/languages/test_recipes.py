"""The recipes in clients/stubs, with the commands of their guide. `make recipes` runs them."""

import os
import re
import runpy
import shutil
import sqlite3
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from django.http import Http404
from fastapi import HTTPException

from cacheservice.client import SyncClient
from cacheservice.driver.v1.driver_pb2 import SetRequest
from cacheservice.testing import LocalCluster
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.documents import ROOT, blocks_of

GUIDES = [ROOT / "docs/guides/other-languages.md", ROOT / "clients/stubs/README.md"]
COMPILED = [pytest.param(each, marks=pytest.mark.soak) for each in ("java", "go", "cpp", "rust")]
"""Each first build takes minutes."""


def commands_for(language: str) -> str:
    folder = "go/example/stubs" if language == "go" else f"stubs/{language}"
    [commands] = [
        each.code for page in GUIDES for each in blocks_of(page) if f"cd clients/{folder}\n" in each.code
    ]
    return commands


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.name)
def test_the_guide_quotes_the_recipes(page: Path) -> None:
    links = re.findall(r"\]\(([^)#]+)\)", page.read_text())
    paths = [page.parent / link for link in links if not link.endswith(".md")]
    sources = " ".join(word for path in paths for word in path.read_text().split())
    for block in blocks_of(page):
        assert block.language == "sh" or " ".join(block.code.split()) in sources, block


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("language", ["python", *COMPILED])
def test_a_recipe_generates_stubs_that_load_once(language: str) -> None:
    commands = commands_for(language)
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


@contextmanager
def stale_entries(keys: Iterable[str]) -> Iterator[tuple[str, CacheServiceStub]]:
    """A node on which the keys are stale. It grants one load of `busy:1`, and refuses the next."""
    with LocalCluster(lease_seconds=600, namespaces={"busy": {"max_concurrent_loads": 1}}) as cluster:
        [address] = cluster.addresses[:1]
        with grpc.insecure_channel(address) as channel:
            cache = CacheServiceStub(channel)
            for key in keys:
                cache.Set(pb.SetRequest(key=key, value=b"old", ttl_seconds=0.001, stale_seconds=600))
                while cache.Get(pb.GetRequest(key=key)).outcome == pb.GET_OUTCOME_HIT:
                    pass
            assert cache.GetOrLease(pb.GetOrLeaseRequest(key="busy:1"), timeout=60).lease_token
            yield address, cache


def test_the_python_recipe_returns_an_old_value_only_for_an_outage() -> None:
    def fail(error: Exception) -> bytes:
        raise error

    def http_error(status: int) -> Exception:
        return httpx.HTTPStatusError("", request=httpx.Request("GET", "/"), response=httpx.Response(status))

    outages = [TimeoutError(), ConnectionRefusedError(), sqlite3.OperationalError(), http_error(429)]
    answers = [Http404(), HTTPException(403), http_error(404)]
    errors = {f"k{number}": error for number, error in enumerate([*outages, *answers, KeyError()])}
    recipe: Any = runpy.run_path(str(ROOT / "clients/stubs/python/example.py"))
    with stale_entries([*errors, "nested", "status"]) as (_, cache):
        cached = partial(recipe["cached"], cache)
        for key, error in errors.items():
            if error in outages:
                assert cached(key, partial(fail, error)) == b"old"
            else:
                with pytest.raises(type(error)):
                    cached(key, partial(fail, error))
            is_gone = cache.Get(pb.GetRequest(key=key)).outcome == pb.GET_OUTCOME_MISS
            assert is_gone == (error in answers)
        assert cached("nested", lambda: cached("busy:2", pytest.fail)) == b"old"
        with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
            cached("status", lambda: cached("", pytest.fail))


@pytest.mark.soak
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    ("source", "main"),
    [
        ("java/src/main/java/Example.java", "  public static void main("),
        ("cpp/main.cc", "int main("),
        ("rust/src/main.rs", "#[tokio::main]"),
    ],
    ids=["java", "cpp", "rust"],
)
def test_a_recipe_tells_errors_apart_and_outlives_its_caller(source: str, main: str, tmp_path: Path) -> None:
    """Runs the recipe with the `main` from recipe_mains. Go's recipe has a test of its own."""
    for folder in "proto", "clients/stubs":
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("build", "target"))
    for config in ROOT.glob("clients/service-config*.json"):
        shutil.copy(config, tmp_path / "clients")
    program, language = tmp_path / "clients/stubs" / source, source.partition("/")[0]
    replacement = ROOT / "tests/e2e/languages/recipe_mains" / f"{language}.txt"
    program.write_text(program.read_text().partition(main)[0] + replacement.read_text())
    with stale_entries(["outage", "nested", "answer", "other", "late"]) as (address, cache):
        commands = commands_for(language).replace("127.0.0.1:7700", address)
        printed = subprocess.check_output(["sh", "-ec", commands], cwd=tmp_path, text=True)
        assert printed.endswith("outage: old\nnested: old\nanswer: error\nother: error\nleft: Ada\n")
        outcomes = [cache.Get(pb.GetRequest(key=key)).outcome for key in ("answer", "other")]
        assert outcomes == [pb.GET_OUTCOME_MISS, pb.GET_OUTCOME_STALE]
