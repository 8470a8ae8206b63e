"""The format of snapshots: what was written can be read, and nothing else is taken for it."""

import os
from pathlib import Path
from random import Random
from sys import getsizeof

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.batches.rows import SnapshotRow, pack_rows, unpack_rows
from cacheservice.node.replication.forked_writes import SavedWrites
from cacheservice.node.shard.stats.hourly_reads import HourOfReads
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.persistence.blocks import (
    KINDS,
    SnapshotBlock,
    SnapshotTime,
    deletion_from,
    range_tombstone_from,
)
from cacheservice.persistence.disk_clock import Reading
from cacheservice.persistence.format import (
    FIRST_LINE,
    STEP_BYTES,
    InvalidFile,
    SnapshotReader,
    SnapshotWriter,
)
from cacheservice.store import Dictionary, Entry, Packed, unpack

TAKEN = SnapshotTime(1_700_000_000_000, 5_000)
CLOCK = Reading(TAKEN.wall_ms, TAKEN.wall_ms)

rows = st.lists(st.tuples(st.text(max_size=20), st.binary(max_size=50)), max_size=20)
blocks = st.lists(st.builds(SnapshotBlock, st.sampled_from(KINDS), st.integers(0, 7), rows), max_size=8)


def written(path: Path, some: list[SnapshotBlock]) -> Path:
    path.unlink(missing_ok=True)
    writer = SnapshotWriter(path)
    for block in some:
        writer.add(block)
    writer.finish("cluster", "n1", TAKEN, CLOCK)
    return path


def read(path: Path) -> list[SnapshotBlock]:
    reader = SnapshotReader(path)
    try:
        reader.verify()
        return [block._replace(rows=list(block.rows)) for block in reader.blocks()]
    finally:
        reader.close()


@pytest.mark.parametrize("size", [STEP_BYTES - 17, STEP_BYTES - 16, 3 * STEP_BYTES])
def test_a_block_that_is_compressed_in_steps_comes_back(tmp_path: Path, size: int) -> None:
    block = SnapshotBlock(KINDS[-1], 1, [("k", Random(1).randbytes(size))])
    assert read(written(tmp_path / "some.snapshot", [block])) == [block]


@pytest.mark.parametrize("count", [1, 3])
def test_keys_do_not_grow_by_being_written(tmp_path: Path, count: int) -> None:
    """Python keeps the UTF-8 form of a str inside it, if a library asks for that."""
    keys = [f"größe:{number}" for number in range(count)]
    sizes = list(map(getsizeof, keys))
    written(tmp_path / "file", [SnapshotBlock("entries", 1, [(key, b"") for key in keys])])
    assert list(map(getsizeof, keys)) == sizes


@given(rows)
def test_rows_survive_as_bytes(some: list[SnapshotRow]) -> None:
    assert unpack_rows(pack_rows(some)) == some


@given(blocks)
def test_blocks_are_read_in_the_order_in_which_they_are_restored(
    tmp_path_factory: pytest.TempPathFactory, some: list[SnapshotBlock]
) -> None:
    path = written(tmp_path_factory.getbasetemp() / "some.snapshot", some)
    expected = sorted(
        some, key=lambda block: (KINDS.index(block.kind.replace("parts", "entries")), block.warmth)
    )
    assert read(path) == expected


SMALL = [
    SnapshotBlock("entries", 1, [("cold", b"1" * 40)]),
    SnapshotBlock("entries", 0, [("hot", b"2"), ("höt", b"")]),
    SnapshotBlock("tombstones", 0, [("gone", bytes(8))]),
]


