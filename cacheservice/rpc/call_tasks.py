"""What a ServedCall does while it waits for its caller, or for its method. Coroutines are not compiled."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine
from typing import TYPE_CHECKING, Any, NoReturn

from opentelemetry.context import attach

from cacheservice.rpc.http2.headers import DONE, UNAVAILABLE, CallStatus
from cacheservice.rpc.traces import HEADER, caller_context

if TYPE_CHECKING:
    from cacheservice.rpc.call import ServedCall
    from cacheservice.rpc.in_flight import InFlight

CANCEL_SECONDS = 1.0
"""Time that cancelled methods get to finish."""
WRITES_AT_A_TIME = 16
"""Number of responses that are sent before other tasks get a turn, if the caller accepts them all."""
LASTING_BYTES = 16_384
"""Size from which the request of a stream of responses counts for as long as that lasts, maybe for days."""


async def execute_later(call: ServedCall) -> None:
    """Executes a unary call once the caller has accepted enough of its earlier answers."""
    await _may_answer(call)
    call.execute()


async def finish(call: ServedCall, work: Coroutine[Any, Any, Any]) -> None:
    """Answers a unary call with the result of its method."""
    try:
        # Others that began in the same turn may have answered meanwhile.
        await _may_answer(call)
        call.respond(await work)
    except (Exception, asyncio.CancelledError) as error:
        call.fail(error)


async def stream(call: ServedCall, requests: AsyncIterator[Any] | None) -> None:
    """Runs a method with several requests or responses, and sends its responses and the final status.

    Without `requests`, there is one, which is parsed when the method begins.
    """
    if traceparent := call.stream.headers.get(HEADER):
        # For the log. It ends with this task.
        attach(caller_context(traceparent))
    try:
        await _may_answer(call)
        work = call.method.work(_only_request(call) if requests is None else requests, call)
        if not call.method.has_many_responses:
            call.respond(await work)
            return
        if isinstance(work, Awaitable):
            await work
        else:
            async for response in work:
                await call.write(response)
        call.end(DONE)
    except (Exception, asyncio.CancelledError) as error:
        call.fail(error)


async def each_request(call: ServedCall) -> AsyncIterator[Any]:
    """Yields the requests as they arrive. The memory of each counts until the next is asked for."""
    while call.requests or not call.has_all:
        if call.requests:
            size = len(call.requests[0])
            yield _next_request(call)
            call.stream.release(size)
        else:
            await call.progress()


def _only_request(call: ServedCall) -> Any:
    if (size := len(call.requests[0])) < LASTING_BYTES:
        call.stream.release(size)
    return call.next_request()


def _next_request(call: ServedCall) -> Any:
    request = call.next_request()
    call.stream.resume()
    return request


async def write(call: ServedCall, response: Any) -> None:
    """See `ServedCall.write`."""
    call.stream.respond()
    call.stream.send(call.encoded(call.method.serialize(response)))
    call.written += 1
    if call.written % WRITES_AT_A_TIME == 0:
        await asyncio.sleep(0)
    while call.stream.is_blocked:
        await call.progress()


async def end_all(calls: InFlight[ServedCall], seconds: float) -> None:
    """See `Methods.finish`."""
    await calls.ended(seconds)
    stopping = CallStatus(UNAVAILABLE, "the node is about to stop")
    tasks = [task for call in list(calls) if (task := call.cancel(stopping)) is not None]
    if tasks:
        await asyncio.wait(tasks, timeout=CANCEL_SECONDS)


async def nothing() -> None:
    """Returns at once."""


async def raised(error: Exception) -> NoReturn:
    """Raises the error."""
    raise error


async def _may_answer(call: ServedCall) -> None:
    while not call.stream.may_answer():
        await call.progress()
