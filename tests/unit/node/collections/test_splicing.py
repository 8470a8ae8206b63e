"""Changes of columns beside the same changes of lists."""

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.collections.edit import Cut, Edit, alters, growth, spliced, trim_to

HEAD = b"what lies before it"
Change = tuple[int, list[Cut], list[int]]
"""Number of rows, cuts, and the new rows."""


@st.composite
def changes(draw: st.DrawFn) -> Change:
    size = draw(st.integers(0, 12))
    bounds = sorted(draw(st.lists(st.integers(0, size), max_size=8)))
    cuts = [
        (start, stop, draw(st.integers(0, 3))) for start, stop in zip(bounds[::2], bounds[1::2], strict=False)
    ]
    return size, cuts, list(range(100, 100 + sum(added for _, _, added in cuts)))


def changed(size: int, cuts: list[Cut], new: list[int]) -> list[int]:
    """The rows of a column that were 0, 1, 2 and so on."""
    rows = list(range(size))
    for start, stop, added in reversed(cuts):
        used = new[len(new) - added :]
        new = new[: len(new) - added]
        rows[start:stop] = used
    assert new == []
    return rows


@given(changes(), st.integers(1, 3))
def test_a_spliced_column_is_a_changed_list(change: Change, width: int) -> None:
    size, cuts, new = change

    def column(rows: list[int]) -> bytes:
        return b"".join(row.to_bytes(width, "big") for row in rows)

    old = HEAD + column(list(range(size)))
    rows = changed(*change)
    parts = spliced((len(HEAD), len(old)), width, cuts, column(new))
    assert Edit(old, parts).value() == column(rows)
    assert growth(cuts) == len(rows) - size
    assert alters(cuts) is (rows != list(range(size)))


@given(changes(), st.integers(-15, 15))
def test_a_change_that_keeps_the_last_or_the_first_rows(change: Change, keep: int) -> None:
    size, cuts, new = change
    rows = changed(*change)
    expected = rows[-keep:] if keep >= 0 else rows[:-keep]
    assert changed(size, *trim_to(cuts, new, size, keep)) == expected
