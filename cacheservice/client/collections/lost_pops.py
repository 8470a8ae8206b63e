"""Fetches the recorded response to a pop that the client has given up with an unknown outcome."""

import asyncio
from collections.abc import Awaitable, Callable
from copy import deepcopy
from time import monotonic
from typing import Any

from cacheservice.client.cluster.nodes import is_inconclusive
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import RECORDS_KEY, REQUEST_ID_KEY, CacheServiceError, OutcomeUnknown
from cacheservice.limits import FETCH_WINDOW_SECONDS, KEPT_RESULT_SECONDS
from cacheservice.util.backoff import Backoff
from cacheservice.v1 import collections_pb2 as pb

PAUSES_SECONDS = 0.2, 3.0
"""The first and the longest pause. A worker that keeps popping from a stalled cluster adds fetch to fetch."""


async def fetch_response(
    send: Callable[[Any], Awaitable[Any]],
    pop: driver_pb2.ListPopRequest | pb.ListPushRequest,
    request_id: int,
    began: float,
) -> Any:
    """Returns the response, or an empty one if the pop was not executed. All its attempts must have expired.

    Raises CacheServiceError if no node can tell while the nodes keep the result.
    """
    request = deepcopy(pop)
    request.options.attempt.request_id = request_id
    request.options.attempt.retry_window_seconds = 2 * FETCH_WINDOW_SECONDS
    give_up_at, pauses = began + KEPT_RESULT_SECONDS, Backoff(*PAUSES_SECONDS)
    while True:
        try:
            return await send(request)
        except CacheServiceError as error:
            is_revoked = error.metadata.get("field") == "request_id"
            if is_revoked or (monotonic() - began) * 1_000 < int(error.metadata.get(RECORDS_KEY, 0)):
                state = pb.CollectionState(outcome=pb.COLLECTION_OUTCOME_DONE)
                return driver_pb2.ListPopResponse(state=state)
            if not is_inconclusive(error) or monotonic() > give_up_at:
                raise
        await asyncio.sleep(pauses.next())


async def push_once(send: Callable[[Any], Awaitable[Any]], push: pb.ListPushRequest) -> None:
    """Repeats a push for some minutes, while it is known not to be executed. Raises CacheServiceError."""
    give_up_at, pauses = monotonic() + KEPT_RESULT_SECONDS, Backoff(*PAUSES_SECONDS)
    while True:
        began = monotonic()
        try:
            await send(deepcopy(push))
        except CacheServiceError as error:
            if isinstance(error, OutcomeUnknown):
                if not (request_id := int(error.metadata.get(REQUEST_ID_KEY, 0))):
                    raise
                response = await fetch_response(send, push, request_id, began)
                if not isinstance(response, driver_pb2.ListPopResponse):
                    return
            elif not is_inconclusive(error):
                raise
            if monotonic() > give_up_at:
                raise
        else:
            return
        await asyncio.sleep(pauses.next())
