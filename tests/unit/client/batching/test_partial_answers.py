"""A node that gives no answer costs its own keys, and not the others of the same call."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.client import Client, JsonCodec, NearCache, SetResult
from cacheservice.client.batching.operations import MAX_ON_STREAM
from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2_grpc import add_DriverServiceServicer_to_server
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    InternalError,
    InvalidArgument,
    NoOwnerReachable,
    Unavailable,
)
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import to_status
from tests.steady_time import SteadyTime
from tests.unit.client.conftest import Start
from tests.unit.client.origin import Origin
from tests.unit.client.scripted import ScriptedNode

KEYS = ["a", "b", "lost:1", "lost:2"]
Connect = Callable[..., Any]


def answering(
    error: CacheServiceError,
) -> Callable[[driver_pb2.ExchangeRequest], driver_pb2.ExchangeResponse]:
    """A node that has the keys of others' the value of, but for those that are lost."""

    def answer(request: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
        keys = request.get.keys
        columns = driver_pb2.GetResultColumns(
            outcomes=[pb.GET_OUTCOME_HIT] * len(keys), values=[b"v"] * len(keys)
        )
        if not request.get.values_only:
            columns.versions[:], columns.ttl_ms[:] = [1] * len(keys), [60_000] * len(keys)
        errors = [
            driver_pb2.ExchangeError(index=row, status=to_status(error))
            for row, key in enumerate(keys)
            if key.startswith("lost")
        ]
        return driver_pb2.ExchangeResponse(get=columns, errors=errors)

    return answer


@pytest.fixture
def connect(stack: AsyncExitStack) -> Connect:
    async def to_node(error: CacheServiceError, **options: Any) -> Client:
        server = grpc.aio.server()
        add_DriverServiceServicer_to_server(ScriptedNode(answering(error)), server)  # type: ignore[abstract]
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        stack.push_async_callback(server.stop, 0)
        client: Client = Client(f"127.0.0.1:{port}", routing="proxy", timeout=20, **options)
        return await stack.enter_async_context(client)

    return to_node


@pytest.mark.parametrize("near", [None, NearCache(prefixes=("a", "lost:1"))], ids=["plain", "near"])
async def test_the_values_of_the_other_nodes_are_given(
    connect: Connect, near: NearCache | None, caplog: pytest.LogCaptureFixture
) -> None:
    cache = await connect(NoOwnerReachable("n2 is away"), near_cache=near)
    for _ in range(3):
        assert await cache.get_many(KEYS) == {"a": b"v", "b": b"v"}
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert [each for each in warnings if "refuses to track" not in each] == [
        "2 of 4 keys were read: n2 is away"
    ]
    with pytest.raises(NoOwnerReachable, match="n2 is away"):
        await cache.get_many(["lost:1", "lost:2"])
    with pytest.raises(NoOwnerReachable, match="n2 is away"):
        await cache.get("lost:1")
    origin = Origin(**dict.fromkeys(KEYS, b"loaded"))
    loaded = {"a": b"v", "b": b"v", "lost:1": b"loaded", "lost:2": b"loaded"}
    assert await cache.get_or_load_many(KEYS, origin.load_many) == loaded
    assert origin.calls == [["lost:1", "lost:2"]]


async def test_other_errors_are_raised(connect: Connect) -> None:
    cache = await connect(InternalError("a defect"))
    with pytest.raises(InternalError, match="a defect"):
        await cache.get_many(KEYS)


@pytest.mark.parametrize("near", [None, NearCache(prefixes=("a", "lost:1"))], ids=["plain", "near"])
async def test_errors_are_returned_by_key(connect: Connect, near: NearCache | None) -> None:
    cache = await connect(InternalError("a defect"), near_cache=near)
    too_long = "k" * (MAX_KEY_BYTES + 1)
    found = await cache.get_many([*KEYS, too_long], return_errors=True)
    assert (found.pop("a"), found.pop("b")) == (b"v", b"v")
    assert {key: type(error) for key, error in found.items()} == {
        "lost:1": InternalError,
        "lost:2": InternalError,
        too_long: InvalidArgument,
    }


async def test_one_bad_value_costs_no_other_its_place(start: Start, stack: AsyncExitStack) -> None:
    address = await start(max_value_bytes=2_000_000)
    cache: Client[Any] = await stack.enter_async_context(Client(address, codec=JsonCodec(), timeout=10))
    values = {"a": 1, "large": "x" * 2_100_000, "b": 2, "strange": object(), "": 3}
    written = await cache.set_many(values, 60, return_errors=True)
    assert {key for key, done in written.items() if isinstance(done, SetResult)} == {"a", "b"}
    assert "max_value_bytes" in str(written["large"])
    assert {type(written[key]) for key in ("large", "strange", "")} == {InvalidArgument}
    assert await cache.get_many(["a", "b"]) == {"a": 1, "b": 2}
    removed = await cache.delete_many(["a", "c", ""], return_errors=True)
    assert removed.pop("").metadata["field"] == "key"  # type: ignore[union-attr]
    assert removed == {"a": True, "c": False}


async def test_without_a_codec_a_value_that_is_not_bytes_costs_no_other_its_place(
    address: str, stack: AsyncExitStack
) -> None:
    cache: Client[Any] = await stack.enter_async_context(Client(address, timeout=10))
    written = await cache.set_many({"a": b"1", "text": "2", "b": b"3"}, return_errors=True)
    assert isinstance(written["text"], InvalidArgument)
    assert "a value must be bytes, not str" in str(written["text"])
    assert await cache.get_many(written) == {"a": b"1", "b": b"3"}


@pytest.mark.parametrize("near", [None, NearCache()], ids=["plain", "near"])
async def test_a_closed_client_finds_no_misses(near: NearCache | None) -> None:
    cache: Client[bytes] = Client("127.0.0.1:1", near_cache=near)
    await cache.close()
    with pytest.raises(Unavailable, match="closed"):
        await cache.get_many(KEYS)
    with pytest.raises(Unavailable, match="closed"):
        await cache.get_many(KEYS, return_errors=True)


async def test_large_values_share_the_timeout_of_their_call(
    stack: AsyncExitStack, steady_time: SteadyTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each has an rpc of its own."""
    monkeypatch.setattr("cacheservice.rpc.http2.protocol.KEEPALIVE_SECONDS", 3_600)
    monkeypatch.setattr("cacheservice.client.cluster.nodes.MAX_ATTEMPT_SECONDS", 3_600)
    left: list[float] = []

    class Slow(ScriptedNode):
        async def Set(self, request: Any, context: Any) -> driver_pb2.SetResponse:  # noqa: N802
            left.append(context.time_remaining())
            steady_time.advance(100)
            if len(left) >= 3:
                await asyncio.Event().wait()
            return driver_pb2.SetResponse(outcome=pb.SET_OUTCOME_STORED, version=1, replicas=1)

    server = grpc.aio.server(options=[("grpc.max_receive_message_length", -1)])
    add_DriverServiceServicer_to_server(Slow(lambda _: None), server)  # type: ignore[abstract]
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    stack.push_async_callback(server.stop, 0)
    cache: Client[bytes] = await stack.enter_async_context(
        Client(f"127.0.0.1:{port}", routing="proxy", timeout=250)
    )
    written = await cache.set_many(
        {f"k{number}": bytes(MAX_ON_STREAM + 1) for number in range(4)}, return_errors=True
    )
    assert [type(outcome) for outcome in written.values()] == [SetResult] * 2 + [DeadlineExceeded] * 2
    assert left[2] < left[1] - 70 < left[0] - 140


async def test_without_any_node_each_key_has_an_error(stack: AsyncExitStack) -> None:
    cache: Client[bytes] = await stack.enter_async_context(Client("127.0.0.1:1", timeout=0.1))
    for outcomes in (
        await cache.get_many(KEYS, return_errors=True),
        await cache.set_many(dict.fromkeys(KEYS, b"v"), return_errors=True),
        await cache.delete_many(KEYS, return_errors=True),
    ):
        assert list(map(type, outcomes.values())) == [Unavailable] * len(KEYS)


async def test_each_caller_of_a_shared_row_gets_its_own_error(connect: Connect) -> None:
    cache = await connect(InternalError("broken"))
    found = await asyncio.gather(*map(cache.get, ["a", "a", "lost", "b", "lost"]), return_exceptions=True)
    assert list(map(type, found)) == [bytes, bytes, InternalError, bytes, InternalError]
    assert found[2] is not found[4]
