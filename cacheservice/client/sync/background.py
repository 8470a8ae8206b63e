"""Background thread with an event loop and a client, shared by all threads of a process."""

from __future__ import annotations

import _thread
import asyncio
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Generic, TypeVar
from weakref import WeakMethod

from cacheservice.client.client import Client
from cacheservice.client.sync import forking
from cacheservice.client.sync.direct_reads import DirectReader
from cacheservice.greenlets import Gate, GreenletGate, RealThread, is_patched, refuse_eventlet

try:
    from uvloop import new_event_loop
except ModuleNotFoundError:
    from asyncio import new_event_loop  # type: ignore[assignment]

T = TypeVar("T")

_LAST_EVENTS_SECONDS = 0.05


class Interrupted(Exception):
    """The connections were closed while the call waited for another caller's load. It must be retried."""


class ThreadCall(Generic[T]):
    """A call that a thread makes and waits for. It runs in a copy of the thread's context.

    With `is_wait`, the call only waits for values that others are loading, which can take any time. It then
    ends with Interrupted if the connections are closed.
    """

    __slots__ = ("_error", "_finished", "_result", "context", "is_wait", "start")

    def __init__(
        self, start: Callable[[Client[Any]], Coroutine[Any, Any, T]], *, is_wait: bool = False
    ) -> None:
        self.start = start
        self.is_wait = is_wait
        self.context = copy_context()
        self._finished: Gate
        if is_patched():
            self._finished = GreenletGate()
        else:
            self._finished = threading.Lock()
            self._finished.acquire()
        self._result: T | None = None
        self._error: BaseException | None = None

    def result(self) -> T:
        """Waits for the result. Raises the call's exception."""
        self._finished.acquire()
        if self._error is not None:
            raise self._error
        return self._result  # type: ignore[return-value]

    def finish(self, task: asyncio.Task[T]) -> None:
        try:
            self._result = task.result()
        except asyncio.CancelledError as error:
            self._error = Interrupted() if self.is_wait else error
        except BaseException as error:
            self._error = error
        self._finished.release()


class AwaitedCall(ThreadCall[T]):
    """A call that a coroutine waits for, in an event loop of its own."""

    __slots__ = ("_ended", "_loop")

    def __init__(
        self, start: Callable[[Client[Any]], Coroutine[Any, Any, T]], *, is_wait: bool = False
    ) -> None:
        super().__init__(start, is_wait=is_wait)
        self._loop = asyncio.get_running_loop()
        self._ended = self._loop.create_future()

    async def wait(self) -> T:
        await self._ended
        return self.result()

    def finish(self, task: asyncio.Task[T]) -> None:
        super().finish(task)
        with suppress(RuntimeError):  # The loop was closed, and its coroutine with it.
            self._loop.call_soon_threadsafe(self._wake)

    def _wake(self) -> None:
        if not self._ended.done():
            self._ended.set_result(None)


async def _raise(error: BaseException) -> None:
    raise error


