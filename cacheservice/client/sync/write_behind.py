"""Write-behind for threads."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from types import TracebackType
from typing import Any

from cacheservice.client.loading.write_behind import CacheAccess, WriteBehind
from cacheservice.client.sync.forking import refuse_if_finalizing
from cacheservice.client.values.arguments import Duration
from cacheservice.client.values.functions import WrongFunction, call_sync
from cacheservice.errors import DeadlineExceeded
from cacheservice.util import exits, uwsgi
from cacheservice.util.greenlets import is_patched

EXIT_PATIENCE_SECONDS = 2.0
"""Time after which a process that ends reports its unsaved values, since it may be killed while it waits."""

_log = logging.getLogger(__name__)


class _Stopped(RuntimeError):
    """The event loop of a SyncWriteBehind takes no more calls."""


class _CallingThread(threading.Thread):
    """Runs a blocking function for an event loop. Unlike `asyncio.to_thread`, it works during `atexit`."""

    def __init__(self, function: Callable[..., object]) -> None:
        super().__init__(name="cacheservice write-behind worker", daemon=True)
        self._function = function
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    async def call(self, *arguments: object) -> None:
        done: Future[object] = Future()
        self._calls.put(partial(copy_context().run, self._call, done, *arguments))
        await asyncio.wrap_future(done)

    def run(self) -> None:
        while call := self._calls.get():
            call()

    def stop(self) -> None:
        self._calls.put(None)
        self.join()

    def _call(self, done: Future[object], *arguments: object) -> None:
        try:
            done.set_result(call_sync(self._function, *arguments))
        except BaseException as error:
            done.set_exception(_raisable(error))


class SyncWriteBehind:
    """Blocking variant of WriteBehind. The writer runs in a thread of its own.

    It is closed when the program ends, at the latest. After a fork it only works in the parent; create
    another one in the child.
    """

    def __init__(
        self,
        cache: CacheAccess,
        writer: Callable[[Mapping[str, Any]], object],
        max_pending: int,
        max_batch: int,
        wait: Duration,
    ) -> None:
        if is_patched():
            raise RuntimeError(
                "write_behind needs threads, which gevent has replaced here; use write_through"
            )
        refuse_if_finalizing()
        self._worker = _CallingThread(writer)
        self._behind = WriteBehind(cache, self._worker.call, max_pending, max_batch, wait)
        self._process = os.getpid()
        self._submitting = threading.RLock()
        """Keeps calls from being handed to an event loop that has been told to stop."""
        self._is_stopped = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._work, name="cacheservice write-behind", daemon=True)
        uwsgi.warn_of_fork()
        uwsgi.require_threads("the values of write_behind")
        self._worker.start()
        self._thread.start()
        exits.register(self._close_at_exit)
        atexit.register(self._close_at_exit)  # Precedes the handlers of what the writer was built from.

    def __enter__(self) -> SyncWriteBehind:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def pending(self) -> Mapping[str, Any]:
        return self._behind.pending

    @property
    def is_running(self) -> bool:
        """Whether the queue accepts calls: false after `close`, and in a forked child."""
        return not self._is_stopped and self._process == os.getpid() and not sys.is_finalizing()

    def unsaved(self, keys: Iterable[str]) -> dict[str, Any]:
        return self._behind.unsaved(keys) if self.is_running else {}

    def discard(self, key: str) -> None:
        self._run(self._behind.discard(key))

    def set(self, key: str, value: Any) -> None:
        self._run(self._behind.set(key, value))

    def flush(self) -> None:
        self._run(self._behind.flush())

    def close(self) -> None:
        if self._is_stopped or self._process != os.getpid():
            return
        try:
            self._run(self._behind.close())
        except _Stopped:
            return  # Another thread has closed it.
        except WrongFunction:
            self._stop()
            raise
        self._stop()

    def _close_at_exit(self) -> None:
        exits.unregister(self._close_at_exit)
        if self.is_running:
            self._loop.call_soon_threadsafe(self._loop.call_later, EXIT_PATIENCE_SECONDS, self._report_delay)
            with suppress(DeadlineExceeded, WrongFunction):  # The WriteBehind logs what is lost.
                self.close()

    def _report_delay(self) -> None:
        if count := len(self.pending):
            _log.error("the process ends, and loses %d values of write_behind if it is killed now", count)

    def _stop(self) -> None:
        exits.unregister(self._close_at_exit)
        atexit.unregister(self._close_at_exit)
        with self._submitting:
            if not self._is_stopped:
                self._is_stopped = True
                self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        # The first check needs no lock, which a fork may have left locked.
        if self.is_running:
            with self._submitting:
                done = None if self._is_stopped else asyncio.run_coroutine_threadsafe(work, self._loop)
            if done is not None:
                return self._result(done)
        work.close()
        refuse_if_finalizing()
        raise _Stopped("this WriteBehind is closed")

    def _result(self, call: Future[None]) -> None:
        """Waits for a call. If this thread is interrupted, cancels it before the thread's next write."""
        try:
            call.result()
        except BaseException:
            if call.cancel():
                with suppress(_Stopped):
                    self._run(asyncio.sleep(0))
            raise

    def _work(self) -> None:
        try:
            self._loop.run_forever()
            if calls := asyncio.all_tasks(self._loop):  # Calls that other threads started during `close`.
                self._loop.run_until_complete(asyncio.wait(calls))
        finally:
            self._worker.stop()
            self._loop.close()


def _raisable(error: BaseException) -> BaseException:
    """Returns the error, or instead of StopIteration a RuntimeError, as Python does in coroutines.

    asyncio's futures refuse StopIteration, so their waiters would hang.
    """
    if not isinstance(error, StopIteration):
        return error
    raised = RuntimeError("the function raised StopIteration, perhaps from next() on an empty iterator")
    raised.__cause__ = error
    return raised
