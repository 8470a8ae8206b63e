"""What stats and the metrics say about near caches."""

import json
import os
import signal
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from cacheservice import SyncClient
from cacheservice.cli.main import app
from cacheservice.testing import NodeProcess, wait_until

HOLDER = """
import sys
from cacheservice import SyncClient
with SyncClient(sys.argv[1], timeout=10) as cache:
    while True:
        cache.get("exact:held")
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    (settings := folder / "node.toml").write_text("[namespaces.exact]\nnear_cache = true\n")
    process = NodeProcess(folder, "n1", "--config", str(settings))
    yield process.address
    assert process.stop() == 0


def stats(node, *flags):
    done = CliRunner().invoke(app, ["stats", "--target", node, *flags], env={"COLUMNS": "200"})
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout) if flags else done.stdout


def test_local_hits_count_apart_and_in_the_hit_ratio(node):
    with SyncClient(node, timeout=10) as cache:
        assert cache.get("exact:a") is None
        cache.set("exact:a", b"1")
        wait_until(lambda: cache.get("exact:a") and cache.near_cache_stats.hits, "a copy serves the key")
        for _ in range(500):
            cache.get("exact:a")
        local = cache.near_cache_stats.hits
    wait_until(lambda: stats(node, "--json")["nodes"][0]["local_hits"] == local, "the hits are reported")
    found = stats(node, "--json")
    [own] = found["nodes"]
    assert found["hit_ratio"] == (own["hits"] + local) / (own["hits"] + local + 1)
    assert [(each["hits"], each["local_hits"]) for each in own["namespaces"]] == [
        (own["hits"] + local, local)
    ]
    assert "near caches: served" in " ".join(stats(node).split())


def test_stats_names_only_namespaces_that_would_gain(node):
    with SyncClient(node, timeout=10, near_cache=False) as cache:

        def is_named():
            for _ in range(100):
                cache.get_many(["menu:top", "exact:top", "cart:1"])
                cache.set("cart:1", b"1")
            return "'menu' would gain from near_cache = true" in stats(node)

        wait_until(is_named, "stats names the namespace")
    assert set(stats(node, "--json")["near_cache_gains"]) <= {"menu"}


def test_stats_names_a_holder_that_delays_writes(node):
    with (
        subprocess.Popen([sys.executable, "-c", HOLDER, node]) as holder,
        SyncClient(node, timeout=10) as cache,
    ):

        def is_named():
            holder.send_signal(signal.SIGSTOP)
            os.waitpid(holder.pid, os.WUNTRACED)
            cache.set("exact:held", b"1")
            holder.send_signal(signal.SIGCONT)
            return f"/{holder.pid}" in stats(node)

        try:
            wait_until(is_named, "stats names the holder")
        finally:
            holder.kill()
    calls = stats(node, "--json")["nodes"][0]["slow_calls"]
    assert "near caches" in {call["spent"][0]["reason"] for call in calls}