class Background:
    """Runs calls of many threads on one event loop. Calls that arrive while it is busy start together."""

    def __init__(self, client: Client[Any], previous: Background | None = None) -> None:
        """Starts the thread. It takes over the loads that this process's threads began with `previous`."""
        refuse_eventlet()
        forking.warn_if_uwsgi_will_fork()
        self._client = client
        self._process = os.getpid()
        flights = client.loads, client.collection_loads
        self._loads = [flight.in_flight for flight in flights]
        self.reconnect: WeakMethod[Callable[[], object]] | None = None
        """The SyncClient's method that replaces this instance once it has stopped."""
        self._lock = threading.RLock()
        """Reentrant, because a signal handler may fork the process while its thread begins a call."""
        self._waiting: deque[ThreadCall[Any]] = deque()
        self._is_woken = False
        self._is_beginning = False
        """Whether a call is between the lines of `begin` that wake the event loop."""
        self._is_stopped = False
        self._in_flight: set[asyncio.Task[Any]] = set()
        self._waits: set[asyncio.Task[Any]] = set()
        """Calls in flight that may wait for any length of time."""
        self._loop = new_event_loop()
        self._stopping = asyncio.Event()
        self._direct = (
            DirectReader(client, self._loop) if client.allows_direct_reads and not is_patched() else None
        )
        if previous is not None and previous._process == self._process:
            for flight, loads in zip(flights, previous._loads, strict=True):
                flight.take_over(list(loads.values()), self._loop)
        self._thread_id = 0
        new_thread = RealThread if is_patched() else threading.Thread
        self._thread = new_thread(target=self._work, name="cacheservice", daemon=True)
        self._thread.start()

    @property
    def is_stopped(self) -> bool:
        """Whether the background thread is gone or stopping, so that calls need a new instance.

        This includes a fork that bypassed Python's hooks, as in uWSGI, and interpreter shutdown.
        """
        return self._is_stopped or self._process != os.getpid() or sys.is_finalizing()

    def read(self, keys: list[str]) -> list[bytes | None] | None:
        """Reads the keys in the calling thread if no other call is in flight. Returns None if it cannot."""
        if self._direct is None or self._in_flight or self._waiting or self.is_stopped:
            return None
        return self._direct.read(keys)

    def begin(self, call: ThreadCall[Any]) -> bool:
        """Starts the call. Returns False if this instance has been stopped.

        Raises RuntimeError when called from the background thread, which would wait for itself.
        """
        if _thread.get_ident() == self._thread_id:
            raise RuntimeError("a SyncClient must not be used within one of its own calls")
        with self._lock:
            if self.is_stopped:
                return False
            self._waiting.append(call)
            # A signal handler or finalizer may interrupt the next lines with a nested call, or abort them
            # with an exception. So a later call does not rely on them to wake the loop.
            is_inside, self._is_beginning = self._is_beginning, True
            if is_inside or not self._is_woken:
                self._is_woken = True
                with suppress(RuntimeError):  # A fork has closed the loop.
                    self._loop.call_soon_threadsafe(self._begin_waiting)
            self._is_beginning = is_inside
            if self.is_stopped and call in self._waiting:
                # A signal handler has forked the process since the first line, too late for this call.
                self._waiting.remove(call)
                return False
        return True

    def stop(self) -> None:
        """Waits for the calls in flight, closes the client, and ends the thread."""
        self.stop_soon()
        if self._process == os.getpid() and not sys.is_finalizing():
            self._thread.join()

    def resume(self) -> None:
        """Starts a successor if threads are running loaders, whose leases have to be renewed."""
        if any(self._loads) and self.reconnect is not None and (reconnect := self.reconnect()):
            reconnect()

    def stop_soon(self) -> None:
        """Asks the background thread to stop, without waiting for it."""
        if self.is_stopped:
            # After a fork, the lock may be held by a thread that does not exist in this process.
            return
        with self._lock:
            if not self.is_stopped:
                self._is_stopped = True
                self._loop.call_soon_threadsafe(self._stopping.set)

    def _begin_waiting(self) -> None:
        self._is_woken = False
        while self._waiting:
            call = self._waiting.popleft()
            task = self._start(call)
            self._in_flight.add(task)
            task.add_done_callback(self._in_flight.discard)
            if call.is_wait:
                self._waits.add(task)
                task.add_done_callback(self._waits.discard)
            task.add_done_callback(call.finish)

    def _start(self, call: ThreadCall[Any]) -> asyncio.Task[Any]:
        try:
            return self._loop.create_task(call.start(self._client), context=call.context)
        except BaseException as error:
            # The caller has passed wrong arguments, or a function that is not async.
            return self._loop.create_task(_raise(error), context=call.context)

    def _work(self) -> None:
        self._thread_id = _thread.get_ident()
        running = self._loop.create_task(self._run())
        try:
            while not running.done():
                # SystemExit in a call stops the event loop. It is meant for the caller, who gets it, too.
                with suppress(SystemExit, KeyboardInterrupt):
                    self._loop.run_until_complete(running)
        finally:
            self._loop.close()
            forking.forget(self)
            # gRPC's threads live as long as anything refers to a channel.
            del self._client

    async def _run(self) -> None:
        async with self._client:
            await self._stopping.wait()
            self._begin_waiting()
            for wait in self._waits:
                wait.cancel()
            if self._in_flight:
                await asyncio.wait(self._in_flight)
            if self._direct is not None:
                self._direct.close()
        # gRPC still uses the loop for a moment, to report the end of all calls.
        await asyncio.sleep(_LAST_EVENTS_SECONDS)
