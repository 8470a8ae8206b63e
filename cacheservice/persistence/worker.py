"""Runs what blocks in a thread, and keeps long work out of the way of requests."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import ParamSpec, TypeVar

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

PAUSE_SECONDS = 1e-5


async def in_thread(
    work: Callable[_Arguments, _Result], *args: _Arguments.args, **kwargs: _Arguments.kwargs
) -> _Result:
    """As asyncio.to_thread. If the caller is cancelled, it first waits for the end of the work, which may use
    a file that the caller is about to close."""
    return await run_in(None, partial(work, *args, **kwargs))


async def run_in(executor: Executor | None, work: Callable[[], _Result]) -> _Result:
    """The same with a thread of the executor."""
    working = asyncio.get_running_loop().run_in_executor(executor, work)
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        await asyncio.wait((working,))
        raise


def step_aside() -> None:
    """Leaves the processor to others for the shortest time that the system allows, about 0.1 ms.

    If the event loop or a client wakes up on the core of a thread that computes, Linux lets the thread finish
    its time slice first, which takes milliseconds. To yield instead does not help.
    """
    time.sleep(PAUSE_SECONDS)


@contextmanager
def as_batch_work() -> Iterator[None]:
    """Meanwhile this thread interrupts no other when it wakes up. Its share of the time stays the same."""
    with ExitStack() as stack:
        with suppress(OSError):
            if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield
