"""Files that a node cannot use or did not write: it refuses to start or says so, and they stay."""

# ruff: noqa: ASYNC240  (nothing else runs while a test looks at files)

import os
import shutil
import stat
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from zstandard import FRAME_HEADER

from cacheservice.clock import ManualClock
from cacheservice.persistence.blocks import NO_ROOM, TOO_LARGE
from cacheservice.persistence.format import JOURNAL_FIRST_LINE, SnapshotReader
from cacheservice.persistence.names import UnusableFiles
from tests.unit.persistence.lives import KEYS, contents, fill, life
from tests.waiting import until

OWN_FILES = 6
"""Two snapshots, the journal of the last one, two manifests, and the write-intent log."""


@pytest.fixture
async def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    await fill(tmp_path / "data")
    return tmp_path / "data" / "n1"


def last(folder: Path, pattern: str) -> Path:
    return max(folder.glob(pattern))


def warnings(caplog: pytest.LogCaptureFixture) -> str:
    return "\n".join(record.getMessage() for record in caplog.records if record.levelname == "WARNING")


async def go_on(folder: Path, **settings: Any) -> list[str]:
    """Returns the keys that a node restores. It then replaces all its files, and so does the next one."""
    held = []
    for changed in (settings, {}):
        async with life(folder.parent, node_id=folder.name, **changed) as node:
            held.append(node.held())
            for _ in range(3):
                await node.snapshot()
    return held[0]


def flipped(content: bytes, position: int) -> bytes:
    changed = bytearray(content)
    changed[position] ^= 0x40
    return bytes(changed)


def first_change(journal: bytes) -> int:
    """Returns the offset of the header of the record after the opening one."""
    return journal.index(b"}}") + len(b"}}")


DAMAGE: dict[str, tuple[str, Callable[[bytes], bytes], str]] = {
    "cut snapshot": ("*.snapshot", lambda data: data[:-1], "incomplete"),
    "empty snapshot": ("*.snapshot", lambda _: b"", "incomplete"),
    "block": ("*.snapshot", lambda data: flipped(data, 60), "are damaged"),
    "newer snapshot": ("*.snapshot", lambda data: data.replace(b"\n", b"0\n", 1), "format"),
    "newer journal": ("*.journal", lambda data: data.replace(b"\n", b"0\n", 1), "format"),
    "first record": ("*.journal", lambda data: flipped(data, 50), "first record is damaged"),
    "size of first record": ("*.journal", lambda data: flipped(data, 23), "first record is damaged"),
    "middle": ("*.journal", lambda data: flipped(data, first_change(data) + 40), "in its middle"),
    "size of a record": ("*.journal", lambda data: flipped(data, first_change(data) + 2), "in its middle"),
    "manifest": ("manifest.1", lambda data: data.replace(b"\n", b"0\n", 1), "another version"),
}


@pytest.mark.parametrize(("pattern", "damage", "reason"), DAMAGE.values(), ids=DAMAGE)
async def test_a_needed_file_that_is_unusable_stops_the_start_and_stays_if_it_is_skipped(
    folder: Path,
    pattern: str,
    damage: Callable[[bytes], bytes],
    reason: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    path = last(folder, pattern)
    path.write_bytes(damaged := damage(path.read_bytes()))
    before = contents(folder)
    with pytest.raises(UnusableFiles, match=f"{path}: [^;]*{reason}.*--skip-unusable-files"):
        await go_on(folder)
    assert contents(folder) == before
    held = await go_on(folder, skip_unusable_files=True)
    assert held[:2] == KEYS[:2]
    assert (held == KEYS) == (pattern != "*.journal")
    assert [each.read_bytes() for each in folder.glob(f"{path.name}*")].count(damaged) == 1
    assert path.name in warnings(caplog)


@pytest.mark.parametrize("position", [0, 60])
async def test_a_damaged_snapshot_that_is_not_needed_stays(folder: Path, position: int) -> None:
    path = min(folder.glob("*.snapshot"))
    path.write_bytes(damaged := flipped(path.read_bytes(), position))
    assert await go_on(folder) == KEYS
    assert path.read_bytes() == damaged
    assert (len(list(folder.glob("*.snapshot"))), len(list(folder.glob("*.journal")))) == (3, 1)


@pytest.mark.parametrize(
    ("end", "stays"),
    [
        (lambda data: data[:-5], False),
        (lambda data: data[:-50] + bytes(99), False),
        (lambda data: flipped(data, -5), True),
    ],
    ids=["cut", "zeros", "damaged"],
)
async def test_a_torn_end_of_a_journal_costs_its_last_change(
    folder: Path, end: Callable[[bytes], bytes], stays: bool, caplog: pytest.LogCaptureFixture
) -> None:
    path = last(folder, "*.journal")
    path.write_bytes(end(path.read_bytes()))
    assert await go_on(folder) == KEYS[:-1]
    assert path.name in warnings(caplog)
    assert path.exists() == stays


@pytest.mark.parametrize("content", [b"", bytes(150), JOURNAL_FIRST_LINE + b"\x80"])
async def test_a_crash_while_a_journal_is_begun_does_not_stop_the_next_start(
    folder: Path, content: bytes
) -> None:
    (folder / f"{int(last(folder, '*.journal').stem) + 1:015}.journal").write_bytes(content)
    assert await go_on(folder) == KEYS


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda path: os.symlink("nowhere", path)])
@pytest.mark.parametrize("name", ["900000000000000.snapshot", "900000000000000.journal", "manifest.1"])
async def test_something_else_in_the_place_of_a_file_stops_the_start(
    folder: Path, name: str, make: Callable[[Path], None]
) -> None:
    (folder / name).unlink(missing_ok=True)
    make(folder / name)
    with pytest.raises(UnusableFiles, match=name):
        await go_on(folder)
    assert os.path.lexists(folder / name)


