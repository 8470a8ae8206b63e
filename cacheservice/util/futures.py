"""Waiting for futures whose failure is an ordinary outcome."""

from __future__ import annotations

import asyncio
from typing import TypeVar

_Result = TypeVar("_Result")

UPKEEP = "cacheservice upkeep"
"""The name of tasks that no caller depends on. A SyncClient's event loop may pause while it has no others."""


def shield_quietly(inner: asyncio.Future[_Result]) -> asyncio.Future[_Result]:
    """As `asyncio.shield`, but an exception of `inner` is dropped if the caller has stopped waiting.

    Python 3.14 logs such an exception with its traceback, even if another caller handles it.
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
