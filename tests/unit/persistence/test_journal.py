"""A node in this process that keeps a journal, and others that start from what is on its disk."""

import asyncio
import gc
import resource
import shutil
import threading
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cacheservice.clock import SystemClock
from cacheservice.errors import NotOnDisk, ResourceExhausted
from cacheservice.node.tombstones import tombstones
from cacheservice.persistence.files import DataFolder
from cacheservice.persistence.names import UnusableFiles
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.testing.local import TEST_SETTINGS
from tests.resource_limits import limited
from tests.unit.persistence.nodes import KEYS, left_by, serving, snapshot
from tests.waiting import until

OTHERS = ["page:1", "page:2"]
HOUR_MS = 3_600_000
CARTS_ONLY = {"cart": {"journal": "write"}}


def is_flushed(server: NodeServer) -> bool:
    """Whether no journaled key has a write intent."""
    intent_log = server._snapshots.restorer.intent_log
    return intent_log is not None and intent_log._content.journal.current.is_empty


def journals_in(folder: Path) -> list[Path]:
    return sorted(folder.rglob("*.journal"))


def snapshots_in(folder: Path) -> list[Path]:
    return sorted(folder.rglob("*.snapshot"))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.mark.slow
async def test_a_disk_that_hangs_fails_the_journal_but_a_paused_process_does_not(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncExitStack() as stack:
        server, _ = await serving(stack, folder)
        flusher, stats = server._snapshots._journal, server._snapshots.stats.journal
        assert flusher is not None
        async with flusher._flushing, flusher._lock:  # The second lock holds up the commit.
            with monkeypatch.context() as patch:
                patch.setattr("cacheservice.persistence.journal.STUCK_SECONDS", 0.05)
                patch.setattr("cacheservice.persistence.journal.FLUSH_SECONDS", 0.001)
                flusher._journal.record_time()
                flush = asyncio.create_task(flusher._flush_records(flusher._journal.take()))
                asyncio.get_running_loop().call_soon(time.sleep, 0.1)
                for _turn in range(10):
                    await asyncio.sleep(0)
                assert not stats.failed
                await until(lambda: stats.is_failing)
        await flush


@pytest.mark.slow
async def test_a_slow_disk_is_reported_until_it_recovers_but_refuses_nothing(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.persistence.journal.FLUSH_SECONDS", 0.01)
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder, replication_timeout_seconds=0.4)
        flusher = server._snapshots._journal
        assert flusher is not None
        async with flusher._lock:  # Holds up the commit.
            write = asyncio.ensure_future(client.set(KEYS[0], b"1"))
            await until(lambda: server._node.progress().has_failing_disk)
        await write
        await until(lambda: not server._node.progress().has_failing_disk)


@pytest.mark.slow
async def test_an_acknowledged_write_is_on_the_disk(folder: Path) -> None:
    async with AsyncExitStack() as stack:
        _, client = await serving(stack, folder)
        await client.set_many(dict.fromkeys(KEYS, b"1"))
        await client.set("cart:0", b"2")
        assert await client.incr("cart:count", 5) == 5
        assert await client.incr("cart:count") == 6
        assert await client.delete("cart:1")
        assert (await client.invalidate_prefix("cart:29")).removed == 11
        found = await left_by(folder, [*KEYS, "cart:count"])
    expected = {key: b"1" for key in KEYS if key != "cart:1" and not key.startswith("cart:29")}
    assert found == {**expected, "cart:0": b"2", "cart:count": b"6"}


@pytest.mark.slow
async def test_a_flush_of_database_0_is_on_the_disk(folder: Path) -> None:
    keys = ["cart:a", "@db1:a"]
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder)
        await client.set_many(dict.fromkeys(keys, b"1"))
        await server._node.invalidations.invalidate(tombstones.RangeKind.DATABASE_0, "", 20_000)
        assert await left_by(folder, keys) == {"@db1:a": b"1"}


