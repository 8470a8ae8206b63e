"""The same unary calls have the same responses, trailers and metrics with either gRPC server."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cacheservice.server.app import NodeServer
from cacheservice.server.ports.services import CACHE
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import CLUSTER_HEADER
from tests.unit.server.internals import timed_calls
from tests.unit.server.reports import key_on
from tests.unit.server.serving import address_of, two_settled

METADATA = st.sampled_from(
    [(), (), (("traceparent", f"00-{'a' * 32}-{'b' * 16}-01"),), ((CLUSTER_HEADER, "another"),)]
)
TIMEOUTS = st.none() | st.floats(60, 100_000)
ENDINGS = st.sampled_from([b"", b"", b"", b"\xf8\x07\x01", b"\x0a\x01\xff", b"\x0a"])
"""What follows a request: nothing, an unknown field, a key that is not UTF-8, or half a field."""


def requests(keys: st.SearchStrategy[str]) -> st.SearchStrategy[Any]:
    values = st.sampled_from([b"", b"1", bytes(2_000), bytes(70_000)])
    ttls = st.sampled_from([0, 3_600, -1])
    return st.one_of(
        st.builds(pb.GetRequest, key=keys),
        st.builds(pb.GetRequest, key=keys, known_version=st.just(1)),
        st.builds(pb.SetRequest, key=keys, value=values, ttl_seconds=ttls, if_absent=st.booleans()),
        st.builds(pb.DeleteRequest, key=keys),
        st.builds(pb.TouchRequest, key=keys, ttl_seconds=ttls),
        st.builds(pb.IncrementRequest, key=keys, delta=st.integers(-1, 1)),
    )


def outcome(channel: grpc.Channel, request: Any, ending: bytes, timeout: Any, metadata: Any) -> object:
    """Returns all that the caller learns. Of a field that depends on the time, that is only its presence."""
    name = type(request).__name__.removesuffix("Request")
    method: Any = channel.unary_unary(f"/{CACHE}/{name}", None, getattr(pb, f"{name}Response").FromString)
    call: Any
    try:
        response, call = method.with_call(request.SerializeToString() + ending, timeout, metadata)
        fields = {
            field.name: field.name in ("version", "ttl_seconds") or value
            for field, value in response.ListFields()
            if field.name != "age_seconds"
        }
    except grpc.RpcError as error:
        call, fields = error, {}
    return fields, call.code(), call.details(), call.initial_metadata(), call.trailing_metadata()


def counted(server: NodeServer) -> dict[object, int]:
    return {labels: count for labels, count in timed_calls(server).items() if CACHE in str(labels)}


@pytest.mark.slow
async def test_unary_calls_end_alike(stack: AsyncExitStack) -> None:
    ours, _ = await two_settled(stack, transport="builtin", http_listen="127.0.0.1:0")
    theirs, _ = await two_settled(stack, transport="grpcio", http_listen="127.0.0.1:0")
    channels = [stack.enter_context(grpc.insecure_channel(address_of(each))) for each in (ours, theirs)]
    keys = [await key_on(ours, "n1"), await key_on(ours, "n2", "é" * 70 + "{}"), "", "k" * 5_000]

    # Only a call that repeats earlier headers can do without a stream.
    repeated = [pb.SetRequest(key=keys[0], value=b"1"), *[pb.GetRequest(key=key) for key in keys] * 3]

    @example([(request, b"", 60, ()) for request in repeated])
    @given(st.lists(st.tuples(requests(st.sampled_from(keys)), ENDINGS, TIMEOUTS, METADATA), max_size=6))
    def compare(calls: list[Any]) -> None:
        for call in calls:
            assert outcome(channels[0], *call) == outcome(channels[1], *call)

    await asyncio.to_thread(compare)
    assert counted(ours) == counted(theirs)
    assert any(counted(ours).values())
