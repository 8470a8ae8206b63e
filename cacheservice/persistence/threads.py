"""Worker thread helpers that keep file I/O, compression and page faults from delaying requests."""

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
"""Bytes to prefault per system call. No other thread can map memory during the call."""
_HEAP_POLL_SECONDS = 0.005
_PAGE_BYTES = os.sysconf("SC_PAGESIZE")


async def in_thread(
    work: Callable[_Arguments, _Result], *args: _Arguments.args, **kwargs: _Arguments.kwargs
) -> _Result:
    """Like `asyncio.to_thread`, but on cancellation waits for `work` to finish, because it may be using a
    file that the caller is about to close."""
    return await run_in(None, partial(work, *args, **kwargs))


async def run_in(executor: Executor | None, work: Callable[[], _Result]) -> _Result:
    """Runs `work` in the executor (None: the default one). On cancellation, waits for it to finish."""
    future = asyncio.get_running_loop().run_in_executor(executor, work)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait((future,))
        raise


def yield_cpu() -> None:
    """Sleeps as briefly as possible, about 0.1 ms, so that other threads and processes can run.

    Otherwise Linux lets a computing thread finish its time slice, which delays the event loop by
    milliseconds. `sched_yield` does not help.
    """
    time.sleep(PAUSE_SECONDS)


@contextmanager
def batch_scheduling() -> Iterator[None]:
    """Runs the thread under Linux's SCHED_BATCH: it keeps its CPU share, but preempts nobody on wakeup."""
    with ExitStack() as stack:
        with suppress(OSError):
            if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield


@contextmanager
def prefaulting_heap(size: int) -> Iterator[None]:
    """Prefaults new heap pages in a thread while the heap grows by about `size` bytes.

    Page faults otherwise take a third of a restore's time. The heap is padded by 1/64 of `size`, at most 64
    MiB; large values also use this padding instead of separate mappings. Needs glibc and Linux 5.14.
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
    # The start address is read here, because the heap may grow before the thread first runs.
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
    """Prefaults heap pages above the address `prefaulted` as the heap grows, until `is_over` is set."""
    while not is_over.is_set():
        end = min(prefaulted + _PREFAULT_STEP_BYTES, _heap_end(libc))
        if end > prefaulted:
            # This changes no content, and only fails if the heap has shrunk since.
            libc.madvise(prefaulted, end - prefaulted, _MADV_POPULATE_WRITE)
        else:
            is_over.wait(_HEAP_POLL_SECONDS)
        prefaulted = end
