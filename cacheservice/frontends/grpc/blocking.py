"""ListPop with `wait_seconds`."""

import asyncio
import logging
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError, InvalidArgument, format_key
from cacheservice.frontends.grpc.unary import caller_of
from cacheservice.limits import MAX_POP_BYTES
from cacheservice.rpc.server import Context, time_left_ms
from cacheservice.server.codecs import collections as codec
from cacheservice.server.codecs.decode import milliseconds
from cacheservice.server.gateway import Caller, Gateway, Operation, Waiter, resolve
from cacheservice.util.futures import shield_quietly
from cacheservice.v1 import collections_pb2 as pb

_log = logging.getLogger(__name__)

MARGIN_MS = 50
"""Part of a caller's time that is reserved for the pop and the response."""

_tasks: set[asyncio.Task[Any]] = set()
"""The pops and their reversals in flight, which outlive a cancelled call."""


async def blocking_pop(
    gateway: Gateway, request: driver_pb2.ListPopRequest, context: Context
) -> driver_pb2.ListPopResponse:
    caller, plain = caller_of(gateway, context), driver_pb2.ListPopRequest()
    plain.CopyFrom(request)
    plain.wait_seconds, plain.wait_only = 0, False
    codec.decode(plain)  # Invalid arguments need not wait.
    if not request.wait_only and (request.options.idempotency_key or request.options.attempt.request_id):
        raise InvalidArgument.of("options", "without an idempotency_key or attempt if the pop waits", "one")
    response = driver_pb2.ListPopResponse(state=pb.CollectionState(outcome=pb.COLLECTION_OUTCOME_DONE))
    context.wait_apart()
    with _waiting(gateway, caller, request, time_left_ms(context)) as waiter:
        while await waiter.next_key() is not None:
            if request.wait_only:
                response.is_due = True
                break
            context.reserve_response(MAX_POP_BYTES)
            popping = _start(gateway, caller, codec.decode(plain), time_left_ms(context))
            try:
                response = await shield_quietly(popping)
            except asyncio.CancelledError:
                popping.add_done_callback(partial(_put_back, gateway, caller, request))
                raise
            if response.elements or response.state.outcome != pb.COLLECTION_OUTCOME_DONE:
                break
    return response


def _waiting(
    gateway: Gateway, caller: Caller, request: driver_pb2.ListPopRequest, left_ms: int | None
) -> AbstractContextManager[Waiter]:
    wait_ms = milliseconds("wait_seconds", request.wait_seconds)
    if left_ms is not None:
        wait_ms = min(wait_ms, max(0, left_ms - MARGIN_MS))
    return gateway.waiting(caller, [request.key], "list", wait_ms, request.waited_ms, request.wait_only)


def _start(gateway: Gateway, caller: Caller, write: Operation, left_ms: int | None) -> asyncio.Task[Any]:
    async def execute() -> Any:
        timeout_ms = None if left_ms is None else min(left_ms, gateway.default_timeout_ms)
        result: Any = (await resolve(gateway.execute(caller, [write], timeout_ms)))[0]
        if isinstance(result, CacheServiceError):
            raise result
        return codec.response(result)

    task = asyncio.create_task(execute())
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


def _put_back(
    gateway: Gateway, caller: Caller, request: driver_pb2.ListPopRequest, pop: asyncio.Task[Any]
) -> None:
    """Reverses a pop whose caller has gone, with the time to live and tags of an emptied list."""
    if pop.cancelled() or pop.exception() is not None or not (popped := pop.result()).elements:
        return
    options = pb.CollectionOptions(ttl_seconds=popped.ttl_seconds, tags=popped.tags)
    push = pb.ListPushRequest(
        key=request.key, elements=popped.elements[::-1], at_front=request.at_front, options=options
    )
    _start(gateway, caller, codec.decode(push), None).add_done_callback(partial(_log_loss, request.key))


def _log_loss(key: str, push: asyncio.Task[Any]) -> None:
    if not push.cancelled() and (error := push.exception()) is not None:
        _log.error("elements of %s may be lost: a pop could not be undone: %s", format_key(key), error)
