"""Calls of servicers' methods: what their callers get; called by grpcio's client."""

import asyncio
import gc
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health, health_pb2
from grpc_health.v1.health_pb2_grpc import HealthStub

from cacheservice.errors import AnswerTooLarge, InternalError, InvalidArgument, NotReady, Overloaded
from cacheservice.frontends.grpc.health import HealthServicer
from cacheservice.rpc.builtin.calls import MAX_REQUESTS, Methods, ServedCall
from cacheservice.rpc.builtin.tasks import WRITES_PER_TURN
from cacheservice.rpc.http2.connection import MAX_STREAMS
from cacheservice.rpc.http2.frames import Setting
from cacheservice.server.diagnostics.readiness import Health
from cacheservice.server.ports.services import HEALTH, service_methods
from tests.grpcio import from_rpc_error
from tests.unit.rpc.handlers import add_handlers
from tests.unit.rpc.methods import (
    SERVICE,
    Servicer,
    both,
    channel_fixture,  # noqa: F401
    failure,
    http2_client,
    many,
    methods_fixture,  # noqa: F401
    one,
    servicer_fixture,  # noqa: F401
)
from tests.unit.server.serving import MAX_MESSAGE_BYTES, serving
from tests.waiting import until

GZIP = grpc.Compression.Gzip


@pytest.mark.parametrize("size", [0, 1, 16_000, 16_379, 65_535, 5_000_000])
async def test_responses_of_all_sizes_arrive_whole(channel: grpc.aio.Channel, size: int) -> None:
    assert await one(channel, str(size).encode()) == bytes(size)
    assert await one(channel, b"x" * size) == b"X" * size


@pytest.mark.slow
async def test_one_connection_carries_many_concurrent_calls(
    channel: grpc.aio.Channel, methods: Methods, servicer: Servicer
) -> None:
    """More than the node serves at a time: the others wait at the caller."""
    count = MAX_STREAMS + 50
    calls = [asyncio.ensure_future(one(channel, b"slow%d" % number)) for number in range(count)]
    await until(lambda: servicer.begun == MAX_STREAMS)
    servicer.let_go.set()
    assert await asyncio.gather(*calls) == [b"SLOW%d" % number for number in range(count)]
    await until(lambda: not methods._open)


async def test_errors_have_their_status_and_details(channel: grpc.aio.Channel) -> None:
    error = from_rpc_error(await failure(one(channel, b"refused")))
    assert isinstance(error, Overloaded)
    assert (error.message, error.metadata) == ("full", {"retry_after_ms": "7"})
    aborted = await failure(one(channel, b"abort"))
    assert (aborted.code(), aborted.details()) == (grpc.StatusCode.NOT_FOUND, "gone: 100 % \u00e9")
    malformed = from_rpc_error(await failure(one(channel, b"malformed")))
    assert isinstance(malformed, InvalidArgument)
    assert malformed.metadata["field"] == "request"
    assert (await failure(one(channel, b"cancelled"))).code() is grpc.StatusCode.CANCELLED


async def test_a_defect_is_told_without_its_traceback(
    channel: grpc.aio.Channel, caplog: pytest.LogCaptureFixture
) -> None:
    error = await failure(one(channel, b"defect"))
    assert isinstance(from_rpc_error(error), InternalError)
    assert "secret" not in repr(error)
    assert "ZeroDivisionError: secret" in caplog.text
    assert await one(channel, b"a") == b"A"


async def test_a_response_that_is_too_long(channel: grpc.aio.Channel) -> None:
    error = await failure(one(channel, str(MAX_MESSAGE_BYTES + 1).encode()))
    assert isinstance(from_rpc_error(error), AnswerTooLarge)


async def test_a_request_that_is_too_long(channel: grpc.aio.Channel, methods: Methods) -> None:
    error = await failure(one(channel, bytes(MAX_MESSAGE_BYTES + 1)))
    assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert not methods._open
    assert await one(channel, b"a") == b"A"


async def test_a_server_stream_delivers_all_responses(channel: grpc.aio.Channel) -> None:
    assert [len(each) async for each in many(channel, b"100000 50")] == [100_000] * 50
    assert [each async for each in many(channel, b"a b c", "generated")] == [b"a", b"b", b"c"]
    call = many(channel, b"a refused b", "generated")
    assert await call.read() == b"a"
    assert isinstance(from_rpc_error(await failure(call.read())), NotReady)


