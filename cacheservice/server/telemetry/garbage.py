"""Measures garbage collections, which stop the event loop in whichever thread they run."""

import asyncio
import gc
from contextlib import suppress
from contextvars import Context
from time import thread_time_ns
from typing import Final

from cacheservice.util.scheduler import Scheduler

JOB: Final = "garbage collection"


class GarbageCollections:
    """Records each collection as a step of JOB, until `close`. Create it on the scheduler's event loop."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._record = scheduler.record
        self._loop = asyncio.get_running_loop()
        self._began = thread_time_ns()
        gc.callbacks.append(self._on_collection)

    def close(self) -> None:
        with suppress(ValueError):
            gc.callbacks.remove(self._on_collection)

    def _on_collection(self, phase: str, _details: dict[str, int]) -> None:
        if phase == "start":
            self._began = thread_time_ns()
        elif not self._loop.is_closed():
            # Recorded later, because a collection can interrupt a change of the statistics or the slow log.
            cpu_ns = thread_time_ns() - self._began
            self._loop.call_soon_threadsafe(self._record, JOB, cpu_ns, context=Context())
