"""RDB files that real servers have written, whole and damaged. `write_sample` has made them."""

import io
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.tools.importers.lzf import decompress
from cacheservice.tools.importers.rdb import check
from cacheservice.tools.importers.rdb_encodings import UnreadableRdb
from cacheservice.tools.importers.source import SourceFailed, SourceValue
from tests.e2e.importers.contents import collections_among, field_times, unpacked
from tests.e2e.importers.rdb_files import NOW_MS, SAMPLES, WALL_MS, opened, read
from tests.e2e.importers.servers import (
    COLLECTIONS,
    EXPIRES_MS,
    LATER,
    NOT_UTF8,
    OTHER_DATABASE,
    OTHERS,
    STRINGS,
)

ONLY_IN = {"redis-8.8": {"array": 1, "module": 1}}

each_sample = pytest.mark.parametrize("name", SAMPLES)


@each_sample
def test_strings_and_collections_come_as_they_are_and_others_are_counted(name: str) -> None:
    source = opened(SAMPLES[name])
    found, tally, _ = read(source)
    expected = {key: SourceValue(value, 0) for key, value in STRINGS.items()}
    expected[NOT_UTF8] = SourceValue(b"v", 0)
    expected[LATER] = SourceValue(b"v", NOW_MS + EXPIRES_MS - WALL_MS)
    assert collections_among(found) == COLLECTIONS
    assert {key: value for key, value in found.items() if key not in COLLECTIONS} == expected
    assert {kind: named.count for kind, named in tally.left_out.items()} == OTHERS | ONLY_IN.get(name, {})
    assert tally.left_out["stream"].example == "stream"
    assert source.other_databases == {OTHER_DATABASE: 1}
    assert 0.99 < source.progress() <= 1


def test_only_the_chosen_database_is_read() -> None:
    found, _, _ = read(opened(SAMPLES["redis-7.0"], database=OTHER_DATABASE))
    assert found == {b"other": SourceValue(b"v", 0)}


def test_expired_keys_are_skipped() -> None:
    found, tally, _ = read(opened(SAMPLES["redis-7.0"], wall_ms=EXPIRES_MS))
    assert LATER not in found
    assert tally.gone == 1
    found, _, _ = read(opened(SAMPLES["redis-7.0"], wall_ms=EXPIRES_MS - 1))
    assert found[LATER].expires_ms == NOW_MS + 1


@pytest.mark.parametrize("name", ["redis-8.8", "valkey-9.1"])
def test_fields_expire_when_they_would_have(name: str) -> None:
    for key, field in {b"hash:expiring": b"a", b"hash:big:expiring": b"f1"}.items():
        before, at, early = (
            read(opened(SAMPLES[name], key.decode(), wall_ms=wall_ms))[0][key].value
            for wall_ms in (EXPIRES_MS - 1, EXPIRES_MS, WALL_MS)
        )
        assert field_times(before) == {field: EXPIRES_MS}
        assert field_times(early) == {field: WALL_MS + MAX_TTL_SECONDS * 1_000}
        assert set(unpacked(at)) == set(COLLECTIONS[key]) - {field}


def test_only_selected_keys_are_read() -> None:
    found, tally, _ = read(opened(SAMPLES["redis-7.0"], "t*", "set", "stream"))
    assert found.keys() == {b"text", b"tiny", b"set"}
    assert tally.left_out.keys() == {"stream"}
    assert tally.not_selected == len(STRINGS) + 2 + len(COLLECTIONS) + sum(OTHERS.values()) - 4


@each_sample
def test_reading_a_file_resumes_from_each_position(name: str) -> None:
    whole, _, batches = read(opened(SAMPLES[name], page=2))
    assert len(batches) > 5
    done: dict[bytes, SourceValue] = {}
    for batch in batches:
        done |= batch.read(batch.keys)
        rest, _, _ = read(opened(SAMPLES[name]), batch.position)
        assert done | rest == whole
        assert len(done) + len(rest) == len(whole)


