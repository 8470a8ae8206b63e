"""The format of snapshots beside SQLite and LMDB: how long the same rows take to write and to read back.

    python -m benchmarks formats [--entries 1000000] [--rounds 3] [--folder FOLDER]

The entries have values of 100 bytes to 4 KB, and are in memory, in no order, as in a node: a million take
1.3 GB. Writing ends when all is on the disk. Reading is from the page cache, and makes a key and a value of
each row. The formats take turns; printed are the medians, and their ratios to those of snapshots.
"""

from __future__ import annotations

import argparse
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import lmdb
from zstandard import ZstdCompressor, ZstdDecompressor

from benchmarks.harness.steady_load import print_table
from benchmarks.persistence.snapshots import entries
from cacheservice.node.shard.rows import SnapshotRow, pack_rows, unpack_rows
from cacheservice.persistence.blocks import JOURNALED, BlockBuilder, SnapshotBlock, SnapshotTime
from cacheservice.persistence.disk_clock import Reading
from cacheservice.persistence.format import SnapshotReader, SnapshotWriter
from cacheservice.store import Entry, pack

Blocks = list[SnapshotBlock]
Write = Callable[[Path, Blocks], None]
Read = Callable[[Path], Iterator[SnapshotRow]]

LMDB_MAP_BYTES = 1 << 40


def blocks_of(total: int) -> Blocks:
    rows = [(key, pack(Entry(value, 1, 0, 0))) for batch in entries(total) for key, value in batch.items()]
    Random(3).shuffle(rows)
    level = BlockBuilder(JOURNALED)
    return [*level.add(list(rows)), level.take()]


def write_snapshot(path: Path, blocks: Blocks) -> None:
    writer = SnapshotWriter(path)
    for block in blocks:
        writer.add(block)
    writer.finish("cluster", "n1", SnapshotTime(0, 0), Reading(0, 0))


def read_snapshot(path: Path) -> Iterator[SnapshotRow]:
    with closing(SnapshotReader(path)) as reader:
        for block in reader.blocks():
            yield from block.rows


def write_blocks(encode: Callable[[bytes], bytes], path: Path, blocks: Blocks) -> None:
    """The blocks of a snapshot in another encoding, each after its length, without checksums."""
    with path.open("wb") as file:
        for block in blocks:
            data = encode(pack_rows(block.rows))
            file.writelines((len(data).to_bytes(4), data))
        file.flush()
        os.fsync(file.fileno())


def read_blocks(decode: Callable[[bytes], bytes], path: Path) -> Iterator[SnapshotRow]:
    with path.open("rb") as file:
        while length := file.read(4):
            yield from unpack_rows(decode(file.read(int.from_bytes(length))))


def write_sqlite(path: Path, blocks: Blocks) -> None:
    """As fast as it gets: one transaction, and neither an index nor a journal."""
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("PRAGMA journal_mode = OFF")
        database.execute("CREATE TABLE entries (key TEXT, packed BLOB)")
        for block in blocks:
            database.executemany("INSERT INTO entries VALUES (?, ?)", block.rows)


def read_sqlite(path: Path) -> Iterator[SnapshotRow]:
    with closing(sqlite3.connect(path)) as database:
        yield from database.execute("SELECT key, packed FROM entries")


def write_lmdb(path: Path, blocks: Blocks) -> None:
    """Rows are appended under numbers: that is fastest, and LMDB's keys end at 511 bytes, ours at 3,072."""
    rows = (b"%s\0%s" % (key.encode(), packed) for block in blocks for key, packed in block.rows)
    with (
        lmdb.open(str(path), map_size=LMDB_MAP_BYTES, subdir=False, lock=False) as database,
        database.begin(write=True) as transaction,
    ):
        transaction.cursor().putmulti(((at.to_bytes(4), row) for at, row in enumerate(rows)), append=True)


def read_lmdb(path: Path) -> Iterator[SnapshotRow]:
    with (
        lmdb.open(str(path), subdir=False, lock=False, readonly=True) as database,
        database.begin() as transaction,
    ):
        for _, row in transaction.cursor():
            key, _, packed = bytes(row).partition(b"\0")
            yield key.decode(), packed


FORMATS: dict[str, tuple[Write, Read]] = {
    "snapshot": (write_snapshot, read_snapshot),
    "uncompressed": (partial(write_blocks, bytes), partial(read_blocks, bytes)),
    "zstandard 3": (
        partial(write_blocks, ZstdCompressor(level=3).compress),
        partial(read_blocks, ZstdDecompressor().decompress),
    ),
    "SQLite": (write_sqlite, read_sqlite),
    "LMDB": (write_lmdb, read_lmdb),
}


def measure(write: Write, read: Read, path: Path, blocks: Blocks) -> dict[str, float]:
    began = perf_counter()
    write(path, blocks)
    written = perf_counter()
    for _ in read(path):
        pass
    ended = perf_counter()
    rows = (row for block in blocks for row in block.rows)
    assert all(found == row for found, row in zip(read(path), rows, strict=True))
    size = path.stat().st_size
    path.unlink()
    return {"written in, s": written - began, "read in, s": ended - written, "size, MB": size / 1e6}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--folder", type=Path, help="on the volume to measure")
    chosen = parser.parse_args()
    blocks = blocks_of(chosen.entries)
    seen: dict[str, list[dict[str, float]]] = {name: [] for name in FORMATS}
    with TemporaryDirectory(dir=chosen.folder) as folder:
        for _ in range(chosen.rounds):
            for name, (write, read) in FORMATS.items():
                seen[name].append(measure(write, read, Path(folder, name), blocks))
    middle = {
        name: {row: median(each[row] for each in all_) for row in all_[0]} for name, all_ in seen.items()
    }
    ours = middle["snapshot"]
    print_table(
        {
            name: {row: f"{figure:,.2f} ({figure / ours[row]:.2f}x)" for row, figure in figures.items()}
            for name, figures in middle.items()
        }
    )


if __name__ == "__main__":
    main()
