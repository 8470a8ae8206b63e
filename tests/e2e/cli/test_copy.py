"""copy, between two clusters of real nodes to which programs write meanwhile."""

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from itertools import batched
from pathlib import Path
from typing import Any

import grpc
import pytest
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.client import Client, SyncClient
from cacheservice.driver.v1 import driver_pb2
from cacheservice.testing import LocalCluster, wait_until
from cacheservice.tools.importers.copier import Copier
from cacheservice.tools.importers.copy_history import HISTORY_KEY
from cacheservice.tools.importers.importer import ResumeFile
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import collections_pb2
from tests.e2e.cli.nodes import local_cluster
from tests.e2e.processes import patient_cluster
from tests.stubs import cache_stub, collection_stub

Clusters = tuple[LocalCluster, LocalCluster]
Meddle = Callable[[], Awaitable[Any]]


@pytest.fixture(scope="module")
def clusters() -> Iterator[Clusters]:
    """An old cluster of two nodes, and a new one, whose nodes have the same names."""
    with local_cluster(2) as old, local_cluster(2) as new:
        yield old, new


def emptied(cache: SyncClient) -> SyncClient:
    """Deletes in parts: the nodes share this process, and all at once may take them beyond one deadline."""
    for keys in batched([entry.key for entry in cache.scan()], 1_000, strict=False):
        cache.delete_many(keys)
    return cache


@pytest.fixture
def old(clusters: Clusters) -> Iterator[SyncClient]:
    with SyncClient(clusters[0].addresses, timeout=60) as cache:
        yield emptied(cache)


@pytest.fixture
def new(clusters: Clusters) -> Iterator[SyncClient]:
    with SyncClient(clusters[1].addresses, timeout=60) as cache:
        yield emptied(cache)


@pytest.fixture
def flags(clusters: Clusters) -> list[str]:
    old, new = clusters
    return ["copy", "--from", old.addresses[0], "--to", ",".join(new.addresses)]


def copy(flags: list[str], *more: str) -> dict[str, Any]:
    done = CliRunner().invoke(app, [*flags, *more, "--json"])
    assert (done.exit_code, done.stderr) == (0, ""), done.output
    figures: dict[str, Any] = json.loads(done.stdout)
    return figures


def entries(cache: SyncClient) -> list[Any]:
    return [entry for entry in cache.scan(values=True) if entry.key != HISTORY_KEY]


def test_a_counter_and_a_value_larger_than_a_page_are_copied(
    old: SyncClient, new: SyncClient, flags: list[str]
) -> None:
    old.set("large", bytes(3_000_000))
    old.incr("visits", 5)
    old.set("kept", b"1")
    new.list("kept").push(b"a")
    figures = copy(flags)
    assert figures.pop("seconds") > 0
    assert (figures.pop("skipped"), figures.pop("skipped_namespaces")) == (0, [])
    assert figures == {"copied": 2, "kept": 1, "missing": {}, "unreachable": [], "since_seconds": None}
    assert (new.get("large"), new.incr("visits"), new.list("kept").range()) == (bytes(3_000_000), 6, [b"a"])


@pytest.mark.parametrize("naming", ["--prefix=jobs:", "--all-namespaces"])
def test_a_finished_job_does_not_come_back(naming: str, clusters: Clusters, old: SyncClient) -> None:
    namespaces = {"jobs": {"policy": "noeviction", "share": 0.5}}
    with local_cluster(1, namespaces=namespaces) as target, SyncClient(target.addresses, timeout=60) as new:
        flags = ["copy", "--from", clusters[0].addresses[0], "--to", target.addresses[0]]
        old.set("jobs:1", b"job")
        copy(flags, naming)
        assert new.delete("jobs:1")
        old.set("page:1", b"page")
        done = CliRunner().invoke(app, flags)
        assert done.exit_code == 0
        assert "skipped 1 entry of journaled, strict or noeviction namespaces (jobs)" in done.stderr
        assert [entry.key for entry in entries(new)] == ["page:1"]


def test_copy_takes_all_entries_with_the_prefix_and_no_others(
    old: SyncClient, new: SyncClient, flags: list[str]
) -> None:
    old.set_many({f"item:{number}": b"%d" % number for number in range(2_500)})
    old.set_many({f"other:{number}": b"" for number in range(100)})
    figures = copy(flags, "--prefix", "item:")
    # On a busy machine, some may be written again because the answer was late.
    assert figures["copied"] + figures["kept"] == 2_500
    assert {entry.key: entry.value for entry in entries(new)} == {
        f"item:{number}": b"%d" % number for number in range(2_500)
    }


