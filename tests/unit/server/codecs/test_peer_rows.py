"""Rows from another node are checked, whatever their bytes."""

from contextlib import suppress

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_BATCH
from cacheservice.node.operations import TO_LOAD, Delete, Get, Increment, Operation, Set
from cacheservice.server.codecs import peer_rows

OPERATIONS: list[Operation] = [
    Get("\xe4", 7),
    Set("b", b"v", 5, 6),
    Delete("c"),
    Get("e", lease=TO_LOAD, lease_ms=700),
    Increment("d", -1, 2, 3, True),
]


def test_damaged_rows_are_valid_or_refused() -> None:
    rows = peer_rows.write_operations(OPERATIONS, 9) or b""
    assert peer_rows.read_operations(rows) == (OPERATIONS, 9)
    for at in range(len(rows)):
        with suppress(InvalidArgument):
            found, _ = peer_rows.read_operations(rows[:at])
            assert found == OPERATIONS[: len(found)]
        for byte in (b"\x00", b"\x7f", b"\xff"):
            with suppress(InvalidArgument):
                peer_rows.read_operations(rows[:at] + byte + rows[at + 1 :])


@pytest.mark.parametrize("write", [Set("", b""), Set("k", b"", -1), Set("k", b"", 0, 1 << 60)])
def test_a_row_is_within_the_bounds(write: Set) -> None:
    with pytest.raises(InvalidArgument):
        peer_rows.read_operations(peer_rows.write_operations([write], 0) or b"")


def test_the_number_of_rows_is_bounded() -> None:
    row = peer_rows.write_keys(["k"])
    assert len(peer_rows.read_keys(row * MAX_BATCH)) == MAX_BATCH
    with pytest.raises(InvalidArgument):
        peer_rows.read_keys(row * (MAX_BATCH + 1))
