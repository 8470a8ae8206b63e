"""Flat messages are read and written without protobuf, and must be exactly its messages."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.v1 import collections_pb2
from cacheservice.wire import flat
from cacheservice.wire.flat import MAX_FLAT_BYTES, FlatRequest, FlatResponse
from tests.fuzz.shortcuts import flat_seeds, read_flat
from tests.unit.wire.flat_model import field_of
from tests.unit.wire.strategies import COMMON, RESPONSES, UNSIGNED, integers

REQUESTS = st.fixed_dictionaries(
    {
        **COMMON,
        **dict.fromkeys(["deadline_ms", "request_id", "ttl_ms"], UNSIGNED),
        "timeout_ms": integers(0, 2**32 - 1),
        "kind": st.sampled_from(pb.FlatKind.values()),
        "key": st.text(),
    }
)


def check_request(fields: dict[str, Any]) -> None:
    message = pb.ExchangeRequest(flat=pb.FlatRequest(**fields))
    written = flat.request_from_proto(message.flat).serialize()
    assert written == message.SerializeToString()
    found = flat.read_request(written)
    assert {name: field_of(found, name) for name in fields} == fields


def check_response(fields: dict[str, Any]) -> None:
    response = FlatResponse(
        fields["outcome"],
        fields["value"],
        fields["version"],
        (fields["first"], fields["second"], fields["third"]),
    )
    written = response.serialize(fields["batch_id"], fields["ring_epoch"], fields["clock_ms"])
    assert written == pb.ExchangeResponse(flat=pb.FlatResponse(**fields)).SerializeToString()
    found = flat.read_response(written)
    assert {name: field_of(found, name) for name in fields} == fields


@given(REQUESTS, RESPONSES)
def test_the_bytes_are_those_of_protobuf(request: dict[str, Any], response: dict[str, Any]) -> None:
    assert request.keys() == set(pb.FlatRequest.DESCRIPTOR.fields_by_name)
    assert response.keys() == set(pb.FlatResponse.DESCRIPTOR.fields_by_name)
    check_request(request)
    check_response(response)


def test_lengths_take_one_to_three_bytes() -> None:
    request = dict.fromkeys(pb.FlatRequest.DESCRIPTOR.fields_by_name, 0)
    response = dict.fromkeys(pb.FlatResponse.DESCRIPTOR.fields_by_name, 0)
    for size in (*range(130), *range(16_300, 16_386)):
        check_request({**request, "key": "k" * size, "value": b""})
        check_request({**request, "key": "k", "value": bytes(size)})
        check_response({**response, "value": bytes(size)})


def check_fields(fields: list[tuple[str, bytes]]) -> bytes:
    written = flat.write_fields([(name.encode(), value) for name, value in fields])
    message = collections_pb2.HashSetRequest(
        fields=[collections_pb2.HashField(name=name, value=value) for name, value in fields]
    )
    assert written == message.SerializeToString()
    return written


@given(st.lists(st.tuples(st.text(), st.binary())))
def test_hash_fields_are_those_of_protobuf(fields: list[tuple[str, bytes]]) -> None:
    assert flat.read_fields(check_fields(fields)) == [(name.encode(), value) for name, value in fields]


def test_hash_fields_of_any_size_are_written() -> None:
    for size in (*range(120, 130), *range(16_375, 16_386), 2**21 - 1, 2**21):
        check_fields([("name", bytes(size))])


def test_a_large_request_is_left_to_protobuf() -> None:
    message = FlatRequest(flat.SET, "k", bytes(MAX_FLAT_BYTES)).serialize()
    assert flat.read_request(message) is None
    assert pb.ExchangeRequest.FromString(message).flat.value == bytes(MAX_FLAT_BYTES)


@pytest.mark.parametrize("seed_number", range(6))
def test_a_damaged_message_is_refused_or_read_as_protobuf_reads_it(seed_number: int) -> None:
    message = list(flat_seeds())[seed_number]
    for position in range(len(message) + 1):
        before, rest = message[:position], message[position:]
        read_flat(before)
        read_flat(before + rest[1:])
        for byte in (b"\0", b"\1", b"\x7f", b"\x80", b"\xff"):
            read_flat(before + byte + rest)
            read_flat(before + byte + rest[1:])


@given(st.sampled_from(list(flat_seeds())), st.integers(0, 90), st.binary(max_size=300))
def test_any_bytes_are_refused_or_read_as_protobuf_reads_them(message: bytes, at: int, noise: bytes) -> None:
    read_flat(noise)
    read_flat(message[:at] + noise + message[at + len(noise) :])


def test_the_kinds_are_those_of_the_contract() -> None:
    for name, number in pb.FlatKind.items()[1:]:
        assert getattr(flat, name.removeprefix("FLAT_KIND_")) == number


def test_each_operation_on_a_key_has_a_row_in_the_table() -> None:
    on_keys = set(pb.KeyOperation.DESCRIPTOR.fields_by_name) - {"renew", "collection"}
    assert {rpc.field for rpc in flat.KEY_RPCS.values()} == on_keys
    assert set(flat.COLLECTION_RPCS) == set(driver_pb2.CollectionOperation.DESCRIPTOR.fields_by_number)