def test_a_position_in_another_file_is_the_beginning(tmp_path: Path) -> None:
    whole, _, [batch] = read(opened(SAMPLES["redis-7.0"]))
    copy = tmp_path / "copy.rdb"
    copy.write_bytes(SAMPLES["redis-7.0"].read_bytes())
    again, _, _ = read(opened(copy), batch.position)
    assert again == whole


@given(st.sampled_from(list(SAMPLES)), st.data())
def test_a_damaged_file_is_refused_before_anything_is_read(name: str, data: st.DataObject) -> None:
    content = bytearray(SAMPLES[name].read_bytes())
    check(io.BytesIO(content))
    if data.draw(st.booleans(), label="truncated"):
        del content[data.draw(st.integers(0, len(content) - 1)) :]
    else:
        content[data.draw(st.integers(0, len(content) - 1))] ^= data.draw(st.integers(1, 255))
    with pytest.raises(UnreadableRdb):
        check(io.BytesIO(content))


@pytest.mark.parametrize("name", SAMPLES)
def test_a_file_that_is_cut_off_after_zeros_is_not_one_without_a_checksum(name: str) -> None:
    content = SAMPLES[name].read_bytes()
    with pytest.raises(UnreadableRdb, match="incomplete"):
        check(io.BytesIO(content[: content.index(bytes(8)) + 8]))


@given(st.sampled_from(list(SAMPLES)), st.data())
def test_without_a_checksum_damage_ends_with_an_error_or_other_entries(
    tmp_path_factory: pytest.TempPathFactory, name: str, data: st.DataObject
) -> None:
    content = bytearray(SAMPLES[name].read_bytes()[:-8])
    for _ in range(data.draw(st.integers(0, 3), label="changes")):
        start = data.draw(st.integers(9, len(content) - 1))
        piece = data.draw(st.binary(max_size=10))
        content[start : start + data.draw(st.integers(0, 10))] = piece
    if data.draw(st.booleans(), label="truncated"):
        del content[data.draw(st.integers(9, len(content) - 1)) :]
    path = tmp_path_factory.getbasetemp() / "damaged.rdb"
    path.write_bytes(content + b"\xff" + bytes(8))
    with suppress(UnreadableRdb):
        read(opened(path))


@pytest.mark.parametrize("content", [b"", b"REDIS", b"a text that is long enough to have a checksum"])
def test_other_files_are_refused(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    with pytest.raises(UnreadableRdb, match="not an RDB file"):
        read(opened(path))


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(SourceFailed, match="No such file"):
        opened(tmp_path / "none")


def test_a_type_of_a_later_version_is_named(tmp_path: Path) -> None:
    path = tmp_path / "later.rdb"
    path.write_bytes(b"REDIS0099" + b"\x00\x01k\x01v" + b"\x63\x03key\x01v" + b"\xff" + bytes(8))
    with pytest.raises(UnreadableRdb, match="type 99 is unknown"):
        read(opened(path))


def compressed(data: bytes) -> bytes:
    """LZF as simply as possible: every repetition that a search from the left finds."""
    result = bytearray()
    at = 0
    while at < len(data):
        for length in (264, 20, 8, 3):
            found = data.find(data[at : at + length], 0, at + length - 1)
            back = at - found - 1
            if at + length <= len(data) and 0 <= found < at and back < 8_192:
                first = min(length - 2, 7) << 5 | back >> 8
                result += bytes([first, *([length - 9] if length >= 9 else []), back & 0xFF])
                at += length
                break
        else:
            result += bytes([0]) + data[at : at + 1]
            at += 1
    return bytes(result)


@given(st.lists(st.tuples(st.binary(max_size=12), st.integers(1, 40))))
def test_lzf_is_decompressed_and_damage_is_refused(pieces: list[tuple[bytes, int]]) -> None:
    data = b"".join(piece * times for piece, times in pieces)
    packed = compressed(data)
    assert decompress(packed, len(data)) == data
    for size in (len(data) - 1, len(data) + 1):
        with pytest.raises(ValueError, match="compressed"):
            decompress(packed, size)
