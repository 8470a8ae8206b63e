"""Which snapshots are kept, and what happens when one cannot be written."""

import contextlib
import fcntl
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest

from cacheservice.persistence.files import DataFolder
from cacheservice.persistence.folder_lock import lock_folder
from cacheservice.persistence.names import LOCK, UnusableFiles
from tests.effort import SOAK
from tests.unit.persistence.folders import BLOCKS, folder_at, write

NOBODY = 65_534


def suffixes(path: Path) -> list[str]:
    return [file.suffix for file in path.iterdir() if file.suffix and file.stem != "manifest"]


def latest(folder: DataFolder) -> int | None:
    """When the latest usable snapshot was begun. Everything in it can be read."""
    found = folder.latest()
    if found is None:
        return None
    found.verify()
    blocks = [block._replace(rows=list(block.rows)) for block in found.blocks()]
    assert sorted(blocks, key=lambda block: block.warmth) == BLOCKS
    found.close()
    return found.footer.wall_ms


@pytest.mark.slow
def test_the_latest_are_kept_even_if_the_clock_goes_back(tmp_path: Path) -> None:
    folder = folder_at(tmp_path)
    for wall_ms in (5, 6, 7, 3):
        write(folder, wall_ms)
        assert latest(folder) == wall_ms
    assert len(suffixes(tmp_path)) == 2


def test_a_folder_that_may_not_be_read_is_an_error() -> None:
    with TemporaryDirectory() as parent:
        Path(parent).chmod(0o755)
        path = Path(parent) / "n1"
        path.mkdir()
        write(folder_at(path), 1)
        path.chmod(0)
        user = os.geteuid()
        try:
            if user == 0:
                os.seteuid(NOBODY)
            with pytest.raises(PermissionError):
                folder_at(path)
        finally:
            os.seteuid(user)
            path.chmod(0o755)


@pytest.mark.slow
def test_snapshots_stay_within_their_share_and_the_last_one_stays(tmp_path: Path) -> None:
    size = write(folder_at(tmp_path), 1).stat().st_size
    volume = os.statvfs(tmp_path)
    share = 2.5 * size / (volume.f_blocks * volume.f_frsize)
    folder = folder_at(tmp_path, kept=10, share=share)
    for wall_ms in range(2, 6):
        write(folder, wall_ms)
        assert sum(path.stat().st_size for path in tmp_path.glob("*.snapshot")) <= 2.5 * size
        assert latest(folder) == wall_ms
    narrow = folder_at(tmp_path, kept=10, share=share / 2)
    with pytest.raises(OSError, match="MiB of the volume"):
        write(narrow, 9)
    assert latest(narrow) == 5
    assert len(suffixes(tmp_path)) == 1


WRITER = """
import resource, sys
from pathlib import Path
from tests.unit.persistence.folders import folder_at, write
if len(sys.argv) > 3:
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[3]),) * 2)
folder, wall_ms = folder_at(Path(sys.argv[1])), int(sys.argv[2])
while True:
    wall_ms += 1
    write(folder, wall_ms)
    print(wall_ms, flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("most", ["1000000", "0"])
def test_a_file_that_may_not_grow_leaves_the_last_snapshot(tmp_path: Path, most: str) -> None:
    """As on a full disk."""
    write(folder_at(tmp_path), 1)
    command = [sys.executable, "-c", WRITER, str(tmp_path), "1", most]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "File too large" in done.stderr
    assert suffixes(tmp_path) == [".snapshot"]
    assert latest(folder_at(tmp_path)) == 1


def write_forever(path: Path, wall_ms: int, reports: Connection) -> None:
    folder = folder_at(path)
    while True:
        wall_ms += 1
        write(folder, wall_ms)
        reports.send(wall_ms)


def received(reports: Connection) -> Iterator[int]:
    """What a process reported before it was killed."""
    with contextlib.suppress(EOFError):
        while True:
            yield reports.recv()


def kill_often(path: Path, times: int) -> None:
    """Kills a process that writes one snapshot after the other. Whatever it had finished can be read."""
    random = Random(times)
    # Its processes have imported this module already: starting an interpreter takes longer than the test.
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload([__name__])
    finished = 0
    for _ in range(times):
        reports, sender = processes.Pipe(duplex=False)
        writer = processes.Process(target=write_forever, args=(path, finished, sender))
        writer.start()
        sender.close()
        first = reports.recv()
        time.sleep(random.uniform(0, 0.1))
        writer.kill()
        writer.join()
        last = max(received(reports), default=first)
        reports.close()
        found = latest(folder_at(path))
        assert found is not None
        assert last <= found <= last + 1
        finished = found
        assert set(suffixes(path)) == {".snapshot"}


@pytest.mark.slow
def test_a_kill_at_any_moment_costs_the_unfinished_snapshot_alone(tmp_path: Path) -> None:
    kill_often(tmp_path, 200 if SOAK else 10)


def test_a_probe_of_the_lock_does_not_fail_a_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / LOCK).open("w+") as probe:
        fcntl.flock(probe, fcntl.LOCK_SH)
        monkeypatch.setattr(time, "sleep", lambda _: probe.close())
        descriptor = lock_folder(tmp_path)
    with pytest.raises(UnusableFiles, match="another process"):
        lock_folder(tmp_path)
    os.close(descriptor)
