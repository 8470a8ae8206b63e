"""Opens data folders, and writes snapshots into them."""

from pathlib import Path
from random import Random

from cacheservice.clock import ManualClock, uptime
from cacheservice.persistence.blocks import SnapshotBlock, SnapshotTime
from cacheservice.persistence.disk_clock import DiskClock
from cacheservice.persistence.files import DataFolder

_RANDOM = Random(1)
ROWS = [(f"key:{number}", _RANDOM.randbytes(1_000)) for number in range(1_000)]
BLOCKS = [SnapshotBlock("entries", warmth, ROWS) for warmth in range(4)]


def folder_at(path: Path, kept: int = 2, share: float = 1.0) -> DataFolder:
    folder = DataFolder(path, "cluster", "n1", kept, share)
    folder.clock = DiskClock(ManualClock(), uptime)
    return folder


def write(folder: DataFolder, wall_ms: int) -> Path:
    taken = SnapshotTime(wall_ms, 0)
    writer = folder.begin(taken)
    try:
        for block in BLOCKS:
            folder.add(writer, block)
        path, _ = folder.complete(writer, taken)
    except OSError:
        folder.discard(writer)
        raise
    return path
