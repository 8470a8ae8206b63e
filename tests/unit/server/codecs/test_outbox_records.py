"""The records of an outbox on the wire."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.node.changes import Change
from cacheservice.node.outbox_records import REMOVAL, TAG, OutboxRecord
from cacheservice.peer.v1.peer_pb2 import Copies, OutboxRecords, OutboxRecordShape
from cacheservice.server.codecs import outbox_records, replication
from cacheservice.server.codecs.decode import Bounds

NUMBER = st.integers(0, 2**63 - 1)
PATH = st.sampled_from([("eu",), ("us", "eu")])
RECORDS = st.builds(
    OutboxRecord, st.integers(0, REMOVAL), st.just("k"), NUMBER, NUMBER, PATH, NUMBER, NUMBER, PATH
)


@given(st.lists(st.none() | RECORDS, max_size=4))
def test_records_reach_a_replica_with_their_changes(records: list[OutboxRecord | None]) -> None:
    message = Copies()
    replication.fill(message, [Change("k", 1, None, outbox_record=record) for record in records], 0)
    assert [
        each.outbox_record for each in replication.from_proto(message, 0, Bounds(10, 2)) if each
    ] == records
    assert message.HasField("outbox_records") == any(records)


def test_invalidations_keep_their_durations() -> None:
    message, path = OutboxRecords(), ("eu",)
    records = [OutboxRecord(TAG, "t", 1, 1, path, over_ms=over_ms) for over_ms in (0, 1_000, 0, 3_600_000)]
    outbox_records.fill(message, records)
    assert outbox_records.from_proto(message, ["t"] * 4, TAG) == records


@pytest.mark.parametrize(
    "damage",
    [
        {"indexes": [2]},
        {"indexes": [1, 0]},
        {"numbers": bytes(31)},
        {"numbers": b"\xff" * 32},
        {"shapes": [OutboxRecordShape()]},
        {"shapes": [OutboxRecordShape(path=["eu"], over_ms=3_600_001)]},
        {"shapes": [OutboxRecordShape(kind=TAG, path=["eu"])]},
    ],
)
def test_malformed_records_are_rejected(damage: dict[str, Any]) -> None:
    valid: dict[str, Any] = {"shapes": [OutboxRecordShape(path=["eu"])], "indexes": [1], "numbers": bytes(32)}
    assert outbox_records.from_proto(OutboxRecords(**valid), ["k"], REMOVAL) == [
        OutboxRecord(0, "k", 0, 0, ("eu",))
    ]
    with pytest.raises(InvalidArgument, match="records"):
        outbox_records.from_proto(OutboxRecords(**valid | damage), ["k"], REMOVAL)
