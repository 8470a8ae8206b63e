"""The format of journals: everything before a torn end counts, and nothing after it."""

import resource
import struct
import tracemalloc
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.limits import BULK_BYTES
from cacheservice.node.batches.rows import UnjoinedRows
from cacheservice.node.collections.large import large_in
from cacheservice.node.collections.sorted_sets import LargeSortedSet
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.persistence.assembly import Assembly
from cacheservice.persistence.blocks import (
    DROPPED,
    ENTRIES,
    JOURNALED,
    KINDS,
    RANGE_TOMBSTONES,
    TOMBSTONES,
    SnapshotBlock,
    SnapshotTime,
    changes_from,
    deletion_from,
    range_tombstone_from,
)
from cacheservice.persistence.disk_clock import Reading
from cacheservice.persistence.files import DataFolder
from cacheservice.persistence.format import (
    JOURNAL_FIRST_LINE,
    InvalidFile,
    JournalHeader,
    JournalReader,
    JournalWriter,
)
from cacheservice.persistence.restorer import RecoveryFiles
from cacheservice.store import Entry, Packed, unpack
from tests.resource_limits import limited

TAKEN = SnapshotTime(1_700_000_000_000, 5_000)
CLOCK = Reading(TAKEN.wall_ms, TAKEN.wall_ms)
OPENING = JournalHeader(
    cluster_id="cluster", node_id="n1", wall_ms=TAKEN.wall_ms, now_ms=TAKEN.now_ms, clock=CLOCK
)

rows = st.lists(st.tuples(st.text(max_size=20), st.binary(max_size=50)), min_size=1, max_size=9)
blocks = st.builds(SnapshotBlock, st.sampled_from(KINDS), st.just(JOURNALED), rows)


def written(path: Path, appended: list[list[SnapshotBlock]]) -> list[int]:
    """Writes a journal, and returns its size after the beginning and after each `append`."""
    path.unlink(missing_ok=True)
    writer = JournalWriter(path, OPENING)
    sizes = [writer.size]
    for some in appended:
        writer.append(some)
        sizes.append(writer.size)
    writer.close()
    assert path.stat().st_size == writer.size
    return sizes


def read(path: Path) -> list[SnapshotBlock]:
    """The blocks in their order, but range tombstones first."""
    reader = JournalReader(path)
    changes = list(reader.changes())
    assert all(taken == TAKEN for taken, _ in changes)
    return [*reader.range_tombstones(), *(block for _, block in changes)]


def range_tombstones_first(appended: list[list[SnapshotBlock]]) -> list[SnapshotBlock]:
    return sorted(
        (block for some in appended for block in some), key=lambda block: block.kind != RANGE_TOMBSTONES
    )


@given(st.lists(st.lists(blocks, max_size=3), max_size=5))
def test_appended_records_are_read_back(
    tmp_path_factory: pytest.TempPathFactory, appended: list[list[SnapshotBlock]]
) -> None:
    path = tmp_path_factory.getbasetemp() / "some.journal"
    written(path, appended)
    assert read(path) == range_tombstones_first(appended)


def test_a_bulk_record_is_written_without_a_copy(tmp_path: Path) -> None:
    path, bulk = tmp_path / "some.journal", Random(0).randbytes(2 * BULK_BYTES)
    unjoined = UnjoinedRows(["a", "é"], [[b"head", memoryview(bulk)], [b"small"]])
    after = SnapshotBlock(ENTRIES, JOURNALED, [("b", b"later")])
    tracemalloc.start()
    try:
        written(path, [[SnapshotBlock(ENTRIES, JOURNALED, unjoined), after]])
        assert tracemalloc.get_traced_memory()[1] < len(bulk)
    finally:
        tracemalloc.stop()
    assert [block.rows for block in read(path)] == [[("a", b"head" + bulk), ("é", b"small")], after.rows]


SMALL = [
    [SnapshotBlock(ENTRIES, JOURNALED, [("cart:1", b"1" * 40), ("grün", b"")])],
    [SnapshotBlock(TOMBSTONES, JOURNALED, [("cart:1", bytes(8))])],
    [SnapshotBlock(ENTRIES, JOURNALED, [("cart:2", b"2")])],
]


def complete(size: int, sizes: list[int]) -> list[SnapshotBlock]:
    """What counts of a file of which the first `size` bytes are sound."""
    return range_tombstones_first([some for some, end in zip(SMALL, sizes[1:], strict=True) if end <= size])


@pytest.mark.slow
def test_a_torn_end_is_cut_off_wherever_it_is(tmp_path: Path) -> None:
    sizes = written(tmp_path / "whole", SMALL)
    whole = (tmp_path / "whole").read_bytes()
    part = tmp_path / "part"
    for size in range(len(whole)):
        for end in (b"", bytes(100), b"x"):
            content = whole[:size] + end
            part.write_bytes(content)
            sound = next(at for at in range(len(content), -1, -1) if whole.startswith(content[:at]))
            if sound < sizes[0]:
                with pytest.raises(InvalidFile):
                    read(part)
            else:
                assert read(part) == complete(sound, sizes)


