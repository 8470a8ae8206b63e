"""The rows of an outbox on the wire."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.node.operations import Change
from cacheservice.node.region_rows import REMOVAL, TAG, Row
from cacheservice.server.codecs import region_rows, replication
from cacheservice.server.codecs.decode import Bounds
from cacheservice.v1.peer_pb2 import Copies, RegionRows, RegionRowShape

NUMBER = st.integers(0, 2**63 - 1)
PATH = st.sampled_from([("eu",), ("us", "eu")])
ROWS = st.builds(Row, st.integers(0, REMOVAL), st.just("k"), NUMBER, NUMBER, PATH, NUMBER, NUMBER, PATH)


@given(st.lists(st.none() | ROWS, max_size=4))
def test_rows_reach_a_replica_with_their_changes(rows: list[Row | None]) -> None:
    message = Copies()
    replication.fill(message, [Change("k", 1, None, row=row) for row in rows], 0)
    assert [each.row for each in replication.from_proto(message, 0, Bounds(10, 2)) if each] == rows
    assert message.HasField("region_rows") == any(rows)


def test_invalidations_keep_their_durations() -> None:
    message, path = RegionRows(), ("eu",)
    rows = [Row(TAG, "t", 1, 1, path, over_ms=over_ms) for over_ms in (0, 1_000, 0, 3_600_000)]
    region_rows.fill(message, rows)
    assert region_rows.from_proto(message, ["t"] * 4, TAG) == rows


@pytest.mark.parametrize(
    "damage",
    [
        {"indexes": [2]},
        {"indexes": [1, 0]},
        {"numbers": bytes(31)},
        {"numbers": b"\xff" * 32},
        {"shapes": [RegionRowShape()]},
        {"shapes": [RegionRowShape(path=["eu"], over_ms=3_600_001)]},
        {"shapes": [RegionRowShape(kind=TAG, path=["eu"])]},
    ],
)
def test_malformed_rows_are_rejected(damage: dict[str, Any]) -> None:
    valid: dict[str, Any] = {"shapes": [RegionRowShape(path=["eu"])], "indexes": [1], "numbers": bytes(32)}
    assert region_rows.from_proto(RegionRows(**valid), ["k"], REMOVAL) == [Row(0, "k", 0, 0, ("eu",))]
    with pytest.raises(InvalidArgument, match="rows"):
        region_rows.from_proto(RegionRows(**valid | damage), ["k"], REMOVAL)
