"""Messages that say more than their bytes let expect."""

from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import example, given
from hypothesis import strategies as st

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_BATCH, MAX_TAGS
from cacheservice.wire.format import (
    CHECKED_BYTES,
    FIELDS_PER_STEP,
    MAX_MESSAGE_FIELDS,
    FieldCounter,
    parse_request,
    read_varint,
    tag,
    varint,
)

MESSAGES: dict[str, Callable[[], Any]] = {
    "keys": lambda: pb.BatchGetRequest(keys=["k"] * (MAX_MESSAGE_FIELDS + 1)),
    "batches": lambda: pb.ExchangeRequest(more=[pb.ExchangeRequest()] * (MAX_MESSAGE_FIELDS + 1)),
    "batches in batches": lambda: pb.ExchangeRequest(
        more=[pb.ExchangeRequest(more=[pb.ExchangeRequest(batch_id=1)] * 1_000)]
        * (MAX_MESSAGE_FIELDS // 1_000)
    ),
    "numbers": lambda: pb.ExchangeRequest(
        set=pb.SetColumns(keys=["k"], ttl_ms=[1] * (5 * MAX_MESSAGE_FIELDS))
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MESSAGES)
def test_a_message_of_too_many_parts_is_refused(name: str) -> None:
    message = MESSAGES[name]()
    data = message.SerializeToString()
    with pytest.raises(InvalidArgument, match="500,000"):
        parse_request(type(message).FromString, data)


@pytest.mark.slow
def test_the_largest_batches_pass() -> None:
    tags = [f"tag {number}" for number in range(MAX_TAGS)]
    entry = pb.SetRequest(key="k", value=b"v" * 50, ttl_seconds=1, stale_seconds=1, tags=tags, min_replicas=2)
    largest = [
        pb.BatchSetRequest(requests=[entry] * MAX_BATCH),
        pb.ExchangeRequest(
            set=pb.SetColumns(keys=["k"] * MAX_BATCH, values=[b""] * MAX_BATCH, ttl_ms=[2**60] * MAX_BATCH)
        ),
    ]
    for message in largest:
        data = message.SerializeToString()
        assert len(data) > CHECKED_BYTES or isinstance(message, pb.ExchangeRequest)
        assert parse_request(type(message).FromString, data) == message


@given(st.binary(max_size=200), st.integers(0, 200))
@example(b"r\x80\x80{", 0)  # Packed numbers that claim two million bytes.
def test_a_malformed_message_is_left_to_the_parser(data: bytes, cut: int) -> None:
    columns = pb.SetColumns(keys=["key"], values=[data], ttl_ms=[1, 300])
    batch = pb.ExchangeRequest(set=columns, more=[pb.ExchangeRequest(set=columns)])
    for each in (data, batch.SerializeToString()[:cut]):
        assert FieldCounter(pb.ExchangeRequest.DESCRIPTOR, each).step()


@pytest.mark.parametrize("cut_off", [tag(100) + varint(1 << 20), tag(100), b"\x08\x80", b"\x09"])
def test_a_field_that_overruns_its_message_hides_no_others(cut_off: bytes) -> None:
    """The parser accepts such a field within an unknown group, and goes on to parse those after it."""
    more = tag(pb.ExchangeRequest.MORE_FIELD_NUMBER)
    group = b"\xa3\x06" + more + varint(len(cut_off)) + cut_off + b"\xa4\x06"
    batches = FIELDS_PER_STEP - 3  # With the four fields of the group, one too many for a step.
    data = group + (more + varint(0)) * batches
    assert len(pb.ExchangeRequest.FromString(data).more) == batches
    counter = FieldCounter(pb.ExchangeRequest.DESCRIPTOR, data)
    assert [counter.step(), counter.step()] == [False, True]


def test_a_large_message_that_is_none_is_refused() -> None:
    with pytest.raises(DecodeError):
        pb.SetRequest.FromString(b"\xff" * CHECKED_BYTES)
    with pytest.raises(InvalidArgument, match="a message of its type"):
        parse_request(pb.SetRequest.FromString, b"\xff" * CHECKED_BYTES)


def test_a_number_without_end_is_not_read_to_its_end() -> None:
    endless = b"\xff" * CHECKED_BYTES
    assert read_varint(endless[:100], 0)[1] == 10
    with pytest.raises(InvalidArgument):
        parse_request(pb.SetRequest.FromString, endless)
