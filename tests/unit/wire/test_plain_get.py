"""The messages of a plain Get are read and written as protobuf does."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.node.operations import AwaitedLoad, GetOutcome, GetResult, Lease, LoadFailure
from cacheservice.server.codecs import encode
from cacheservice.wire.flat import read_only_key

UINT64, TIMES = st.integers(0, 2**64 - 1), st.integers(0, 2**48)
USUAL = st.tuples(
    st.sampled_from(GetOutcome), st.binary(), UINT64, TIMES, TIMES, st.text(), st.integers(0, 3)
)
RARE: list[dict[str, Any]] = [
    {"from_replica": True},
    {"lease": Lease(b"token", 1)},
    {"load_failure": LoadFailure("error", 1)},
    {"held_bytes": 1},
    {"ticket": 1},
    {"awaited_load": max(AwaitedLoad)},
    {"refresh_ms": 1},
]


@given(USUAL)
def test_a_response_has_all_fields_of_its_result(usual: Any) -> None:
    for rare in [{}, *RARE]:
        result = GetResult(*usual, **rare)
        response: Any = encode.get_in_parts(result)
        assert pb.GetResponse.FromString(response) == encode.get(result)


@given(st.text(), st.binary(max_size=6))
def test_only_a_lone_valid_key_is_read(key: str, other: bytes) -> None:
    plain = pb.GetRequest(key=key).SerializeToString()
    assert read_only_key(plain) == key
    for message in (plain + other, plain[:-1] + other, b"\x0a" + other, other):
        if found := read_only_key(message):
            assert pb.GetRequest.FromString(message) == pb.GetRequest(key=found)