def test_the_newer_entry_wins(old: SyncClient, new: SyncClient, flags: list[str]) -> None:
    old.set_many({"a": b"old", "b": b"old", "c": b"old"})
    new.set("b", b"new")
    assert copy(flags)["copied"] == 2
    assert new.get_many([*"abc"]) == {"a": b"old", "b": b"new", "c": b"old"}
    old.set("a", b"newer")
    new.set("c", b"newer")
    figures: dict[str, Any] = {}

    def has_copied() -> bool:
        # If a call takes longer than the time between two writes, the one in the new cluster stays.
        figures.update(copy(flags, "--full"))
        return bool(figures["copied"])

    wait_until(has_copied, "the copy")
    assert (figures["copied"], figures["kept"]) == (1, 2)
    assert new.get_many([*"abc"]) == {"a": b"newer", "b": b"new", "c": b"newer"}


def test_the_newer_collection_wins(
    old: SyncClient, new: SyncClient, flags: list[str], clusters: Clusters
) -> None:
    def push(cluster: LocalCluster, key: str, element: bytes) -> None:
        with grpc.insecure_channel(cluster.addresses[0]) as channel:
            request = collections_pb2.ListPushRequest(key=key, elements=[element])
            collection_stub(channel).ListPush(request, timeout=10)

    def elements(key: str) -> list[bytes]:
        with grpc.insecure_channel(clusters[1].addresses[0]) as channel:
            request = driver_pb2.ListRangeRequest(key=key)
            return list(collection_stub(channel).ListRange(request, timeout=10).elements)

    for key in ("changed", "replaced", "both", "same"):
        push(clusters[0], key, b"first")
    assert copy(flags)["copied"] == 4
    push(clusters[0], "changed", b"second")
    old.set("replaced", b"plain")
    push(clusters[0], "both", b"second")
    push(clusters[1], "both", b"third")
    # That gives it a new version, but does not make it younger.
    assert new.touch("changed", 600)

    def has_arrived() -> bool:
        # If a call takes longer than the time between two writes, the one in the new cluster stays.
        copy(flags, "--full")
        plain = {entry.key: entry.value for entry in entries(new) if entry.value}
        return len(elements("changed")) == 2 and plain == {"replaced": b"plain"}

    wait_until(has_arrived, "the copy")
    assert copy(flags)["kept"] == 4
    found = [sorted(elements(key)) for key in ("changed", "both", "same")]
    assert found == [[b"first", b"second"], [b"first", b"third"], [b"first"]]


def aged(cache: SyncClient, *keys: str) -> None:
    """Writes keys, and waits until a slow call cannot make them seem younger than the next copy."""
    cache.set_many(dict.fromkeys(keys, b"v"))
    wait_until(lambda: cache.lookup(keys[-1]).age > 1.5, "the entries to age")


def test_a_later_copy_brings_no_deleted_key_back(old: SyncClient, new: SyncClient, flags: list[str]) -> None:
    """Deletions in the source are not copied, so docs/operations/upgrading.md asks to delete in both."""
    aged(old, "in old", "in new", "in both", "written again")
    copy(flags)
    old.delete_many(["in old", "in both"])
    new.delete_many(["in new", "in both", "written again"])
    old.set("written again", b"v")
    done = CliRunner().invoke(app, flags)
    assert "only what was written since the last complete copy began" in done.stdout
    assert {entry.key for entry in entries(new)} == {"in old", "written again"}
    assert copy(flags, "--full")["since_seconds"] is None
    assert new.get("in new") == b"v"


def test_an_earlier_copy_counts_only_for_its_prefix_and_its_source(
    old: SyncClient, new: SyncClient, flags: list[str]
) -> None:
    with local_cluster(1) as other, SyncClient(other.addresses, timeout=60) as cache:
        cache.set("a:other", b"v")
        aged(old, "a:1", "b:1")
        copy(flags, "--prefix", "a:")
        new.delete("a:1")
        copy(flags)
        copy(["copy", "--from", other.addresses[0], *flags[3:]])
    assert {entry.key for entry in entries(new)} == {"b:1", "a:other"}


@pytest.mark.usefixtures("new")
def test_copy_prints_a_readable_summary(old: SyncClient, flags: list[str]) -> None:
    old.set("a", b"1")
    done = CliRunner().invoke(app, [*flags, "--rate", "1000"])
    assert (done.exit_code, done.stderr) == (0, "")
    assert done.stdout.startswith("copied 1 entry in ")