def test_an_unfinished_snapshot_keeps_few_dirty_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = [0]
    monkeypatch.setattr("cacheservice.persistence.format.SYNC_BYTES", 25_000)
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file).st_size))
    writer = SnapshotWriter(tmp_path / "some.snapshot")
    for seed in range(9):
        writer.add(SnapshotBlock(KINDS[0], 0, [("key", Random(seed).randbytes(10_000))]))
    writer.close()
    assert [size // 10_000 for size in synced] == [0, 3, 6, 9]


def test_the_keys_that_were_read_most_are_in_the_closing_record(tmp_path: Path) -> None:
    hours = [HourOfReads(began, pack_rows([(f"grün:{began}", bytes(8))])) for began in (7, -3_600_000)]
    writer = SnapshotWriter(tmp_path / "some.snapshot")
    writer.finish("cluster", "n1", TAKEN, CLOCK, hours)
    reader = SnapshotReader(writer.path)
    assert reader.hours() == hours
    reader.close()


@pytest.mark.parametrize(
    "writes",
    [
        None,
        SavedWrites(pack_rows([("grün", bytes(29))]), has_gap=True),
        SavedWrites(pack_rows([]), False, bytes(range(248, 256)), pack_rows([("job:1", bytes(8))])),
    ],
)
def test_the_keys_written_without_a_majority_round_trip(tmp_path: Path, writes: SavedWrites | None) -> None:
    writer = SnapshotWriter(tmp_path / "some.snapshot")
    writer.finish("cluster", "n1", TAKEN, CLOCK, writes=writes)
    reader = SnapshotReader(writer.path)
    assert reader.writes() == writes
    reader.close()


def test_dictionaries_round_trip_through_a_snapshot(tmp_path: Path) -> None:
    written = Dictionary(bytes(range(256)), 5, "grün", 3)
    writer = SnapshotWriter(tmp_path / "some.snapshot")
    writer.finish("cluster", "n1", TAKEN, CLOCK, dictionaries=[written])
    reader = SnapshotReader(writer.path)
    assert [(each.data, each.namespace, each.rank) for each in reader.dictionaries()] == [
        (written.data, "grün", written.rank)
    ]
    reader.close()


def test_a_recorded_file_of_this_format_keeps_its_meaning() -> None:
    """If this fails because entries are packed differently now, the format needs a new number."""
    range_tombstones, tombstones, entries = read(Path(__file__).with_name("format_4.snapshot"))
    assert [range_tombstone_from(row) for row in range_tombstones.rows] == [
        RangeTombstone(RangeKind.PREFIX, "old:", 10)
    ]
    [removal] = map(deletion_from, tombstones.rows)
    assert (removal.key, removal.version, removal.packed) == ("user:2", 9, None)
    ada = Entry(b"Ada", 7, 1_000, 9_000, stale_ms=500, load_ms=3, tags=("users",), stale_if_error_ms=900)
    assert {key: unpack(Packed(packed)) for key, packed in entries.rows} == {
        "user:1": ada,
        "grün": Entry(b"", 8, 2_000),
    }


@pytest.mark.slow
def test_a_file_cut_off_anywhere_is_not_read(tmp_path: Path) -> None:
    whole = written(tmp_path / "whole", SMALL).read_bytes()
    part = tmp_path / "part"
    for size in range(len(whole)):
        part.write_bytes(whole[:size])
        with pytest.raises(InvalidFile):
            read(part)


@pytest.mark.slow
def test_a_file_with_any_byte_changed_is_not_read(tmp_path: Path) -> None:
    whole = written(tmp_path / "whole", SMALL).read_bytes()
    other, random = tmp_path / "other", Random(1)
    for position in range(len(whole)):
        changed = bytearray(whole)
        changed[position] ^= random.randrange(1, 256)
        other.write_bytes(changed)
        with pytest.raises(InvalidFile):
            read(other)


@pytest.mark.parametrize("more", [b"x", b"complete", bytes(100)])
def test_a_file_with_more_at_its_end_is_not_read(tmp_path: Path, more: bytes) -> None:
    path = written(tmp_path / "whole", SMALL)
    path.write_bytes(path.read_bytes() + more)
    with pytest.raises(InvalidFile):
        read(path)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "incomplete"),
        (b"REDIS0011" + bytes(100), "not a snapshot"),
        (b"cacheservice snapshot 1\n" + bytes(100), "its format is not"),
        (b"cacheservice snapshot 9\n" + bytes(100), "its format is not"),
        (FIRST_LINE, "incomplete"),
    ],
)
def test_other_files_are_told_apart(tmp_path: Path, content: bytes, reason: str) -> None:
    path = tmp_path / "other"
    path.write_bytes(content)
    with pytest.raises(InvalidFile, match=reason):
        SnapshotReader(path)
