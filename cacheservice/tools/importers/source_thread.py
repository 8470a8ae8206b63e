"""A thread for what blocks while a source answers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from threading import Thread
from typing import Final, TypeVar

LAST_SECONDS: Final = 3.0
"""How long a source may take for an answer once nobody wants to go on."""
CLOSE_SECONDS: Final = 0.2
_LOOK_SECONDS: Final = 0.05

T = TypeVar("T")


class ImportStopped(Exception):
    """The import was stopped before the nodes had taken everything, or the source had answered."""


class SourceThread:
    """Does one thing after the other.

    Unlike the thread of an executor, it does not keep the process from ending while a server does not answer.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_started = False
        self._works: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._begun = 0.0
        """When the latest work began, by time.monotonic."""
        self._stopped_at: float | None = None

    def stop(self) -> None:
        """From now on, `run` does not wait for a source that does not answer."""
        if self._stopped_at is None:
            self._stopped_at = time.monotonic()

    async def run(self, work: Callable[[], T]) -> T:
        """Returns its result. After `stop`, raises ImportStopped if that takes more than LAST_SECONDS."""
        working = self._begin(work)
        try:
            while not (await asyncio.wait((working,), timeout=_LOOK_SECONDS))[0]:
                if self._is_stuck:
                    raise ImportStopped
            return working.result()
        finally:
            working.cancel()

    async def close(self, last: Callable[[], object]) -> None:
        """Does the last thing, and ends the thread, as soon as the source lets it."""
        closing = self._begin(last)
        self._works.put(None)
        await asyncio.wait((closing,), timeout=CLOSE_SECONDS)
        closing.cancel()

    @property
    def _is_stuck(self) -> bool:
        since = self._stopped_at
        return since is not None and time.monotonic() - max(since, self._begun) > LAST_SECONDS

    def _begin(self, work: Callable[[], T]) -> asyncio.Future[T]:
        done: Future[T] = Future()

        def do() -> None:
            if done.set_running_or_notify_cancel():
                self._begun = time.monotonic()
                try:
                    done.set_result(work())
                except Exception as error:
                    done.set_exception(error)

        self._works.put(do)
        if not self._is_started:
            self._is_started = True
            Thread(target=self._run, name=self._name, daemon=True).start()
        return asyncio.wrap_future(done)

    def _run(self) -> None:
        while work := self._works.get():
            work()
