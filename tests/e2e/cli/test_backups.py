"""backup and restore, between real clusters of different sizes."""

import asyncio
import io
import json
import resource
import stat
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.main import app
from cacheservice.client import Client, Outcome, SyncClient
from cacheservice.clock import SystemClock
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.testing import ProcessCluster
from cacheservice.tools.backups import (
    Backup,
    BackupPage,
    BackupReader,
    BackupWriter,
    Header,
    UnusableBackup,
    created,
)
from cacheservice.tools.importers.packing import packed_hash
from tests.e2e.patient_node import NO_DEATHS
from tests.e2e.processes import patient_cluster
from tests.resource_limits import limited

VALUES = {f"key:{number}": b"%d" % number for number in range(2_500)}
ENTRIES = len(VALUES) + 3


def invoke(*arguments: object, cluster: ProcessCluster | None = None, stdin: bytes = b"") -> Result:
    target = ["--target", cluster.nodes[0].address] if cluster else []
    return CliRunner().invoke(app, [*map(str, arguments), *target], stdin, catch_exceptions=False)


def restored(path: Path, cluster: ProcessCluster, *flags: str, code: int = 0) -> dict[str, Any]:
    done = invoke("restore", path, "--json", *flags, cluster=cluster)
    assert done.exit_code == code, done.output
    figures: dict[str, Any] = json.loads(done.stdout)
    return figures


def backup_of(*pages: BackupPage) -> bytes:
    file = io.BytesIO()
    writer = BackupWriter(file, Header(cluster_id="shop", prefix="", began_ms=1))
    for page in pages:
        writer.add(page)
    writer.finish()
    return file.getvalue()


@pytest.fixture(scope="module")
def of_three(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Result]:
    """A backup of three nodes, and the attempt to replace it once two of them were gone."""
    folder = tmp_path_factory.mktemp("three")
    path = folder / "backups" / "shop.backup"
    path.parent.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(NO_DEATHS, "1")
        cluster = patient_cluster(folder, 3)
    try:
        with SyncClient(cluster.addresses, timeout=30) as cache:
            cache.set_many(VALUES)
            cache.set("user:1", b"Ada", ttl=600, stale=60, tags=["org:7"])
            cache.incr("visits", 5)
            cache.hash("cart").set({"book": b"1"})
        done = invoke("backup", path, cluster=cluster)
        assert done.exit_code == 0, done.output
        cluster.nodes[1].kill()
        cluster.nodes[2].kill()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("cacheservice.tools.backups.SETTLE_SECONDS", 0)
            failed = invoke("backup", path, "--overwrite", cluster=cluster)
    finally:
        cluster.kill()
    return path, failed


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    cluster = patient_cluster(
        tmp_path_factory.mktemp("one"), 1, "--max-memory", "16MiB", "--max-value-bytes", "1MiB"
    )
    yield cluster
    cluster.kill()


@pytest.fixture
def cache(single: ProcessCluster) -> Iterator[SyncClient]:
    with SyncClient(single.addresses, timeout=30) as client:
        client.delete_many([entry.key for entry in client.scan()])
        yield client


def test_three_nodes_go_into_one(
    of_three: tuple[Path, Result], single: ProcessCluster, cache: SyncClient
) -> None:
    assert restored(of_three[0], single)["restored"] == ENTRIES
    assert cache.get_many(list(VALUES)) == VALUES
    assert cache.incr("visits") == 6


def test_a_backup_that_lacks_entries_fails_and_leaves_the_earlier_one(of_three: tuple[Path, Result]) -> None:
    path, failed = of_three
    assert failed.exit_code == 1
    assert "no backup was made" in failed.stderr
    assert "n3" in failed.stderr
    assert list(path.parent.iterdir()) == [path]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert f"is complete: {ENTRIES:,} entries" in invoke("restore", path, "--check").stdout


