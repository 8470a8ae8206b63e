"""Waiting for futures whose failure is an ordinary outcome."""

import asyncio
from typing import TypeVar

from cacheservice.util.interruptions import raise_if_interrupted

_Result = TypeVar("_Result")

UPKEEP = "cacheservice upkeep"
"""The name of tasks that no caller depends on. A SyncClient's event loop may pause while it has no others."""


def shield_quietly(inner: asyncio.Future[_Result]) -> asyncio.Future[_Result]:
    """As `asyncio.shield`, but an exception of `inner` is dropped if the caller has stopped waiting.

    `asyncio.shield` logs such an exception with its traceback, even if another caller handles it.
    """
    if inner.done():
        return inner
    outer: asyncio.Future[_Result] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        error = None if inner.cancelled() else inner.exception()
        if outer.done():
            return
        if inner.cancelled():
            outer.cancel()
        elif error is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(pass_on)
    return outer


def running_loop() -> asyncio.AbstractEventLoop:
    """Returns asyncio's running event loop. Under any other, raises a RuntimeError that says what to do."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError as error:
        raise_if_interrupted(error)
        raise RuntimeError(
            "the async calls of cacheservice need an asyncio event loop; Trio and Curio are not supported:"
            " run the application on asyncio, or make blocking calls (SyncClient) in a worker thread"
        ) from None
