"""The flat messages between nodes must be exactly those of protobuf."""

from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cacheservice.peer.v1 import peer_pb2
from cacheservice.wire import flat
from cacheservice.wire.flat import PEER_RESPONSE_TAG, FlatPeerRequest, FlatResponse
from tests.unit.wire.flat_model import field_of
from tests.unit.wire.strategies import RESPONSES, UNSIGNED, integers

FIELDS = list(peer_pb2.FlatPeerRequest.DESCRIPTOR.fields_by_name)
BYTES = st.binary() | st.sampled_from([127, 128, 16_383, 16_384]).map(bytes)
REQUESTS = st.fixed_dictionaries(
    {
        **dict.fromkeys(FIELDS, UNSIGNED),
        "timeout_ms": integers(0, 2**32 - 1),
        "kind": st.sampled_from(peer_pb2.FlatPeerKind.values()),
        "key": st.text(),
        "value": BYTES,
    }
)
SMALL = {**dict.fromkeys(FIELDS, 1), "key": "k\xe4", "value": b"value"}


def serialized(fields: dict[str, Any], caller: str) -> bytes:
    request = FlatPeerRequest(0, "")
    request.header = peer_pb2.PeerHeader(caller=caller).SerializeToString()
    for name, value in fields.items():
        setattr(request, name, value)
    return request.serialize()


@given(REQUESTS, st.text())
@example(SMALL, "c" * 200)
def test_a_request_has_the_bytes_of_protobuf(fields: dict[str, Any], caller: str) -> None:
    header, written = peer_pb2.PeerHeader(caller=caller), serialized(fields, caller)
    message = peer_pb2.PeerServiceExchangeRequest(header=header, flat=peer_pb2.FlatPeerRequest(**fields))
    assert written == message.SerializeToString()
    found = flat.read_peer_request(written)
    assert found is not None
    assert {name: getattr(found, name) for name in FIELDS} == fields
    assert found.header == header.SerializeToString()


@given(RESPONSES)
def test_a_response_has_the_bytes_of_protobuf(fields: dict[str, Any]) -> None:
    response = FlatResponse(
        fields["outcome"],
        fields["value"],
        fields["version"],
        (fields["first"], fields["second"], fields["third"]),
    )
    written = response.serialize(
        fields["batch_id"], fields["ring_epoch"], fields["clock_ms"], PEER_RESPONSE_TAG
    )
    assert written == peer_pb2.PeerServiceExchangeResponse(flat=fields).SerializeToString()  # type: ignore[arg-type]
    found = flat.read_response(written, PEER_RESPONSE_TAG)
    assert {name: field_of(found, name) for name in fields} == fields


def check_read(message: bytes) -> None:
    found = flat.read_peer_request(message)
    if found is not None and not found.header:  # The handler parses a header, and refuses a damaged one.
        parsed = peer_pb2.PeerServiceExchangeRequest.FromString(message)
        assert [field.name for field, _ in parsed.ListFields()] == ["header", "flat"]
        assert [getattr(found, name) for name in FIELDS] == [getattr(parsed.flat, name) for name in FIELDS]


@pytest.mark.slow
def test_a_damaged_request_is_refused_or_read_as_protobuf_reads_it() -> None:
    message = serialized(SMALL, "")
    for position in range(len(message) + 1):
        before, rest = message[:position], message[position:]
        check_read(before)
        check_read(before + rest[1:])
        for byte in range(256):
            check_read(before + bytes([byte]) + rest)
            check_read(before + bytes([byte]) + rest[1:])


def test_the_kinds_are_those_of_the_contract() -> None:
    kinds = [flat.PEER_GET, flat.PEER_FORWARD, flat.PEER_COPY]
    names = ["GET", "FORWARD", "COPY"]
    assert kinds == [peer_pb2.FlatPeerKind.Value(f"FLAT_PEER_KIND_{name}") for name in names]
