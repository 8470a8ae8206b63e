"""After a power cut, a disk has only what was synced. A process that is killed leaves everything behind."""

import os
from contextlib import AsyncExitStack
from pathlib import Path
from stat import S_ISDIR

import pytest

from cacheservice.node.shard import merging
from tests.unit.persistence.lives import life
from tests.unit.persistence.nodes import KEYS, left_by, serving, snapshot


class Disk:
    """Knows the size of each file and the names in each folder as of their last fsync."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._sizes: dict[int, int] = {}
        self._names: dict[int, list[str]] = {}

    def fsync(self, descriptor: int) -> None:
        found = os.fstat(descriptor)
        if S_ISDIR(found.st_mode):
            self._names[found.st_ino] = os.listdir(descriptor)
        else:
            self._sizes[found.st_ino] = found.st_size

    def after_power_cut(self) -> Path:
        """Returns a copy of the folder without what was not synced."""
        [of_node] = self.folder.iterdir()
        copy = self.folder.with_name("left") / of_node.name
        copy.mkdir(parents=True)
        for file in of_node.iterdir():
            if file.name in self._names.get(of_node.stat().st_ino, ()):
                (copy / file.name).write_bytes(file.read_bytes()[: self._sizes.get(file.stat().st_ino, 0)])
        return copy.parent


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    made = Disk(tmp_path / "data")
    monkeypatch.setattr(os, "fsync", made.fsync)
    return made


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_an_acknowledged_write_of_a_journal_is_left(disk: Disk, has_snapshot: bool) -> None:
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, disk.folder)
        await client.set_many(dict.fromkeys(KEYS, b"1"))
        if has_snapshot:
            await snapshot(server, client)
        await client.set(KEYS[0], b"2")
        left = disk.after_power_cut()
    assert await left_by(left) == {**dict.fromkeys(KEYS, b"1"), KEYS[0]: b"2"}


@pytest.mark.slow
async def test_an_acknowledged_snapshot_is_left(disk: Disk) -> None:
    async with AsyncExitStack() as stack:
        server, client = await serving(stack, disk.folder, journal="none")
        await client.set_many(dict.fromkeys(KEYS, b"1"))
        await snapshot(server, client)
        left = disk.after_power_cut()
    assert await left_by(left, journal="none") == dict.fromkeys(KEYS, b"1")


@pytest.mark.parametrize("is_torn", [False, True])
async def test_a_rollback_to_a_lower_version_is_atomic(disk: Disk, is_torn: bool) -> None:
    async with life(disk.folder) as first:
        shard = first.node.shard
        await first.set("k")
        acknowledged = merging.state_of(shard, "k")
        await first.set("k")
        unacknowledged = merging.state_of(shard, "k")
        shard.discard("k", is_replaced=True)
        merging.merge(shard, acknowledged)
        await first.flush()
    [journal] = disk.folder.glob("*/*.journal")
    os.truncate(journal, journal.stat().st_size - is_torn)
    async with life(disk.folder) as second:
        assert second.node.shard.version("k") == (unacknowledged if is_torn else acknowledged).version