class Meddling(Client):
    """A client of the old cluster that calls a function before each page with values, or after it."""

    def __init__(self, target: str, *, before: Meddle | None = None, after: Meddle | None = None) -> None:
        super().__init__(target, timeout=10)
        self.before, self.after = before, after

    async def scan_page(self, request: pb.ScanRequest) -> driver_pb2.ScanResponse:
        if request.include_values and self.before:
            await self.before()
        page = await super().scan_page(request)
        if request.include_values and self.after:
            await self.after()
        return page


@pytest.fixture
async def target(new: SyncClient, clusters: Clusters) -> AsyncIterator[Client]:
    assert not list(new.scan())
    async with Client(clusters[1].addresses, timeout=10) as client:
        yield client


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("what", ["set", "delete", "invalidate_prefix", "incr"])
async def test_copy_keeps_concurrent_changes_in_the_target(
    old: SyncClient,
    target: Client,
    clusters: Clusters,
    when: str,
    what: str,
) -> None:
    """After the lease was taken: before the old cluster is read, or after that."""
    old.set("a:1", b"7")

    async def meddle() -> None:
        await getattr(target, what)("a:1", *([b"new"] if what == "set" else []))

    async with Meddling(clusters[0].addresses[0], **{when: meddle}) as source:
        copier = Copier(source, target)
        await copier.run()
    assert (copier.tally.imported, copier.tally.kept) == (0, 1)
    expected = {"set": b"new", "incr": b"1"}.get(what)
    assert await target.get("a:1") == expected


async def test_copy_repeats_entries_that_change_in_the_source(
    old: SyncClient, target: Client, clusters: Clusters
) -> None:
    old.set_many({"a": b"1", "b": b"1"})
    changes = iter([b"2", b"3"])

    async def change() -> None:
        if value := next(changes, None):
            await source.set("a", value)

    source = Meddling(clusters[0].addresses[0], after=change)
    async with source:
        copier = Copier(source, target)
        await copier.run()
    assert (copier.tally.imported, copier.tally.kept) == (2, 0)
    assert await target.get_many([*"ab"]) == {"a": b"3", "b": b"1"}


@pytest.mark.parametrize("when", ["before", "after"])
async def test_new_entries_in_the_source_do_not_push_others_out_of_the_copy(
    old: SyncClient, target: Client, clusters: Clusters, when: str
) -> None:
    """After a page was listed: before its values are read, or before it is checked for changes."""
    keys = [f"item:{number}" for number in range(20)]
    old.set_many(dict.fromkeys([*keys, "deleted"], b"1"))
    changes = [dict.fromkeys([*keys, *(f"new:{number}" for number in range(200))], b"2")]

    async def change() -> None:
        if changes:
            await source.set_many(changes.pop())
            await source.delete("deleted")

    source = Meddling(clusters[0].addresses[0], **{when: change})
    async with source:
        await Copier(source, target).run()
    assert await target.get_many(keys) == dict.fromkeys(keys, b"2")


async def test_users_of_the_target_wait_for_the_copy_instead_of_loading(
    old: SyncClient, target: Client, clusters: Clusters
) -> None:
    old.set("a", b"copied")
    reading: list[asyncio.Task[Any]] = []

    async def load(_: str) -> bytes:
        raise AssertionError("the copy has the lease")

    async def read() -> None:
        reading.append(asyncio.create_task(target.get_or_load("a", load)))
        await asyncio.sleep(0.1)

    async with Meddling(clusters[0].addresses[0], before=read) as source:
        await Copier(source, target).run()
    assert await reading[0] == b"copied"


async def test_a_load_in_the_target_that_is_given_up_leaves_no_gap(
    old: SyncClient, target: Client, clusters: Clusters
) -> None:
    old.set("a", b"copied")
    async with grpc.aio.insecure_channel(clusters[1].addresses[0]) as channel:
        stub = cache_stub(channel)
        lease = await stub.Get(driver_pb2.GetRequest(key="a", lease=driver_pb2.LeaseOptions()))
        assert lease.lease_token

        async def give_up() -> None:
            await stub.ReleaseLease(driver_pb2.ReleaseLeaseRequest(key="a", lease_token=lease.lease_token))

        async with Meddling(clusters[0].addresses[0], after=give_up) as source:
            copier = Copier(source, target)
            await copier.run()
    assert copier.tally.imported == 1
    assert await target.get("a") == b"copied"


