"""Packed strings beside a list."""

from bisect import bisect_left

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.collections import strings as strings_module
from cacheservice.node.collections.strings import BULK_LOOKUP_THRESHOLD, PackedStrings, end_of
from tests.unit.node.collections.packed_strings import NO_STRINGS, changed, packed

ROWS = st.one_of(
    st.lists(st.binary(max_size=4), min_size=1, max_size=12),
    st.integers(0, 3).flatmap(lambda width: st.lists(st.binary(min_size=width, max_size=width), min_size=1)),
)
HEAD = b"head"


@given(ROWS)
def test_rows_are_read_by_index_and_by_slice(rows: list[bytes]) -> None:
    buffer = HEAD + packed(rows) + b"tail"
    strings = PackedStrings(buffer, len(HEAD), len(rows))
    assert [strings[row] for row in range(len(rows))] == rows
    assert strings.end == len(buffer) - len(b"tail") == end_of(buffer, len(HEAD), len(rows))
    for start in range(len(rows) + 1):
        assert strings.slice(start, len(rows)) == rows[start:]
        assert strings.slice(0, start) == rows[:start]


@given(st.sets(st.binary(max_size=3)), st.lists(st.binary(max_size=3), max_size=2 * BULK_LOOKUP_THRESHOLD))
def test_search_returns_the_position_of_a_string(held: set[bytes], wanted: list[bytes]) -> None:
    rows = sorted(held)
    strings = PackedStrings(packed(rows) if rows else NO_STRINGS, 0, len(rows))
    expected = [rows.index(string) if string in held else ~bisect_left(rows, string) for string in wanted]
    assert strings.search(wanted) == expected


@given(ROWS, ROWS, st.data())
def test_equal_strings_have_equal_bytes_after_any_edits(
    rows: list[bytes], new: list[bytes], data: st.DataObject
) -> None:
    start = data.draw(st.integers(0, len(rows)))
    stop = data.draw(st.integers(start, len(rows)))
    later = data.draw(st.integers(stop, len(rows)))
    cuts = [(start, stop, len(new) - 1), (later, later, 1)]
    found = changed(packed(rows), rows, cuts, new)
    assert found == packed(rows[:start] + new[:-1] + rows[stop:later] + new[-1:] + rows[later:])


def test_offsets_of_a_long_sequence_are_moved_in_several_parts() -> None:
    rows = [b"x" * (number % 3) for number in range(3 * strings_module._LANES)]
    found = changed(packed(rows), rows, [(1, 2, 1)], [b"a long one"])
    assert PackedStrings(found, 0, len(rows)).slice(0, len(rows)) == [rows[0], b"a long one", *rows[2:]]
