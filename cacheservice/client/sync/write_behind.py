"""Write-behind for threads. Callers write to the cache themselves; writer and verifier have a thread each."""

import atexit
import logging
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from contextvars import Context, copy_context
from math import inf
from queue import SimpleQueue
from types import TracebackType
from typing import Any

from cacheservice.client.loading.load import Completion
from cacheservice.client.loading.turns import Turn
from cacheservice.client.loading.write_behind import CacheAccess, WriteBehind
from cacheservice.client.sync.forking import refuse_if_finalizing
from cacheservice.client.sync.nodes import run_to_completion
from cacheservice.client.sync.read_through import wait_in_thread
from cacheservice.client.values.arguments import Duration
from cacheservice.client.values.functions import WrongFunction, call_sync
from cacheservice.errors import DeadlineExceeded
from cacheservice.rpc.channel import real_time
from cacheservice.util import exits, uwsgi
from cacheservice.util.greenlets import is_patched

EXIT_PATIENCE_SECONDS = 2.0
"""Time after which a process that ends reports its unsaved values, since it may be killed while it waits."""

_log = logging.getLogger(__name__)


class _Stopped(Exception):
    """Ends the pause of a thread whose queue has been closed."""


class _Worker(threading.Thread):
    """Runs a blocking coroutine whenever it is woken. It is started early, since `atexit` may start none."""

    def __init__(self, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        super().__init__(name=f"cacheservice write-behind {name}", daemon=True)
        self._work = work
        self._wakeups: SimpleQueue[Context | None] = SimpleQueue()

    def wake(self) -> None:
        if self._wakeups.empty():
            self._wakeups.put(copy_context())

    def run(self) -> None:
        with suppress(_Stopped):
            while (context := self._wakeups.get()) is not None:
                context.run(run_to_completion, self._work())

    def stop(self) -> None:
        self._wakeups.put(None)
        self.join()


class _BlockingQueue(WriteBehind):
    """A WriteBehind whose coroutines block the thread instead of suspending."""

    def start(self) -> None:
        self.reports_at: dict[int, float] = {}
        """The thread that ends the process, with the time at which it reports that it is still waiting."""
        self._stopped = Completion()
        self._writing, self._checking = (
            _Worker("writer", self._write_all),
            _Worker("verifier", self._verify_all),
        )
        self._writing.start()
        self._checking.start()

    def stop(self) -> None:
        self._stopped.complete()
        self._writing.stop()
        self._checking.stop()

    def end_own_turns(self) -> None:
        """Ends the turns of this thread's interrupted calls, which a signal handler's call would wait for."""
        if not (self._order.turns or self._verifying.turns):
            return
        turns = list(self._order.turns) + list(self._verifying.turns)
        for turn in [turn for turn in turns if turn.thread == threading.get_ident()]:
            self._verifying.leave(turn)
            self._end_turn(turn)
            if turn.called is not None:
                turn.called.complete()  # If it goes on waiting, it lines up again.

    def report_unsaved(self) -> None:
        self._report_unsaved()

    def _new_turn(self) -> Turn:
        return Turn(real_time() + self._wait)

    async def _wait_for(self, event: Completion, seconds: float) -> None:
        left = self.reports_at.get(threading.get_ident(), inf) - real_time()
        if left > 0:
            wait_in_thread(event, min(seconds, left))
        elif self.reports_at.pop(threading.get_ident()) and (count := len(self.pending)):
            _log.error("the process ends, and loses %d values of write_behind if it is killed now", count)

    async def _pause(self, seconds: float) -> None:
        wait_in_thread(self._stopped, seconds)
        if self._stopped.is_done:
            raise _Stopped

    async def _write(self, values: Mapping[str, Any]) -> None:
        try:
            copy_context().run(call_sync, self._writer, values)
        except Exception:
            raise
        except BaseException as error:  # It would end the thread.
            raise RuntimeError(f"the writer raised {type(error).__name__}") from error

    def _start_writer(self) -> None:
        self._writing.wake()

    def _start_verifier(self) -> None:
        self._checking.wake()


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
        self._behind = _BlockingQueue(cache, writer, max_pending, max_batch, wait)
        self._process = os.getpid()
        self._is_stopped = False
        self._calls: dict[Any, int] = {}
        """The coroutines of the calls in progress, with their threads."""
        uwsgi.warn_of_fork()
        uwsgi.require_threads("the values of write_behind")
        self._behind.start()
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
        refuse_if_finalizing()
        # A call that a signal handler has interrupted may go on afterwards, and then needs the threads.
        is_nested = any(
            call.cr_running and thread == threading.get_ident() for call, thread in self._calls.copy().items()
        )
        try:
            self._complete(self._behind.close())
        except WrongFunction:
            self._stop()
            raise
        if not is_nested:
            self._stop()

    def _close_at_exit(self) -> None:
        exits.unregister(self._close_at_exit)
        if self.is_running:
            self._behind.reports_at[threading.get_ident()] = real_time() + EXIT_PATIENCE_SECONDS
            try:
                with suppress(DeadlineExceeded, WrongFunction):  # What is lost gets logged.
                    self.close()
            finally:
                if not self._is_stopped:
                    self._behind.report_unsaved()

    def _stop(self) -> None:
        exits.unregister(self._close_at_exit)
        atexit.unregister(self._close_at_exit)
        self._is_stopped = True
        self._behind.stop()

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        if not self.is_running:
            work.close()
            refuse_if_finalizing()
            raise RuntimeError("this WriteBehind is closed")
        self._complete(work)

    def _complete(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            self._calls[work] = threading.get_ident()
            self._behind.end_own_turns()
            run_to_completion(work)
        except BaseException:
            self._behind.end_own_turns()  # The exception may have come from within a `finally`.
            work.close()
            raise
        finally:
            self._calls.pop(work, None)