@pytest.mark.soak
def test_a_node_of_the_target_dies_meanwhile(old: SyncClient, flags: list[str], tmp_path: Path) -> None:
    keys = [f"item:{number}" for number in range(10_000)]
    old.set_many(dict.fromkeys(keys, b"v"))
    target = patient_cluster(tmp_path, 3)
    try:
        with SyncClient(target.addresses, timeout=10) as new:
            command = [sys.executable, "-m", "cacheservice", *flags[:3], "--to", ",".join(target.addresses)]
            running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            wait_until(lambda: any(True for _ in new.scan()), "the copy has begun")
            target.nodes[1].kill()
            _, err = running.communicate(timeout=100)
            assert (running.returncode, err) == (0, b"")
            assert len(new.get_many(keys)) == len(keys)
    finally:
        target.kill()


def test_copy_resumes_where_it_was_stopped(
    old: SyncClient, new: SyncClient, flags: list[str], tmp_path: Path
) -> None:
    old.set_many({f"item:{number}": b"v" for number in range(3_000)})
    file = tmp_path / "copy.json"
    command = [sys.executable, "-m", "cacheservice", *flags, "--json", "--resume", str(file)]
    first = subprocess.Popen([*command, "--rate", "200"], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    wait_until(lambda: any(True for _ in new.scan()), "the copy has begun")
    first.send_signal(signal.SIGTERM)
    out, err = first.communicate()
    assert (first.returncode, err) == (1, b"error: stopped before the end: run it again to continue\n")
    begun = json.loads(out)["copied"]
    assert 0 < begun < 3_000
    assert len(list(new.scan())) == begun
    figures = copy(flags, "--resume", str(file))
    # If the answer to a write was late, the copy has repeated that, and found its own entries.
    assert figures["copied"] + figures["kept"] == 3_000
    assert len(entries(new)) == 3_000
    assert not file.exists()


def test_a_file_of_another_copy_is_refused(flags: list[str], tmp_path: Path) -> None:
    file = tmp_path / "copy.json"
    ResumeFile(file, ["a", "b", ""]).write({"page_token": ""}, KeyTally())
    done = CliRunner().invoke(app, [*flags, "--resume", str(file)])
    assert (done.exit_code, done.stdout) == (2, "")
    assert "other options" in done.stderr
    file.write_text("[]")
    assert (
        "was not written by this command" in CliRunner().invoke(app, [*flags, "--resume", str(file)]).stderr
    )


def test_the_option_with_a_wrong_address_is_named(flags: list[str]) -> None:
    done = CliRunner().invoke(app, [*flags[:3], "--to", "localhost"])
    assert (done.exit_code, done.stderr) == (2, "error: --to: 'localhost' is not HOST:PORT\n")


def test_a_cluster_is_not_copied_to_itself(flags: list[str]) -> None:
    done = CliRunner().invoke(app, ["copy", "--from", flags[2], "--to", flags[2]])
    assert (done.exit_code, done.stderr) == (2, "error: --from and --to are the same cluster\n")


@pytest.mark.parametrize("missing", [0, 1])
def test_without_a_node_there_is_none(flags: list[str], missing: int) -> None:
    addresses = [flags[2], flags[2]]
    addresses[missing] = "127.0.0.1:1"
    done = CliRunner().invoke(app, ["copy", "--from", addresses[0], "--to", addresses[1]])
    assert (done.exit_code, done.stdout) == (1, "")
    assert "UNAVAILABLE" in done.stderr
    assert "with --from or --to." in done.stderr


def test_copy_names_entries_that_the_target_refuses(old: SyncClient, flags: list[str]) -> None:
    old.set_many({"small": b"v", "large": bytes(20_000)})
    with local_cluster(1, max_value_bytes=10_000) as small:
        done = CliRunner().invoke(app, [*flags[:3], "--to", small.addresses[0]])
        assert done.exit_code == 1
        assert done.stdout.startswith("copied 1 entry in ")
        assert "1 not copied, such as large: value must be" in done.stderr
        with SyncClient(small.addresses, timeout=60) as cache:
            assert cache.get(HISTORY_KEY) is None


@pytest.mark.usefixtures("no_deaths")
def test_a_source_that_lacks_entries_is_no_success(flags: list[str], tmp_path: Path) -> None:
    source = patient_cluster(tmp_path, 2, "--replication-factor", "1")
    try:
        with SyncClient(source.addresses, timeout=10) as cache:
            cache.set_many({f"item:{number}": b"v" for number in range(50)})
        source.nodes[0].kill()
        left = source.nodes[1].address
        for command in (["copy", "--from", left, *flags[3:]], ["scan", "--target", left]):
            done = CliRunner().invoke(app, command)
            assert done.exit_code == 1
            assert "n1 could not be reached; some of its entries may be missing" in done.stderr
    finally:
        source.kill()
