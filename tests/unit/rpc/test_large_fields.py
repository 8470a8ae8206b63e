"""Messages with a large value are parsed without copying it."""

from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.format import MAX_FIELDS, parse_large

MIN_PROGRESS_BYTES = 20

FIELDS = st.sampled_from(
    [
        pb.SetRequest(key="k"),
        pb.SetRequest(key="a key of more than twenty bytes"),
        pb.SetRequest(value=b""),
        pb.SetRequest(value=b"small"),
        pb.SetRequest(value=b"v" * MIN_PROGRESS_BYTES),
        pb.SetRequest(value=b"w" * 300),
        pb.SetRequest(ttl_seconds=1.5, if_version=2**60, tags=["a", "b" * 30]),
        pb.SetRequest(lease_token=b"t" * 8),
        pb.SetRequest(lease_token=b"t" * 40),
    ]
)
EMPTY_VALUE = b"\x12\0"
"""Protobuf itself leaves out an empty value, but others may send it."""
GROUP = b"\x0b\x12\x1e" + b"g" * 30 + b"\x0c"
"""A field of a kind that no message has, with a value inside."""


@given(st.lists(FIELDS, max_size=5), st.sampled_from([b"", EMPTY_VALUE, GROUP]), st.integers(0, 5))
def test_a_message_says_the_same_as_when_protobuf_parses_it(
    parts: list[pb.SetRequest], other: bytes, place: int
) -> None:
    data = [part.SerializeToString() for part in parts]
    message = b"".join([*data[:place], other, *data[place:]])
    expected = pb.SetRequest.FromString(message)
    found = parse_large(pb.SetRequest, message, MIN_PROGRESS_BYTES)
    for field in pb.SetRequest.DESCRIPTOR.fields_by_name:
        assert getattr(found, field) == getattr(expected, field)
    assert found.WhichOneof("condition") == expected.WhichOneof("condition")


def test_a_large_value_is_not_copied() -> None:
    message = pb.SetRequest(
        key="k", value=b"v" * MIN_PROGRESS_BYTES, lease_token=b"token"
    ).SerializeToString()
    found: Any = parse_large(pb.SetRequest, message, MIN_PROGRESS_BYTES)
    assert isinstance(found.value, memoryview)
    assert found.value.obj is message


@given(st.integers(0, 56))
def test_a_truncated_message_is_refused(size: int) -> None:
    message = pb.SetRequest(key="key", value=b"v" * 50).SerializeToString()
    assert len(message) > size
    try:
        expected = pb.SetRequest.FromString(message[:size])
    except DecodeError:
        with pytest.raises(DecodeError):
            parse_large(pb.SetRequest, message[:size], MIN_PROGRESS_BYTES)
    else:
        assert parse_large(pb.SetRequest, message[:size], MIN_PROGRESS_BYTES) == expected


def test_a_message_of_very_many_fields_is_left_to_the_parser() -> None:
    request = pb.SetRequest(value=bytes(10_000), tags=["t"] * MAX_FIELDS)
    found = parse_large(pb.SetRequest, request.SerializeToString(), 10_000)
    assert isinstance(found, pb.SetRequest)
    assert found == request