@pytest.mark.slow
async def test_an_invalidation_counts_however_many_came_after_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node that served had removed what it covers, and so could forget it."""
    monkeypatch.setattr(
        "cacheservice.node.memory.budgets.MAX_TABLE_BYTES", 5 * tombstones.RANGE_TOMBSTONE_BYTES
    )
    async with AsyncExitStack() as stack:
        _, client = await serving(stack, folder)
        for key in KEYS[:20]:
            await client.set(key, b"1", tags=(f"of {key}",))
        for key in KEYS[:20]:
            await client.invalidate_tag(f"of {key}")
        assert await left_by(folder) == {}


@pytest.mark.slow
async def test_within_a_second_all_is_on_the_disk_without_anybody_waiting(folder: Path) -> None:
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder, journal="second")
        [file] = journals_in(folder)
        empty = file.stat().st_size
        await client.set(KEYS[0], b"1")
        await until(lambda: file.stat().st_size > empty and is_flushed(server))
        assert await left_by(folder) == {KEYS[0]: b"1"}


@pytest.mark.slow
async def test_other_namespaces_come_back_if_unchanged_since_the_last_snapshot(folder: Path) -> None:
    settings: dict[str, Any] = {"journal": "none", "namespaces": CARTS_ONLY}
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder, **settings)
        await client.set_many({"cart:1": b"1", "page:1": b"1", "page:2": b"1"})
        await snapshot(server, client)
        await client.set_many({"cart:1": b"2", "cart:2": b"2", "page:2": b"2"})
        found = await left_by(folder, [*KEYS, *OTHERS], **settings)
    assert found == {"cart:1": b"2", "cart:2": b"2", "page:1": b"1"}


@pytest.mark.slow
async def test_snapshots_replace_what_was_written_before_them(folder: Path) -> None:
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder, snapshots_kept=2)
        for value in (b"1", b"2", b"3", b"4"):
            await client.set_many(dict.fromkeys(KEYS, value))
            await snapshot(server, client)
        _, last = snapshots_in(folder)
        assert [path.stem for path in journals_in(folder)] == [path.stem for path in snapshots_in(folder)]
        await client.set(KEYS[0], b"5")
        assert await left_by(folder) == {**dict.fromkeys(KEYS, b"4"), KEYS[0]: b"5"}
        # The one before and its journal have the same.
        last.write_bytes(last.read_bytes()[:-1])
        assert await left_by(folder, skip_unusable_files=True) == {**dict.fromkeys(KEYS, b"4"), KEYS[0]: b"5"}


async def test_a_journal_that_has_grown_is_replaced_by_a_snapshot_at_once(folder: Path) -> None:
    async with AsyncExitStack() as stack:
        _, client = await serving(stack, folder, max_memory=1 << 20)
        random = Random(1)
        for _ in range(40):
            await client.set("cart:1", random.randbytes(50_000))
        await until(lambda: bool(snapshots_in(folder)))


@pytest.mark.slow
async def test_journals_of_earlier_processes_count_as_grown(folder: Path) -> None:
    """Otherwise a node that crashes again and again, before a snapshot is due, fills the volume."""
    copies = [folder.with_name(str(number)) for number in range(3)]
    random = Random(1)
    for number, copy in enumerate(copies):
        async with AsyncExitStack() as stack:
            _, client = await serving(stack, copy, max_memory=1 << 20)
            for _ in range(8):
                await client.set("cart:1", random.randbytes(50_000))
            if copy != copies[-1]:
                assert not snapshots_in(copy)
                shutil.copytree(copy, copies[number + 1])
            else:
                await until(partial(snapshots_in, copy))


@pytest.mark.slow
async def test_all_restarts_since_the_last_snapshot_count(folder: Path) -> None:
    """Each process begins a journal of its own, and is killed before its first snapshot."""
    copies = [folder.with_name(str(number)) for number in range(4)]
    for number, copy in enumerate(copies[:-1]):
        async with AsyncExitStack() as stack:
            _, client = await serving(stack, copy)
            await client.set(f"cart:{number}", b"v")
            shutil.copytree(copy, copies[number + 1])
    assert await left_by(copies[-1]) == {f"cart:{number}": b"v" for number in range(3)}


@pytest.mark.slow
async def test_a_crash_soon_after_a_long_outage_costs_nothing(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The journal is much later than the snapshot, which still counts."""
    keys = ["cart:1", "page:1"]
    async with AsyncExitStack() as stack:
        _, client = await serving(stack, folder, journal="none")
        await client.set_many(dict.fromkeys(keys, b"1"))
    later = SystemClock().wall_ms() + HOUR_MS
    monkeypatch.setattr(SystemClock, "wall_ms", lambda _: later)
    settings: dict[str, Any] = {"journal": "none", "namespaces": CARTS_ONLY}
    async with AsyncExitStack() as stack:
        await serving(stack, folder, **settings)
        assert await left_by(folder, keys, **settings) == dict.fromkeys(keys, b"1")