@pytest.mark.slow
async def test_a_streaming_handler_waits_for_its_reader(
    channel: grpc.aio.Channel, servicer: Servicer
) -> None:
    call = many(channel, b"1000000 100")
    await until(lambda: servicer.written)
    written = -1
    while written != servicer.written:
        written = servicer.written
        await asyncio.sleep(0.2)
    assert 0 < written < 100
    assert await one(channel, b"a") == b"A"
    assert len([each async for each in call]) == 100
    assert servicer.written == 100


async def test_requests_and_responses_side_by_side(
    channel: grpc.aio.Channel, servicer: Servicer, methods: Methods
) -> None:
    call = both(channel)
    for each in (b"a", b"b"):
        await call.write(each)
        assert await call.read() == each.upper()
    await call.write(b"wait")
    count = 20 * MAX_REQUESTS

    async def send() -> None:
        for _ in range(count):
            await call.write(b"x" * 100_000)
        await call.done_writing()

    sending = asyncio.create_task(send())
    await until(lambda: servicer.asked == 3)
    [served] = methods._open
    await until(lambda: len(served.requests) >= MAX_REQUESTS)
    kept = -1
    while kept != len(served.requests):
        kept = len(served.requests)
        await asyncio.sleep(0.2)
    assert MAX_REQUESTS <= kept < count / 2
    servicer.let_go.set()
    assert await call.read() == b"WAIT"
    for _ in range(count):
        assert await call.read() == b"X" * 100_000
    await sending
    assert await call.read() is grpc.aio.EOF
    assert await call.code() is grpc.StatusCode.OK


async def test_a_client_stream_gets_one_response(channel: grpc.aio.Channel) -> None:
    call: Any = channel.stream_unary(f"/{SERVICE}/all_of")()
    for each in (b"a", b"b", b"c"):
        await call.write(each)
    await call.done_writing()
    assert await call == b"abc"


@pytest.mark.parametrize("count", [0, 2])
async def test_a_call_of_one_request_has_one(
    channel: grpc.aio.Channel, servicer: Servicer, count: int
) -> None:
    call: Any = channel.stream_stream(f"/{SERVICE}/one")()
    for _ in range(count):
        await call.write(b"a")
    await call.done_writing()
    assert await call.code() is grpc.StatusCode.UNIMPLEMENTED
    assert "takes one request" in await call.details()
    assert servicer.begun == 0


async def test_compressed_requests_are_decompressed(methods: Methods) -> None:
    async with serving(methods, compression=GZIP) as channel:
        assert await one(channel, b"a" * 100_000) == b"A" * 100_000
        call = both(channel)
        await call.write(b"b" * 1_000)
        assert await call.read() == b"B" * 1_000


async def test_a_stream_to_a_fast_reader_yields_to_other_tasks(
    channel: grpc.aio.Channel, servicer: Servicer
) -> None:
    """Nor does it sit out a turn, in which a publisher would get ahead of its subscribers."""
    seen: list[int] = []

    async def take_turns() -> None:
        while True:
            await asyncio.sleep(0)
            if servicer.written not in (0, 1_000):
                seen.append(servicer.written)

    taking = asyncio.create_task(take_turns())
    assert len([each async for each in many(channel, b"1 1000")]) == 1_000
    taking.cancel()
    assert len(seen) == len(set(seen)) >= 1_000 // WRITES_PER_TURN - 2


@pytest.mark.parametrize("size", [0, 1_024])
async def test_callers_that_keep_fewer_headers_are_served(methods: Methods, size: int) -> None:
    async with http2_client(methods, {Setting.HEADER_TABLE_SIZE: size}) as (client, _):
        for request in (b"a", b"refused", b"b"):
            client.call("/test.Test/one", request)
        client.call("/test.Test/none", b"x")
        await until(lambda: client.ended == 4)
        assert sorted(client.statuses) == ["0", "0", "12", "8"]