async def test_a_backup_and_a_scan_have_every_entry_once_although_a_node_is_killed(tmp_path: Path) -> None:
    """The node is the one that both are reading, so a replica must go on in the middle of its entries."""
    values = {f"key:{number}": b"%d" % number for number in range(6_000)}
    expected = sorted([*values.items(), ("absent", b""), ("stale", b"old")])
    file = io.BytesIO()
    with await asyncio.to_thread(patient_cluster, tmp_path, 3) as cluster:
        async with Client(cluster.addresses, timeout=30) as cache:
            await cache.set_many(values)
            await cache.set("stale", b"old", ttl=0.001, stale=600)
            absent = pb.SetRequest(key="absent", absent=True, ttl_seconds=600)
            await cache.nodes.at(cluster.addresses[0]).driver.Set(absent, timeout=30)
            scan = cache.scan(values=True)
            first = await anext(scan)
            assert cache.placement is not None
            [victim] = [
                node for node in cluster.nodes if node.address == cache.placement.owners(first.key)[0]
            ]
            kills = [victim.kill]
            await Backup(cache, file, SystemClock()).run(on_page=lambda: kills.pop()() if kills else None)
            scanned = [first, *[entry async for entry in scan]]
    assert sorted((entry.key, entry.value or b"") for entry in scanned) == expected
    assert scan.unreachable == ()
    saved = [entry for page in BackupReader(file).pages() for entry in page.entries]
    assert sorted((entry.key, entry.value) for entry in saved) == expected
    assert {entry.key for entry in saved if entry.absent or entry.expired_seconds} == {"absent", "stale"}


def test_newer_values_are_replaced_only_on_request(
    of_three: tuple[Path, Result], single: ProcessCluster, cache: SyncClient
) -> None:
    cache.set("user:1", b"Grace")
    cache.hash("cart").set({"pen": b"1"})
    assert (
        "2 not restored: the cluster has these keys" in invoke("restore", of_three[0], cluster=single).stdout
    )
    assert (cache.get("user:1"), cache.hash("cart").all()) == (b"Grace", {"pen": b"1"})
    assert restored(of_three[0], single, "--overwrite", "--prefix", "user:")["restored"] == 1
    assert (cache.get("user:1"), cache.hash("cart").all()) == (b"Ada", {"pen": b"1"})


def test_times_to_live_have_gone_on(single: ProcessCluster, cache: SyncClient, tmp_path: Path) -> None:
    entries = [
        pb.EntryInfo(key="dead", value=b"1", ttl_seconds=900, stale_seconds=50),
        pb.EntryInfo(key="dead too", value=b"1", expired_seconds=500, stale_seconds=1_200),
        pb.EntryInfo(key="stale", value=b"1", ttl_seconds=900, stale_seconds=700),
        pb.EntryInfo(key="absent", absent=True, ttl_seconds=1_600),
    ]
    (path := tmp_path / "old").write_bytes(
        backup_of(BackupPage.of(SystemClock().wall_ms() - 1_000_000, entries))
    )
    assert restored(path, single).items() >= {"restored": 2, "expired": 2}.items()
    found = {entry.key: entry for entry in cache.scan()}
    assert cache.lookup("stale").outcome is Outcome.STALE
    assert 300 < found["stale"].stale <= 600
    assert 300 < (found["absent"].ttl or 0) <= 600
    assert found["absent"].absent


def test_entries_that_a_smaller_cluster_lacks_are_counted(
    single: ProcessCluster, cache: SyncClient, tmp_path: Path
) -> None:
    path, value = tmp_path / "large", Random(1).randbytes(500_000)
    path.write_bytes(
        backup_of(BackupPage.of(0, [pb.EntryInfo(key="huge", value=value * 3), pb.EntryInfo(key="tiny")]))
    )
    figures = restored(path, single, code=1)
    assert (figures["restored"], list(figures["missing"].values())) == (1, [{"count": 1, "example": "huge"}])
    assert [entry.key for entry in cache.scan()] == ["tiny"]
    path.write_bytes(
        backup_of(BackupPage.of(0, [pb.EntryInfo(key=f"{key}", value=value) for key in range(50)]))
    )
    assert restored(path, single)["evicted"] > 0


def test_a_restore_fails_only_for_evicted_entries_that_cannot_be_loaded_again(tmp_path: Path) -> None:
    value, namespaces = Random(1).randbytes(200_000), {"session": {"journal": "write"}}
    with ProcessCluster(1, max_memory="16MiB", data_dir=tmp_path, namespaces=namespaces) as cluster:

        def restore(keys: list[str], *flags: str) -> Result:
            content = backup_of(*(BackupPage.of(0, [pb.EntryInfo(key=key, value=value)]) for key in keys))
            return invoke("restore", "-", *flags, cluster=cluster, stdin=content)

        done = restore([*(f"page{number}:1" for number in range(220)), "session:last"], "--json")
        counts = json.loads(done.stdout)["namespaces"]
        assert (done.exit_code, counts["session"]) == (0, {"restored": 1, "evicted": 0})
        assert counts["*"]["restored"] == 120
        assert counts["*"]["evicted"] > 0

        done = restore([f"session:{number}" for number in range(100)])
        assert done.exit_code == 1
        assert "  session: 100 restored, " in done.stdout
        assert "were evicted from session (" in done.stderr