@pytest.mark.slow
async def test_a_node_starts_once_a_mistyped_cluster_id_is_corrected(folder: Path) -> None:
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder)
        await client.set_many({"cart:1": b"1", "cart:2": b"1"})
        await snapshot(server, client)
        await client.set("cart:1", b"2")
        copy = folder.with_name("copy")
        shutil.copytree(folder, copy)
    async with AsyncExitStack() as stack:
        with pytest.raises(UnusableFiles, match="to cluster 'cacheservice', but cluster_id is 'typo'"):
            await serving(stack, copy, cluster_id="typo")
    assert await left_by(copy) == {"cart:1": b"2", "cart:2": b"1"}


@pytest.mark.parametrize("name", ["begin", "begin_journal"])
async def test_a_node_that_stops_while_a_file_is_begun_does_not_leave_it_open(
    folder: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    begin, begun, let_go = getattr(DataFolder, name), threading.Event(), threading.Event()

    def begin_late(*args: Any, **options: Any) -> Any:
        begun.set()
        let_go.wait()
        return begin(*args, **options)

    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder)
        monkeypatch.setattr(DataFolder, name, begin_late)
        writing = asyncio.create_task(snapshot(server, client))
        await until(begun.is_set)
        stopping = asyncio.create_task(server.drain(0))
        try:
            await until(lambda: (task := server._snapshots._writing) is not None and task.cancelling())
        finally:
            let_go.set()
        await stopping
        await asyncio.wait((writing,))
        writing.exception()
    # A warning of an open file would be an error.
    gc.collect()


@pytest.mark.slow
async def test_a_full_disk_refuses_what_has_to_be_on_it_and_nothing_else(folder: Path) -> None:
    namespaces = {**CARTS_ONLY, "seen": {"journal": "second"}}
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder, journal="none", namespaces=namespaces)
        stats = server._snapshots.stats.journal
        await client.set("cart:1", b"1")
        with limited(resource.RLIMIT_FSIZE, 0):
            with pytest.raises(NotOnDisk, match="written, but not to the disk of n1: File too large"):
                await client.set("cart:1", b"2")
            for change in (client.set("cart:1", b"3"), client.delete("cart:1"), client.incr("cart:2")):
                with pytest.raises(NotOnDisk, match="not written, because the disk of n1 fails"):
                    await change
            await client.set_many({"page:1": b"2", "seen:1": b"2"})
            found = await client.get_many(["cart:1", "cart:2", "page:1"])
            assert found == {"cart:1": b"2", "page:1": b"2"}
            assert stats.is_failing
            await until(lambda: any(folder.rglob("*.failed")))
        await until(lambda: not stats.is_failing)
        assert stats.lost >= 1
        assert stats.failed >= 1
        await client.set("cart:3", b"3")
        # What is missing in the journal comes with a snapshot, which does not wait for its time.
        await until(lambda: server._snapshots.stats.written)
        found = await left_by(folder, ["seen:1", *KEYS], journal="none", namespaces=namespaces)
    assert found == {"cart:1": b"2", "cart:3": b"3", "seen:1": b"2"}


@pytest.mark.slow
async def test_a_journal_fails_until_a_snapshot_has_what_it_lost(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, folder, journal="write")
        await client.set("cart:1", b"1")
        requested = asyncio.Event()
        monkeypatch.setattr(server._snapshots._journal, "_needs_snapshot", requested)
        with limited(resource.RLIMIT_FSIZE, 0), pytest.raises(NotOnDisk):
            await client.delete("cart:1")
        await until(lambda: any(folder.rglob("*.failed")))
        assert not DataFolder(folder / "n1", Settings(**TEST_SETTINGS).cluster_id, "n1", 2, 1).has_gap()
        await requested.wait()
        with pytest.raises(NotOnDisk):
            await client.delete("cart:1")
        await snapshot(server, client)
        await client.delete("cart:1")
        await until(lambda: not any(folder.rglob("*.failed")))
        assert await left_by(folder) == {}


@pytest.mark.slow
async def test_a_snapshot_counts_although_the_disk_was_full_when_the_node_started(folder: Path) -> None:
    async def is_written() -> bool:
        try:
            return bool(await snapshot(server, client))
        except ResourceExhausted:
            return False

    async with AsyncExitStack() as stack:
        with limited(resource.RLIMIT_FSIZE, 0):
            server, client = await serving(stack, folder, journal="second")
            await client.set("cart:1", b"1")
        # The journal begins when the disk is tried again, within a second.
        while not await is_written():
            await asyncio.sleep(0.1)
        assert await left_by(folder) == {"cart:1": b"1"}