def test_a_damaged_record_costs_no_other(tmp_path: Path) -> None:
    sizes = written(tmp_path / "whole", SMALL)
    whole = (tmp_path / "whole").read_bytes()
    other, random = tmp_path / "other", Random(1)
    for position in range(sizes[0], len(whole)):
        changed = bytearray(whole)
        changed[position] ^= random.randrange(1, 256)
        other.write_bytes(changed)
        damaged = next(number for number, end in enumerate(sizes[1:]) if position < end)
        if position - sizes[damaged] < struct.calcsize("<I"):
            # Its size is wrong, so nobody knows where the next one begins.
            assert read(other) == complete(position, sizes)
        else:
            assert read(other) == range_tombstones_first(SMALL[:damaged] + SMALL[damaged + 1 :])


def test_the_reader_reports_how_much_is_damaged(tmp_path: Path) -> None:
    path = tmp_path / "some"
    sizes = written(path, SMALL)
    content = bytearray(path.read_bytes())
    content[sizes[1] - 1] ^= 1
    path.write_bytes(content)
    reader = JournalReader(path)
    assert len(list(reader.changes())) == 2
    assert (reader.damaged_bytes, reader.torn_bytes) == (sizes[1] - sizes[0], 0)


def test_the_reader_reports_how_much_was_cut_off(tmp_path: Path) -> None:
    path = tmp_path / "some"
    sizes = written(path, SMALL)
    path.write_bytes(path.read_bytes()[:-1])
    reader = JournalReader(path)
    assert len(list(reader.changes())) == 2
    assert reader.torn_bytes == sizes[3] - sizes[2] - 1


def test_a_partial_append_to_a_full_disk_is_removed(tmp_path: Path) -> None:
    """Nobody was told that it is there, and the room is needed."""
    path = tmp_path / "some"
    writer = JournalWriter(path, OPENING)
    writer.append(SMALL[0])
    with limited(resource.RLIMIT_FSIZE, writer.size + 5), pytest.raises(OSError, match="File too large"):
        writer.append(SMALL[1])
    writer.end()
    assert path.stat().st_size == writer.size
    assert read(path) == range_tombstones_first(SMALL[:1])


def test_a_file_that_says_nothing_is_not_kept(tmp_path: Path) -> None:
    path = tmp_path / "some"
    JournalWriter(path, OPENING).end()
    assert not path.exists()


def test_a_file_that_cannot_be_begun_is_not_kept(tmp_path: Path) -> None:
    with limited(resource.RLIMIT_FSIZE, 5), pytest.raises(OSError, match="File too large"):
        JournalWriter(tmp_path / "some", OPENING)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_journal_may_have_more_files_than_a_process_may_open(tmp_path: Path) -> None:
    """As after months of restarts without the time for a snapshot."""
    count = 300
    for number in range(count):
        writer = JournalWriter(tmp_path / f"{number:015}.journal", OPENING)
        writer.append(SMALL[0])
        writer.close()
    folder = DataFolder(tmp_path, OPENING.cluster_id, OPENING.node_id, 2, 1)
    with limited(resource.RLIMIT_NOFILE, count):
        assert len(list(RecoveryFiles(folder).changes())) == count * len(SMALL[0])


def test_a_recorded_file_of_this_format_keeps_its_meaning() -> None:
    """If this fails because something is written differently now, the format needs a new number."""
    range_tombstones, let_go, tombstones, entries, parts, summaries = read(
        Path(__file__).with_name("format_4.journal")
    )
    assert [range_tombstone_from(row) for row in range_tombstones.rows] == [
        RangeTombstone(RangeKind.PREFIX, "old:", 10)
    ]
    assert (let_go.kind, [deletion_from(row).version for row in let_go.rows]) == (DROPPED, [8])
    assert (tombstones.kind, [deletion_from(row).version for row in tombstones.rows]) == (TOMBSTONES, [9])
    ada = Entry(b"Ada", 7, 1_000, 9_000, stale_ms=500, load_ms=3, tags=("users",), stale_if_error_ms=900)
    assert {key: unpack(Packed(packed)) for key, packed in entries.rows} == {
        "user:1": ada,
        "grün": Entry(b"", 8, 2_000),
    }
    assembly = Assembly(bool)
    assembly.add_parts(list(parts.rows))
    [board] = assembly.complete(changes_from(summaries.kind, list(summaries.rows), 0), [])
    contents = large_in(board.packed or b"")
    assert contents is not None
    assert LargeSortedSet(contents, 100).by_rank() == ([b"bob", b"ada"], [-1.0, 2.5])


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "incomplete"),
        (b"cacheservice snapshot 1\n" + bytes(100), "not a journal"),
        (b"cacheservice journal 1\n" + bytes(100), "its format is not"),
        (b"cacheservice journal 9\n" + bytes(100), "its format is not"),
        (JOURNAL_FIRST_LINE, "incomplete"),
    ],
)
def test_other_files_are_told_apart(tmp_path: Path, content: bytes, reason: str) -> None:
    path = tmp_path / "other"
    path.write_bytes(content)
    with pytest.raises(InvalidFile, match=reason):
        JournalReader(path)


def test_an_atomic_append_is_read_whole_or_not_at_all(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    group = [SnapshotBlock(kind, JOURNALED, [(kind, b"row")]) for kind in (TOMBSTONES, ENTRIES)]
    writer = JournalWriter(path, OPENING)
    writer.append(group, is_atomic=True)
    first_end = writer.size
    writer.append(group, 1, is_atomic=True)
    writer.close()
    assert read(path) == group * 2
    content = path.read_bytes()
    for size in range(first_end, len(content), 7):
        path.write_bytes(content[:size])
        assert read(path) == group
