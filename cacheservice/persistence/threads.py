"""Runs what blocks in a thread, and keeps long work out of the way of requests."""

from __future__ import annotations

import asyncio
import ctypes
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from threading import Event, Thread
from typing import ParamSpec, TypeVar

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

PAUSE_SECONDS = 1e-5

_M_TOP_PAD = -2
_DEFAULT_TOP_PAD = 128 << 10
_MAX_PREFAULT_BYTES = 64 << 20
_MADV_POPULATE_WRITE = 23
_PREFAULT_STEP_BYTES = 2 << 20
"""Meanwhile, no other thread can map memory."""
_HEAP_POLL_SECONDS = 0.005
_PAGE_BYTES = os.sysconf("SC_PAGESIZE")


async def in_thread(
    work: Callable[_Arguments, _Result], *args: _Arguments.args, **kwargs: _Arguments.kwargs
) -> _Result:
    """As asyncio.to_thread. If the caller is cancelled, it first waits for the end of the work, which may use
    a file that the caller is about to close."""
    return await run_in(None, partial(work, *args, **kwargs))


async def run_in(executor: Executor | None, work: Callable[[], _Result]) -> _Result:
    """The same with a thread of the executor."""
    future = asyncio.get_running_loop().run_in_executor(executor, work)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait((future,))
        raise


def yield_cpu() -> None:
    """Leaves the processor to others for the shortest time that the system allows, about 0.1 ms.

    If the event loop or a client wakes up on the core of a thread that computes, Linux lets the thread finish
    its time slice first, which takes milliseconds. To yield instead does not help.
    """
    time.sleep(PAUSE_SECONDS)


@contextmanager
def batch_scheduling() -> Iterator[None]:
    """Meanwhile this thread interrupts no other when it wakes up. Its share of the time stays the same."""
    with ExitStack() as stack:
        with suppress(OSError):
            if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield


@contextmanager
def prefaulting_heap(size: int) -> Iterator[None]:
    """For a time in which the heap grows by about `size` bytes: a thread has the system provide the pages
    that are used next.

    The system clears each new page when it is first written to, which is a third of the time of a restore.
    The process is larger by a sixty-fourth of `size` meanwhile, and by 64 MiB at most. Large values go into
    that room, too, and are not mapped separately. Without glibc, or before Linux 5.14, nothing is provided.
    """
    libc = ctypes.CDLL(None)
    ahead = min(size >> 6, _MAX_PREFAULT_BYTES) // _PAGE_BYTES * _PAGE_BYTES
    if ahead < _DEFAULT_TOP_PAD or not hasattr(libc, "mallopt"):
        yield
        return
    libc.sbrk.restype = ctypes.c_size_t
    libc.sbrk.argtypes = (ctypes.c_ssize_t,)
    libc.madvise.argtypes = (ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int)
    is_over = Event()
    # The heap may well have grown before the thread first runs, so it is told where to begin.
    thread = Thread(target=_prefault_pages, args=(libc, _heap_end(libc), is_over), name="pages", daemon=True)
    thread.start()
    libc.mallopt(_M_TOP_PAD, ahead)
    try:
        yield
    finally:
        libc.mallopt(_M_TOP_PAD, _DEFAULT_TOP_PAD)
        is_over.set()
        thread.join()


def _heap_end(libc: ctypes.CDLL) -> int:
    return int(libc.sbrk(0)) // _PAGE_BYTES * _PAGE_BYTES


def _prefault_pages(libc: ctypes.CDLL, prefaulted: int, is_over: Event) -> None:
    """Has the system provide the pages by which the heap grows beyond an address, until the event is set."""
    while not is_over.is_set():
        end = min(prefaulted + _PREFAULT_STEP_BYTES, _heap_end(libc))
        if end > prefaulted:
            # This changes no content, and only fails if the heap has shrunk since.
            libc.madvise(prefaulted, end - prefaulted, _MADV_POPULATE_WRITE)
        else:
            is_over.wait(_HEAP_POLL_SECONDS)
        prefaulted = end