async def test_a_status_that_is_too_long_is_cut(methods: Methods, channel: grpc.aio.Channel) -> None:
    async def refuse(_: bytes, __: Any) -> bytes:
        raise InvalidArgument("\u00e9" * 20_000, field="x" * 5_000)

    handler = grpc.unary_unary_rpc_method_handler(refuse, bytes, bytes)
    add_handlers(methods, SERVICE, {"refuse": handler})
    method: Any = channel.unary_unary(f"/{SERVICE}/refuse")
    error = await failure(method(b""))
    assert error.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert set(error.details() or "") == {"\u00e9"}
    assert await one(channel, b"a") == b"A"


async def test_the_health_stub_of_grpcio_checks_and_watches(methods: Methods) -> None:
    servicer: Any = health.aio.HealthServicer()
    for path, method in service_methods({HEALTH: servicer}).items():
        methods.add(path, method)
    async with serving(methods) as channel:
        stub: Any = HealthStub(channel)
        request = health_pb2.HealthCheckRequest
        assert (await stub.Check(request())).status == health_pb2.HealthCheckResponse.SERVING
        error = await failure(stub.Check(request(service="what")))
        assert error.code() is grpc.StatusCode.NOT_FOUND
        watching = stub.Watch(request(service="a"))
        assert (await watching.read()).status == health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
        await servicer.set("a", health_pb2.HealthCheckResponse.SERVING)
        assert (await watching.read()).status == health_pb2.HealthCheckResponse.SERVING
        watching.cancel()
        await until(lambda: not methods._open)


async def test_a_health_watcher_that_does_not_read_delays_no_other(methods: Methods) -> None:
    state = Health()
    state.set({"": True, "a": False})
    for path, method in service_methods({HEALTH: HealthServicer(state)}).items():
        methods.add(path, method)
    serving_, not_serving = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING
    async with http2_client(methods, {Setting.INITIAL_WINDOW_SIZE: 0}) as (client, _):
        client.call("/grpc.health.v1.Health/Watch", b"")
        async with serving(methods) as channel:
            stub: Any = HealthStub(channel)
            question = health_pb2.HealthCheckRequest
            assert (await stub.Check(question())).status == serving_
            assert (await stub.Check(question(service="a"))).status == not_serving
            error = await failure(stub.Check(question(service="what")))
            assert error.code() is grpc.StatusCode.NOT_FOUND
            watching = stub.Watch(question())
            assert (await watching.read()).status == serving_
            state.set({"": False})
            assert (await watching.read()).status == not_serving
            unknown = stub.Watch(question(service="b"))
            assert (await unknown.read()).status == health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
            state.set({"b": True})
            assert (await unknown.read()).status == serving_
        client.takes(100)
        await until(lambda: client.received)


async def test_nothing_is_left_of_calls(channel: grpc.aio.Channel, methods: Methods) -> None:
    for _ in range(3):
        await asyncio.gather(*(one(channel, b"a") for _ in range(100)))
    await until(lambda: not methods._open)
    gc.collect()
    # Not `isinstance`: that asks some objects of other libraries for their attributes.
    calls = [each for each in gc.get_objects() if issubclass(type(each), ServedCall)]
    assert not [call for call in calls if call._in_flight is methods._open]


async def test_grpcio_understands_a_refusal_at_the_headers(
    methods: Methods, channel: grpc.aio.Channel
) -> None:
    def overload(_: bytes, context: Any) -> bytes:
        context.start_shedding(0.2, float("inf"))
        return b""

    handler = grpc.unary_unary_rpc_method_handler(overload, bytes, bytes)
    add_handlers(methods, SERVICE, {"overload": handler})
    method: Any = channel.unary_unary(f"/{SERVICE}/overload")
    await method(b"")
    for request in [b"a"] * 5 + [bytes(1_000_000)]:
        error = await failure(one(channel, request, timeout=600))
        assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert from_rpc_error(error).metadata == {"retry_after_ms": "200"}
    # Many together are refused with references to the client's table of headers.
    for error in await asyncio.gather(*(failure(one(channel, b"a", timeout=600)) for _ in range(300))):
        assert from_rpc_error(error).metadata == {"retry_after_ms": "200"}
    assert await one(channel, b"no deadline") == b"NO DEADLINE"
