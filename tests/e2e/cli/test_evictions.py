"""import, copy and restore tell if the cluster has evicted what they have brought, and only then."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.testing import LocalCluster, wait_until
from cacheservice.tools.importers.importer import Importer
from tests.e2e.cli.nodes import local_cluster
from tests.e2e.importers import conftest as of_importers
from tests.e2e.importers.servers import RedisProcess

VALUE = Random(1).randbytes(100_000)
TOO_MANY = 250
"""More values than a node of 16 MiB holds."""

server = of_importers.server


@pytest.fixture
def small() -> Iterator[LocalCluster]:
    with local_cluster(1, max_memory="16MiB") as cluster:
        yield cluster


@pytest.fixture
def cache(small: LocalCluster) -> Iterator[SyncClient]:
    with SyncClient(small.addresses, timeout=60) as client:
        yield client


def cli(*arguments: object) -> Result:
    return CliRunner().invoke(app, list(map(str, arguments)))


def fill(write: Callable[[str, bytes], object], namespace: str, count: int = TOO_MANY) -> None:
    for number in range(count):
        write(f"{namespace}:{number}", VALUE)


def after_the_last_batch(monkeypatch: pytest.MonkeyPatch, act: Callable[[Importer], object]) -> None:
    run = Importer.run

    async def run_and_act(importer: Importer, on_progress: Callable[[], None]) -> None:
        await run(importer, on_progress)
        act(importer)

    monkeypatch.setattr(Importer, "run", run_and_act)


def test_an_import_into_too_small_a_cluster_fails_until_that_is_accepted(
    small: LocalCluster, cache: SyncClient, server: RedisProcess
) -> None:
    fill(server.client.set, "session")
    command = ["import", server.url, "--target", small.addresses[0]]
    for _ in range(2):  # The second run evicts entries that it has found there.
        done = cli(*command, "--json")
        report = json.loads(done.stdout)
        assert (done.exit_code, report["complete"]) == (1, False)
        assert report["evicted"] == TOO_MANY - len(list(cache.scan()))
        assert "were evicted from session" in done.stderr
    accepted = cli(*command, "--allow-eviction")
    assert (accepted.exit_code, accepted.stderr[:9]) == (0, "warning: ")


def test_an_import_says_that_a_namespace_that_never_evicts_has_no_room(server: RedisProcess) -> None:
    fill(server.client.set, "jobs", 20)
    namespaces = {"jobs": {"policy": "noeviction", "share": 0.1}}
    with local_cluster(1, max_memory="16MiB", namespaces=namespaces) as cluster:
        result = cli("import", server.url, "--target", cluster.addresses[0], "--allow-eviction")
    assert result.exit_code == 1
    assert "left out: no room (at most 1258290 bytes in the namespace)" in result.stdout


def test_a_full_cache_that_loses_imported_keys_for_other_reasons_is_no_failure(
    small: LocalCluster, cache: SyncClient, server: RedisProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(cache.set, "page")
    pages = len(list(cache.scan()))
    fill(server.client.set, "session", 20)
    server.client.rpush("jobs", "job")

    def use(_: Importer) -> None:
        cache.delete("session:0")
        cache.set("session:1", b"newer")
        cache.touch("session:2", 0.001)
        cache.invalidate_prefix("session:3")
        cache.list("jobs").pop()
        wait_until(lambda: cache.get("session:2") is None, "it has expired")

    after_the_last_batch(monkeypatch, use)
    done = cli("import", server.url, "--target", small.addresses[0])
    assert (done.exit_code, done.stderr) == (0, "")
    assert len(list(cache.scan("page:"))) < pages


def test_a_resumed_import_fails_for_the_evicted_entries_of_its_first_run(
    small: LocalCluster, cache: SyncClient, server: RedisProcess, tmp_path: Path
) -> None:
    fill(server.client.set, "session", 5)
    command = ["import", server.url, "--target", small.addresses[0], "--resume", tmp_path / "position"]
    with pytest.MonkeyPatch.context() as patch:
        after_the_last_batch(patch, Importer.stop)
        assert "stopped" in cli(*command).stderr
    server.client.flushall()
    fill(cache.set, "page")
    done = cli(*command)
    assert (done.exit_code, "5 entries that had arrived were evicted" in done.stderr) == (1, True)
    assert not list(tmp_path.glob("position*"))


@pytest.mark.parametrize(("namespace", "code", "start"), [("page", 0, "warning: "), ("jobs", 1, "error: ")])
def test_a_copy_fails_only_if_it_loses_entries_that_were_never_to_be_evicted(
    small: LocalCluster, namespace: str, code: int, start: str
) -> None:
    with local_cluster(1, namespaces={"jobs": {"policy": "noeviction", "share": 0.5}}) as old:
        with SyncClient(old.addresses, timeout=60) as source:
            fill(source.set, namespace)
        done = cli("copy", "--from", old.addresses[0], "--to", small.addresses[0], "--all-namespaces")
    assert (done.exit_code, done.stderr[: len(start)]) == (code, start)
    assert f"were evicted from {namespace}" in done.stderr


def test_a_restore_warns_of_evicted_entries(small: LocalCluster, tmp_path: Path) -> None:
    with local_cluster(1) as old, SyncClient(old.addresses, timeout=60) as source:
        fill(source.set, "page")
        assert cli("backup", tmp_path / "backup", "--target", old.addresses[0]).exit_code == 0
    done = cli("restore", tmp_path / "backup", "--target", small.addresses[0])
    assert (done.exit_code, done.stderr[:9]) == (0, "warning: ")
    assert "were evicted from page" in done.stderr
