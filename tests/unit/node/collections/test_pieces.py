"""Collections that are built from pieces, beside those that are built at once."""

from itertools import chain

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.collections.forms import to_large
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.large import Large
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.pieces import end_of_piece, with_piece
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import PackedSortedSet
from cacheservice.node.collections.tree import rows_between
from tests.unit.node.collections.tiny import tiny_sizes

Rows = list[tuple[bytes, int]]
PIECES = st.lists(
    st.lists(st.tuples(st.integers(0, 30).map(b"%d".__mod__), st.integers(0, 4)), min_size=1, max_size=8),
    min_size=1,
    max_size=6,
)


def packed(kind: int, rows: Rows) -> bytes:
    names = [name for name, _ in rows]
    edit = (
        PackedList().push_back(names),
        PackedSet().add(names)[0],
        PackedSortedSet().add({name: float(number) for name, number in rows})[0],
        PackedHash(now=0).set({name: (b"v", number or NEVER) for name, number in rows})[0],
    )[kind]
    assert edit is not None
    return edit.value()


def trees(large: Large) -> list[bytes]:
    return [rows_between(tree, 0, tree.count) for tree in (large.rows, large.order)]


@given(st.integers(0, 3), PIECES)
def test_later_pieces_replace_the_elements_of_earlier_ones(kind: int, pieces: list[Rows]) -> None:
    with tiny_sizes():
        expected = to_large(packed(kind, list(chain.from_iterable(pieces))))
        large = Large(expected.kind)
        for rows in pieces:
            large = with_piece(large, packed(kind, rows))
    assert trees(large) == trees(expected)


def test_a_piece_is_within_its_bounds_unless_it_has_one_row() -> None:
    tree = to_large(packed(0, [(bytes(size - 2), 0) for size in (10, 10, 50, 10, 10, 10)])).rows
    assert [end_of_piece(tree, start, 2, 20) for start in range(6)] == [2, 2, 3, 5, 6, 6]
