"""How calls end early: at their deadline, when the caller goes, and when the node stops."""

import asyncio
import time
from typing import Any

import grpc
import pytest

from cacheservice.rpc.builtin.calls import CHECK_SECONDS, Methods
from cacheservice.rpc.timing import QueueDelayEstimator
from tests.loop_time import let_pass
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
from tests.unit.server.serving import serving
from tests.waiting import until

LONG_TIMEOUT = ("grpc-timeout", "600S")


async def pass_deadline(methods: Methods) -> None:
    """Expires the only open call. A short real deadline could pass before its method has begun."""
    [served] = methods._open
    assert served.deadline is not None
    served.deadline -= 660
    await let_pass(CHECK_SECONDS)


async def test_the_deadline_is_told_and_kept(
    channel: grpc.aio.Channel, servicer: Servicer, methods: Methods
) -> None:
    assert await one(channel, b"a") == b"A"
    assert servicer.remaining is None
    call = one(channel, b"slow", timeout=600)
    await until(lambda: servicer.begun == 2)
    await pass_deadline(methods)
    assert (await failure(call)).code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert servicer.remaining is not None
    assert 540 < servicer.remaining < 660
    await until(lambda: servicer.cancelled == 1 and not methods._open)


async def test_the_deadline_counts_from_the_arrival(
    channel: grpc.aio.Channel, servicer: Servicer, methods: Methods
) -> None:
    """Here the event loop seems to have been busy for 300 seconds."""
    methods._arrivals = QueueDelayEstimator(lambda: time.monotonic() - 300)
    assert await one(channel, b"a", timeout=600) == b"A"
    assert servicer.remaining is not None
    assert servicer.remaining < 360


async def test_a_deadline_is_kept_without_a_word_of_the_caller(
    servicer: Servicer, methods: Methods, channel: grpc.aio.Channel
) -> None:
    """As of one who has gone without a trace: here the caller's own deadline is later."""
    call = one(channel, b"slow", metadata=(LONG_TIMEOUT,))
    await until(lambda: servicer.begun)
    await pass_deadline(methods)
    error = await failure(call)
    assert error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert servicer.cancelled == 1
    await until(lambda: not methods._open)


@pytest.mark.parametrize("ends", ["cancel", "channel"])
async def test_the_work_of_a_departed_caller_is_cancelled(
    channel: grpc.aio.Channel, servicer: Servicer, methods: Methods, ends: str
) -> None:
    calls = [one(channel, b"slow"), many(channel, b"1 0"), many(channel, b"1000000 100")]
    await until(lambda: servicer.begun == 1 and len(methods._open) == 3 and servicer.written)
    if ends == "cancel":
        for call in calls:
            call.cancel()
    else:
        await channel.close()
    await until(lambda: not methods._open and servicer.cancelled == 3)


async def test_a_shutdown_finishes_calls_in_flight(
    channel: grpc.aio.Channel, servicer: Servicer, methods: Methods
) -> None:
    slow = asyncio.ensure_future(one(channel, b"slow"))
    await until(lambda: servicer.begun == 1)
    finishing = asyncio.create_task(methods.finish(20))
    await asyncio.sleep(0.05)
    assert not finishing.done()
    servicer.let_go.set()
    assert await slow == b"SLOW"
    await finishing


async def test_a_shutdown_cancels_calls_that_exceed_its_grace_period(
    channel: grpc.aio.Channel, methods: Methods
) -> None:
    calls = [one(channel, b"slow"), many(channel, b"1 0").read(), both(channel).read()]
    failures = [asyncio.ensure_future(failure(call)) for call in calls]
    await until(lambda: len(methods._open) == 3)
    await methods.finish(0)
    for error in await asyncio.gather(*failures):
        assert (error.code(), error.details()) == (grpc.StatusCode.UNAVAILABLE, "the node is about to stop")
    assert not methods._open


@pytest.mark.slow
async def test_answers_that_wait_for_their_caller_leave_before_the_end(methods: Methods) -> None:
    """Of one whose window is small, and who takes it slowly."""
    async with http2_client(methods) as (client, server):
        client.call("/test.Test/one", b"2000000")
        await until(lambda: client.received)
        ending = asyncio.create_task(methods.finish(20))
        await asyncio.sleep(0.1)
        assert not ending.done()
        client.takes(2_000_100)
        await ending
        closing = asyncio.create_task(server.close())
        await until(lambda: client.received == 2_000_005)
        await closing


@pytest.mark.slow
async def test_unread_responses_are_given_up_at_the_deadline(methods: Methods) -> None:
    async with http2_client(methods) as (client, _):
        client.call("/test.Test/one", b"2000000", LONG_TIMEOUT)
        await until(lambda: client.received)
        await pass_deadline(methods)
        await until(lambda: not methods._open)


async def test_calls_whose_deadlines_pass_before_they_begin(methods: Methods) -> None:
    async with http2_client(methods) as (client, _):
        for _ in range(500):
            client.call("/test.Test/one", b"slow", ("grpc-timeout", "1n"))
        await until(lambda: client.ended == 500)
        assert not methods._open


async def test_a_method_past_its_deadline_is_cancelled_once(methods: Methods) -> None:
    begun, cleaned = asyncio.Event(), asyncio.Event()

    async def careful(_: bytes, __: Any) -> bytes:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            for _check in range(3):
                await let_pass(CHECK_SECONDS)
            cleaned.set()
        return b""

    handler = grpc.unary_unary_rpc_method_handler(careful, bytes, bytes)
    add_handlers(methods, SERVICE, {"careful": handler})
    async with serving(methods) as channel:
        method: Any = channel.unary_unary(f"/{SERVICE}/careful")
        call = method(b"", metadata=(LONG_TIMEOUT,))
        await begun.wait()
        await pass_deadline(methods)
        assert (await failure(call)).code() is grpc.StatusCode.DEADLINE_EXCEEDED
        assert cleaned.is_set()
