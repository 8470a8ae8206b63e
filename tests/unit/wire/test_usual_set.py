"""The messages of a usual Set are read and written as protobuf does."""

import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.client.loading.backend import Fill, ValueBackend
from cacheservice.client.loading.load import CachingOptions
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_TAGS
from cacheservice.node.operations import NotStored, Set, SetResult
from cacheservice.server.codecs import decode, encode

BOUNDS = decode.Bounds(1 << 20, 2)
SECONDS = st.floats() | st.floats(0, 100)
USUAL = st.fixed_dictionaries(
    {"key": st.text() | st.just("k" * 5_000)},
    optional={
        "value": st.binary() | st.just(bytes(20_000)),
        "ttl_seconds": SECONDS,
        "stale_seconds": SECONDS,
        "load_seconds": SECONDS,
        "tags": st.lists(st.text(), max_size=3) | st.sampled_from([["t"] * MAX_TAGS, ["t"] * (MAX_TAGS + 1)]),
        "lease_token": st.binary(max_size=70),
    },
)


def fields_of(write: Set | None) -> dict[str, object] | None:
    if write is None:
        return None
    values = {name: getattr(write, name) for name in dir(write) if not name.startswith("_")}
    return {name: value for name, value in values.items() if not callable(value)}


def by_protobuf(message: bytes) -> Set | None:
    try:
        return decode.set_(pb.SetRequest.FromString(message), BOUNDS)
    except InvalidArgument:
        return None


@given(USUAL)
def test_a_usual_write_is_decoded_unless_it_is_invalid(usual: Any) -> None:
    message = pb.SetRequest(**usual).SerializeToString()
    assert fields_of(decode.usual_set(message)) == fields_of(by_protobuf(message))


@given(USUAL, st.sampled_from([{}, {"if_absent": True}, {"min_replicas": 200}]))
def test_a_row_of_a_batch_is_decoded_or_refused_like_a_lone_write(usual, rare):
    request = pb.SetRequest(**usual, **rare)
    try:
        expected = decode.set_(request, BOUNDS)
    except InvalidArgument as error:
        with pytest.raises(InvalidArgument, match=re.escape(error.message)):
            decode.set_in_batch(BOUNDS, request)
    else:
        assert fields_of(decode.set_in_batch(BOUNDS, request)) == fields_of(expected)


@given(USUAL, st.binary(max_size=10), st.integers(0, 40))
def test_other_bytes_are_left_to_protobuf_or_read_alike(usual: Any, other: bytes, at: int) -> None:
    sent = pb.SetRequest(**usual).SerializeToString()
    for message in (sent + other, sent + sent, sent[:at] + other, sent[:at] + other + sent[at + 1 :]):
        if (write := decode.usual_set(message)) is not None:
            assert fields_of(write) == fields_of(by_protobuf(message))


@given(
    st.text(min_size=1),
    st.none() | st.binary() | st.just(bytes(20_000)),
    st.binary(min_size=1),
    st.tuples(*[st.integers(0, 2**40)] * 4),
    st.lists(st.text()),
    st.floats(0, 100),
)
def test_a_loaded_value_is_written_as_protobuf_reads_it(key, data, token, times, tags, seconds):
    options = CachingOptions(*times, tuple(tags))
    operation = ValueBackend(None)._operation(Fill(key, token, data, options, seconds))
    ttl, stale, stale_if_error, absent_ttl = (each / 1_000 for each in times)
    expected = pb.SetRequest(key=key, lease_token=token, tags=tags, ttl_seconds=absent_ttl, absent=True)
    if data is not None:
        expected.value, expected.absent, expected.load_seconds = data, False, seconds
        expected.ttl_seconds, expected.stale_seconds = ttl, stale
        expected.stale_if_error_seconds = stale_if_error
    alone, batched = pb.ExchangeRequest.FromString(operation.serialize()).flat.value, pb.KeyOperation()
    operation.fill(batched)
    assert pb.SetRequest.FromString(alone) == batched.set == operation.request == expected
    assert len(alone) <= operation.size


def test_no_other_field_is_overlooked() -> None:
    rare: dict[str, Any] = {"attempt": {}, "upload": {}}
    usual = {"key", "value", "ttl_seconds", "stale_seconds", "load_seconds", "tags", "lease_token"}
    for name in set(pb.SetRequest.DESCRIPTOR.fields_by_name) - usual:
        request = pb.SetRequest(key="k", **{name: rare.get(name, 1)})
        assert decode.usual_set(request.SerializeToString()) is None, name


@given(st.booleans(), st.integers(0, 2**64 - 1), st.integers(0, 200), st.none() | st.sampled_from(NotStored))
def test_a_response_has_all_fields_of_its_result(
    stored: bool, version: int, replicas: int, reason: NotStored | None
) -> None:
    result = SetResult(stored, version, replicas, reason)
    assert encode.set_(result) == encode.rpc_response(result).SerializeToString()
