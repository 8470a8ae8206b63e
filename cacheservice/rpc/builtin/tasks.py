"""The coroutines of calls.ServedCall. They have their own module because calls.py is compiled."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine
from typing import Any, NoReturn, Protocol, TypeVar

from cacheservice.rpc.builtin.in_flight import InFlight
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.headers import DONE, UNAVAILABLE, CallStatus
from cacheservice.rpc.server import Method
from cacheservice.rpc.traces import CALLER_SPAN

CANCEL_SECONDS = 1.0
"""Time that cancelled methods get to finish."""
WRITES_PER_TURN = 16
"""Number of responses that are sent before other tasks get a turn, if the caller accepts them all.

Streams are no job of the scheduler: with a job's share of the time, subscribers would fall behind publishers.
"""
RETAINED_REQUEST_BYTES = 16_384
"""Minimum size of a request that stays charged to the budget for the life of its server stream."""


class _Call(Protocol):
    """The members of calls.ServedCall that the coroutines use."""

    method: Method
    requests: list[bytes]
    is_half_closed: bool
    written: int

    @property
    def stream(self) -> Stream: ...
    def execute(self) -> None: ...
    def next_request(self) -> Any: ...
    def progress(self) -> asyncio.Future[None]: ...
    def encoded(self, message: bytes) -> bytes: ...
    def respond(self, response: Any) -> None: ...
    def fail(self, error: BaseException) -> None: ...
    def end(self, status: CallStatus) -> None: ...
    def cancel(self, status: CallStatus) -> asyncio.Task[None] | None: ...


_AnyCall = TypeVar("_AnyCall", bound=_Call)


async def execute_later(call: _Call) -> None:
    """Executes a unary call once the caller has accepted enough of its earlier responses."""
    await _wait_until_writable(call)
    call.execute()


async def finish(call: _Call, work: Coroutine[Any, Any, Any]) -> None:
    """Awaits the servicer's coroutine, and ends the unary call with its response or error."""
    try:
        # Calls that started in the same turn may have filled the send buffer.
        await _wait_until_writable(call)
        call.respond(await work)
    except (Exception, asyncio.CancelledError) as error:
        call.fail(error)


async def stream(call: _Call, requests: AsyncIterator[Any] | None) -> None:
    """Runs a streaming method, and sends its responses and the final status.

    `requests` is None if the method takes a single request.
    """
    CALLER_SPAN.set(call.stream.block.traceparent)  # For the log. The context ends with this task.
    try:
        await _wait_until_writable(call)
        work = call.method.handler(_only_request(call) if requests is None else requests, call)
        if not call.method.response_streaming:
            call.respond(await work)
            return
        if isinstance(work, Awaitable):
            await work
        else:
            async for response in work:
                await write(call, response)
        call.end(DONE)
    except (Exception, asyncio.CancelledError) as error:
        call.fail(error)


async def each_request(call: _Call) -> AsyncIterator[Any]:
    """Yields the requests as they arrive. The memory of each counts until the next is asked for."""
    while call.requests or not call.is_half_closed:
        if call.requests:
            size = len(call.requests[0])
            yield _next_request(call)
            call.stream.release(size)
        else:
            await call.progress()


def _only_request(call: _Call) -> Any:
    if (size := len(call.requests[0])) < RETAINED_REQUEST_BYTES:
        call.stream.release(size)
    return call.next_request()


def _next_request(call: _Call) -> Any:
    request = call.next_request()
    call.stream.resume()
    return request


async def write(call: _Call, response: Any) -> None:
    """Sends one response of a stream, and waits until the caller accepts more (backpressure)."""
    call.stream.send_headers()
    call.stream.send(call.encoded(call.method.serialize(response)))
    call.written += 1
    if call.written % WRITES_PER_TURN == 0:
        await asyncio.sleep(0)
    while call.stream.is_blocked:
        await call.progress()


async def end_all(calls: InFlight[_AnyCall], seconds: float) -> None:
    """Waits up to `seconds` for the calls to end, then cancels the rest with UNAVAILABLE."""
    await calls.ended(seconds)
    stopping = CallStatus(UNAVAILABLE, "the node is about to stop")
    tasks = [task for call in list(calls) if (task := call.cancel(stopping)) is not None]
    if tasks:
        await asyncio.wait(tasks, timeout=CANCEL_SECONDS)


async def nothing() -> None:
    """Does nothing. Compiled methods return it where grpc.aio's interface needs an awaitable."""


async def raised(error: Exception) -> NoReturn:
    """Raises the error when awaited."""
    raise error


async def _wait_until_writable(call: _Call) -> None:
    while not call.stream.may_respond():
        await call.progress()
