"""What is measured of calls, whichever way they end."""

import asyncio
from typing import Any

import grpc
import pytest

from cacheservice.errors import Overloaded
from cacheservice.rpc.builtin.calls import Methods
from cacheservice.server.telemetry.histograms import DurationHistograms
from cacheservice.server.telemetry.timing import BOUNDARIES, timed
from tests.unit.rpc.handlers import add_handlers
from tests.unit.server.serving import serving
from tests.waiting import until


async def _work(request: bytes, context: Any) -> bytes:
    if request == b"overloaded":
        raise Overloaded("full")
    if request == b"defect":
        raise ZeroDivisionError
    if request == b"absent":
        await context.abort(grpc.StatusCode.NOT_FOUND)
    if request == b"slow":
        await asyncio.Event().wait()
    return request


@pytest.mark.parametrize(
    ("request_", "status", "is_error"),
    [
        (b"fine", "OK", False),
        (b"absent", "NOT_FOUND", False),
        (b"overloaded", "RESOURCE_EXHAUSTED", False),
        (b"slow", "DEADLINE_EXCEEDED", True),
        (b"defect", "INTERNAL", True),
    ],
)
async def test_calls_are_told_with_the_status_that_their_caller_got(
    request_: bytes, status: str, is_error: bool
) -> None:
    durations = DurationHistograms(BOUNDARIES)
    methods = Methods()
    add_handlers(
        methods,
        "t.T",
        {"M": grpc.unary_unary_rpc_method_handler(timed(durations, "t.T/M", _work), bytes, bytes)},
    )
    async with serving(methods) as channel:
        ask: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/t.T/M")
        told: dict[str, bool] = {}
        async with asyncio.timeout(60):
            # While the machine is busy, a request takes so long to arrive that the caller hangs up early.
            while status not in told:
                call = ask(request_, timeout=0.3 if request_ == b"slow" else 20)
                assert (await call.code()).name == status
                labels = [dict(each) for each, found in durations.by_labels.items() if any(found.counts)]
                told = {str(each["rpc.status_code"]): "error.type" in each for each in labels}
    assert told.pop(status) == is_error
    assert told.keys() <= ({"CANCELLED"} if request_ == b"slow" else set())


async def test_a_call_that_is_given_up_has_no_more_time_left_than_before() -> None:
    """Otherwise it counts as cancelled although its caller gave up at the deadline."""
    left: list[float] = []

    async def wait(_: bytes, context: Any) -> None:
        left.append(context.time_remaining())
        try:
            await asyncio.Event().wait()
        finally:
            left.append(context.time_remaining())

    methods = Methods()
    add_handlers(
        methods,
        "t.T",
        {"M": grpc.unary_unary_rpc_method_handler(wait, bytes, bytes)},
    )
    async with serving(methods) as channel:
        ask: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/t.T/M")
        call = ask(b"", timeout=600)
        await until(lambda: left)
        call.cancel()
        await until(lambda: len(left) == 2)
    assert left[1] <= left[0]