async def test_files_of_others_are_named_and_stay_while_the_own_ones_are_replaced(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved = contents(folder)
    await go_on(folder)
    names = ["monday.snapshot", "1.snapshot", "backup.unfinished", "000000000000001.unfinished", "2.unusable"]
    put = {name: data for name, data in saved.items() if name[0] == "0"} | dict.fromkeys(names, b"mine")
    put["000000000000002.gap"] = b"mine"
    for name, data in put.items():
        (folder / name).write_bytes(data)
    assert not warnings(caplog)
    assert await go_on(folder) == KEYS
    assert all(name in warnings(caplog) for name in put)
    assert contents(folder).items() >= put.items()
    assert len(contents(folder).keys() - put.keys()) == OWN_FILES


@pytest.mark.parametrize("put", [shutil.copy, os.symlink])
@pytest.mark.parametrize("seconds", [300, 0])
async def test_a_copy_in_a_new_folder_is_restored_and_stays(
    folder: Path, tmp_path: Path, put: Callable[[Path, Path], object], seconds: int
) -> None:
    source, new = last(folder, "*.snapshot"), tmp_path / "new" / "n1"
    new.mkdir(parents=True)
    put(source, new / source.name)
    assert await go_on(new, snapshot_seconds=seconds, journal="none") == KEYS[:2]
    assert contents(new)[source.name + ("" if seconds else ".unused")] == source.read_bytes()


async def test_files_without_receipts_are_restored_and_stay(folder: Path) -> None:
    for receipt in list(folder.glob("receipt-*")):
        receipt.unlink()
    before = {name for name in contents(folder) if name[0] == "0"}
    assert await go_on(folder) == KEYS
    assert len(contents(folder)) == len(before) + OWN_FILES


async def test_an_empty_journal_that_is_replaced_while_the_node_runs_stays(folder: Path) -> None:
    async with life(folder.parent) as node:
        path = last(folder, "*.journal")
        path.write_bytes(b"mine")
        await node.snapshot()
    assert path.read_bytes() == b"mine"


async def test_a_file_that_is_replaced_while_the_node_runs_stays(folder: Path) -> None:
    async with life(folder.parent) as node:
        path = await node.snapshot()
        path.write_bytes(b"mine")
        for _ in range(3):
            await node.snapshot()
    assert path.read_bytes() == b"mine"


async def test_a_renamed_folder_is_restored_but_not_a_later_file_of_another_node(folder: Path) -> None:
    before = {name: data for name, data in contents(folder).items() if name[0] == "0"}
    renamed = folder.rename(folder.with_name("n2"))
    assert await go_on(renamed) == KEYS
    assert contents(renamed).items() >= before.items()
    shutil.copy(min(renamed.glob("*.snapshot")), renamed / "900000000000000.snapshot")
    with pytest.raises(UnusableFiles, match="it belongs to node 'n1'"):
        await go_on(renamed)


async def test_a_second_process_leaves_the_unfinished_snapshot_of_the_first(folder: Path) -> None:
    async with life(folder.parent):
        (unfinished := folder / "900000000000000.unfinished").touch()
        with pytest.raises(UnusableFiles, match="another process"):
            await go_on(folder)
        assert unfinished.exists()
    await go_on(folder)
    assert not unfinished.exists()


async def test_folders_of_other_nodes_are_named(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("n1-w1", "n1-w2", "lost+found"):
        shutil.copytree(folder, folder.with_name(name))
    folder.with_name("empty").mkdir()
    async with life(folder.parent, node_id="n1-w0", workers=2) as node:
        assert node.snapshots.stats.passed_over == 2
    assert f"ignoring {folder}; {folder}-w2: " in warnings(caplog)


async def test_files_are_private_and_the_volume_keeps_its_mode(folder: Path) -> None:
    def modes() -> set[int]:
        return {stat.S_IMODE(path.stat().st_mode) for path in (folder, *folder.glob("*.*"))}

    assert modes() == {0o700, 0o600}
    # As Kubernetes mounts a volume with fsGroup.
    for path in (folder.parent, folder, *folder.glob("0*")):
        path.chmod(0o2775 if path.is_dir() else 0o664)
    async with life(folder.parent) as node:
        assert node.held() == KEYS
    assert modes() == {0o2700, 0o600}
    assert stat.S_IMODE(folder.parent.stat().st_mode) == 0o2775


@pytest.mark.parametrize("has_snapshot", [True, False])
async def test_entries_without_room_are_counted(
    tmp_path: Path, has_snapshot: bool, caplog: pytest.LogCaptureFixture
) -> None:
    keys = [f"key:{number}" for number in range(20)]
    async with life(tmp_path) as node:
        await node.set("huge", 2 << 20)
        for key in keys:
            await node.set(key, 100_000)
        if has_snapshot:
            await node.snapshot()
    async with life(tmp_path, max_memory=1 << 20, skip_unusable_files=True) as node:
        missing = len(keys) - len(node.held(keys))
        assert node.snapshots.stats.restored.left_out.by_reason == {NO_ROOM: missing, TOO_LARGE: 1}
    assert f"left out {missing} entries of {tmp_path}" in warnings(caplog)


async def test_values_above_a_lowered_limit_are_restored_and_counted(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with life(folder.parent, max_value_bytes=100):
        assert not warnings(caplog)
    async with life(folder.parent, max_value_bytes=99) as node:
        assert node.held() == KEYS
    assert "5 restored values are larger than max_value_bytes" in warnings(caplog)


async def test_a_snapshot_that_fails_while_the_node_serves_stays_and_its_rest_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    blocks, keys = SnapshotReader.blocks, [f"key:{number}" for number in range(30)]

    def failing(reader: SnapshotReader) -> Iterator[Any]:
        yield next(blocks(reader))
        raise OSError("the volume is gone")

    monkeypatch.setattr("cacheservice.persistence.snapshot.RECENT_MS", -1_000)
    monkeypatch.setattr("cacheservice.persistence.restorer.READ_AHEAD", 1)
    async with life(tmp_path, journal="none") as node:
        for key in keys:
            await node.set(key, 100_000)
        path = await node.snapshot()
    monkeypatch.setattr(SnapshotReader, "blocks", failing)
    async with life(tmp_path, journal="none", restore_timeout_seconds=0) as node:
        node.node.set_view(node.node.peers.view)
        await until(lambda: "the rest was not read" in warnings(caplog))
        assert node.snapshots.stats.restored.left_out.total == len(keys) - len(node.held(keys)) > 0
        for _ in range(3):
            await node.snapshot()
    assert path.exists()


async def test_the_time_of_the_last_snapshot_is_known_after_a_restart(folder: Path) -> None:
    async with life(folder.parent) as node:
        await node.snapshot()
        written = node.snapshots.stats.latest
    async with life(folder.parent) as node:
        assert node.snapshots.stats.latest == written


@pytest.mark.parametrize(
    "damaged",
    [
        lambda record: flipped(record, 2),
        lambda record: b"\xff" * len(record),
        lambda record: b"\x01" * len(record),
    ],
)
async def test_a_journal_stays_if_its_last_record_only_seems_cut_short(
    folder: Path, damaged: Callable[[bytes], bytes]
) -> None:
    path = last(folder, "*.journal")
    content = path.read_bytes()
    start = content.rindex(FRAME_HEADER) - struct.calcsize("<IBQ")
    content = content[:start] + damaged(content[start:])
    path.write_bytes(content)
    assert await go_on(folder) == KEYS[:-1]
    assert path.read_bytes() == content


async def test_a_copy_stays_in_a_folder_whose_node_was_killed_before_its_first_snapshot(
    folder: Path, tmp_path: Path
) -> None:
    source, new = last(folder, "*.snapshot"), tmp_path / "new" / "n1"
    async with life(new.parent, journal="none") as node:
        assert not node.held()
    shutil.copy(source, new)
    assert await go_on(new, journal="none") == KEYS[:2]
    assert contents(new)[source.name] == source.read_bytes()


async def test_a_copy_that_was_given_the_highest_number_is_restored_and_stays(folder: Path) -> None:
    source = min(folder.glob("*.snapshot"))
    content, copy = source.read_bytes(), folder / "900000000000000.snapshot"
    copy.write_bytes(content)
    assert await go_on(folder) == KEYS[:1]
    assert copy.read_bytes() == content


async def test_a_renamed_journal_is_restored_and_stays(folder: Path) -> None:
    path = last(folder, "*.journal")
    renamed = path.rename(folder / f"{int(path.stem) + 1:015}.journal")
    content = renamed.read_bytes()
    assert await go_on(folder) == KEYS
    assert renamed.read_bytes() == content


@pytest.mark.parametrize("pattern", ["*.snapshot", "*.journal"])
async def test_a_file_that_was_copied_over_another_stays(folder: Path, pattern: str) -> None:
    path = min(folder.glob(pattern))
    shutil.copy2(last(folder, pattern), path)
    assert await go_on(folder) == KEYS
    assert path.exists()


async def test_a_copy_of_the_current_snapshot_that_was_put_back_stays(folder: Path, tmp_path: Path) -> None:
    path = last(folder, "*.snapshot")
    shutil.copy(path.rename(tmp_path / "backup"), path)
    assert await go_on(folder) == KEYS
    assert path.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{"journal": "none"}, {"journal": "second"}, {"journal": "none", "restore_timeout_seconds": 0}],
    ids=["snapshot", "with journal", "background restore"],
)
async def test_files_do_not_stay_for_evictable_entries_that_do_not_fit(
    tmp_path: Path, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.persistence.snapshot.RECENT_MS", -1_000)
    async with life(tmp_path, **settings) as node:
        for number in range(20):
            await node.set(f"key:{number}", 100_000)
        await node.set("huge", 2 << 20)
        path = await node.snapshot()
    async with life(tmp_path, max_memory=1 << 20, **settings) as node:
        assert not node.snapshots.stats.kept
    await go_on(path.parent, max_memory=1 << 20, journal=settings["journal"])
    assert not path.exists()


@pytest.mark.slow
async def test_noeviction_entries_are_all_restored_into_less_memory_however_long_that_takes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.persistence.snapshot.RECENT_MS", -1_000)
    settings: dict[str, Any] = {"journal": "none", "policy": "noeviction", "restore_timeout_seconds": 0}
    keys = [f"key:{number}" for number in range(20)]
    async with life(tmp_path, **settings) as node:
        for key in keys:
            await node.set(key, 100_000)
        await node.snapshot()
    async with life(tmp_path, max_memory=1 << 20, **settings) as node:
        assert node.held(keys) == keys
        await node.snapshot()
    async with life(tmp_path, max_memory=1 << 20, **settings) as node:  # None is left to the background.
        assert node.held(keys) == keys


@pytest.mark.slow
async def test_files_with_journaled_entries_that_do_not_fit_stay_across_restarts(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        for number in range(20):
            await node.set(f"key:{number}", 100_000)
        path = await node.snapshot()
        await node.set("last")
    before = {data for name, data in contents(path.parent).items() if name.startswith(path.stem)}
    async with life(tmp_path, max_memory=1 << 20, skip_unusable_files=True) as node:
        assert node.snapshots.stats.passed_over == len(before)
        assert node.snapshots.stats.kept == [path]
    await go_on(path.parent, max_memory=1 << 20)
    assert before <= set(contents(path.parent).values())


async def test_files_stay_if_the_clock_is_too_far_behind_to_restore_them(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = [last(folder, "*.snapshot"), last(folder, "*.journal")]
    monkeypatch.setattr("tests.unit.persistence.lives.SystemClock", lambda: ManualClock(wall_ms=10**9))
    assert await go_on(folder, skip_unusable_files=True) == []
    assert all(path.exists() for path in paths)


@pytest.mark.slow
async def test_restarts_of_a_full_cache_accumulate_no_files(tmp_path: Path) -> None:
    counts = []
    for restart in range(4):
        async with life(tmp_path, journal="second", max_memory=1 << 20, snapshots_kept=1) as node:
            assert bool(node.snapshots.stats.restored.entries) == bool(restart)
            await node.snapshot()
            for number in range(20):
                await node.set(f"key:{restart}:{number}", 100_000)
        counts.append(len(os.listdir(tmp_path / "n1")))
    assert len(set(counts)) == 1


async def test_files_that_fit_after_a_change_of_memory_are_replaced(folder: Path) -> None:
    assert await go_on(folder, max_memory=1 << 20) == KEYS
    assert len(contents(folder)) == OWN_FILES