def test_a_backup_goes_through_pipes_and_a_cut_one_writes_nothing(
    single: ProcessCluster, cache: SyncClient
) -> None:
    cache.set_many({"a:1": b"1", "b:1": b"1"})
    content = invoke("backup", "-", "--prefix", "a:", cluster=single).stdout_bytes
    cache.delete_many(["a:1", "b:1"])
    cut = invoke("restore", "-", cluster=single, stdin=content[:-1])
    assert (cut.exit_code, list(cache.scan())) == (1, [])
    assert "incomplete" in cut.stderr
    assert invoke("restore", "-", cluster=single, stdin=content).exit_code == 0
    assert [entry.key for entry in cache.scan()] == ["a:1"]


def test_an_existing_file_is_replaced_only_on_request_by_a_complete_one(
    single: ProcessCluster, tmp_path: Path
) -> None:
    (path := tmp_path / "shop").write_bytes(b"earlier")
    assert invoke("backup", path, cluster=single).exit_code == 2
    with limited(resource.RLIMIT_FSIZE, 30):
        full = invoke("backup", path, "--overwrite", cluster=single)
    assert (full.exit_code, "File too large" in full.stderr) == (1, True)
    with pytest.raises(FileExistsError), created(path, overwrite=False) as file:
        file.write(b"of a command that began when the name was free")
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"earlier"]
    assert invoke("backup", path, "--overwrite", cluster=single).exit_code == 0
    assert invoke("restore", path, "--check").exit_code == 0


def test_a_partial_or_changed_backup_is_refused() -> None:
    pages = [BackupPage.of(5, [pb.EntryInfo(key=key, value=b"1")]) for key in "ab"]
    whole = backup_of(*pages)
    assert list(BackupReader(io.BytesIO(whole)).pages()) == pages
    parts = [whole[:start] + whole[end:] for end in range(len(whole) + 1) for start in range(end)]
    changed = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
    for content in (*parts, *changed, whole + whole):
        with pytest.raises(UnusableBackup):
            BackupReader(io.BytesIO(content))


@pytest.mark.parametrize(
    "header",
    [Header("shop", "", -1), Header("shop", None, 1), Header("shop", "", "1"), Header("shop", "", True)],
)
def test_a_header_with_an_invalid_field_is_refused(header: Header) -> None:
    file = io.BytesIO()
    BackupWriter(file, header).finish()
    with pytest.raises(UnusableBackup, match="header or footer"):
        BackupReader(file)


def test_a_hash_whose_fields_have_all_expired_counts_as_expired_and_replaces_nothing(
    single: ProcessCluster, cache: SyncClient, tmp_path: Path
) -> None:
    hashes = {"expired": [(b"old", b"1", 2_000)], "partly": [(b"old", b"1", 2_000), (b"kept", b"1", 0)]}
    entries = [
        pb.EntryInfo(key=key, value=next(iter(packed_hash(fields, 1_000))), collection="hash")
        for key, fields in hashes.items()
    ]
    path = tmp_path / "hashes.backup"
    path.write_bytes(backup_of(BackupPage.of(1_000, entries)))
    cache.hash("expired").set({"new": b"2"})
    figures = restored(path, single, "--overwrite")
    assert (figures["restored"], figures["expired"]) == (1, 1)
    assert cache.hash("expired").all() == {"new": b"2"}
    assert cache.hash("partly").all() == {"kept": b"1"}


@pytest.mark.parametrize("version", [1, 2])
def test_a_backup_with_the_earlier_field_numbers_is_refused(version: int) -> None:
    with pytest.raises(UnusableBackup, match="its format is not"):
        BackupReader(io.BytesIO(b"cacheservice backup %d\n" % version))


def test_restored_locks_rate_limits_and_jobs_are_evicted_last(
    single: ProcessCluster, cache: SyncClient, tmp_path: Path
) -> None:
    path, keys = tmp_path / "backup", ["lock:report", "limit:ada", "@db15:job"]
    with cache.lock("lock:report", ttl=600):
        cache.rate_limit("limit:ada", 1, 3_600)
        cache.set("@db15:job", b"send")
        assert invoke("backup", path, cluster=single).exit_code == 0
    cache.delete_many(keys)
    restored(path, single)
    for number in range(50):
        cache.set(f"page:{number}", bytes(500_000), ttl=600)
    assert list(cache.get_many([*keys, "page:0"])) == keys
