"""An event loop without a thread of its own: a thread that waits for a result runs it, turn by turn."""

from __future__ import annotations

import asyncio
import math
import selectors
import socket
import threading
from collections.abc import Callable, Coroutine, Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, cast

from cacheservice.client.client import Client
from cacheservice.client.sync.reactor import Reactor
from cacheservice.interruptions import is_in_signal_handler, reraise_interruption

Work = Callable[[Client[Any]], Coroutine[Any, Any, Any]]

_WORK = "cacheservice call"
MAX_DISCARD_TURNS = 100
READ_BYTES = 120 * 1024
"""Size of each socket read. Python allocates it every time, from 128 KiB on with extra system calls."""


class CallerLoop(asyncio.SelectorEventLoop):
    """asyncio's transports, TLS, tasks and timers, run by one thread at a time.

    `run_until_complete` would cost more than a call of the cache, and cannot run inside another loop. Unlike
    asyncio, this loop lets every interruption propagate from callbacks and tasks to the running thread.
    """

    # The private parts of the base class that this one uses.
    _scheduled: list[asyncio.TimerHandle]
    _transports: Mapping[int, Any]
    _run_once: Any
    _csock: socket.socket | None

    def __init__(self) -> None:
        self.reactor = reactor = Reactor(self)
        self._is_discarded = False
        # Each call uses these methods, and these replacements run without the interpreter.
        vars(self).update(
            time=reactor.clock,
            call_soon=reactor.call_soon,
            create_future=partial(asyncio.Future, loop=self),
            get_debug=bool,
        )
        super().__init__(cast("selectors.BaseSelector", reactor))

    def __del__(self) -> None:
        """Does nothing: an interruption may have left the loop half built, and sockets close themselves."""

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        handle = self.call_soon(callback, *args, context=context)
        self.reactor.wake()
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        self.reactor.timer_at = min(self.reactor.timer_at, when)
        return super().call_at(when, callback, *args, context=context)

    def run_timers(self) -> float:
        """Runs the timers that are due. Returns the time of the next one."""
        self._run_once()
        return self._scheduled[0].when() if self._scheduled else math.inf

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, **options)
        self.reactor.add_task(task)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._is_discarded:
            reraise_interruption(context.get("exception"))
            super().call_exception_handler(context)

    def _write_to_self(self) -> None:
        try:
            if (waker := self._csock) is not None:
                waker.send(b"\0")
        except OSError as error:  # The socket is full or closed.
            reraise_interruption(error)

    def _make_socket_transport(self, *args: Any, **options: Any) -> Any:
        transport = super()._make_socket_transport(*args, **options)  # type: ignore[misc]
        transport.max_size = READ_BYTES
        return transport

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Resolves the name in a thread, so that timeouts apply. The thread ends with the lookup."""
        if not threading.main_thread().is_alive():  # Executors refuse work during `atexit`.
            return socket.getaddrinfo(host, port, **options)
        resolver = ThreadPoolExecutor(1, "cacheservice resolver")
        found = resolver.submit(socket.getaddrinfo, host, port, **options)
        resolver.shutdown(wait=False)
        try:
            return await asyncio.wrap_future(found)
        finally:
            resolver.shutdown(wait=found.done())

    def close_sockets(self) -> None:
        """Closes this process's descriptors of all connections, without sending anything."""
        for transport in list(self._transports.values()):
            if transport._sock is not None:
                with suppress(OSError):
                    transport._sock.close()

    def discard(self) -> None:
        """Aborts all connections and tasks, whatever state they are in, and closes the loop."""
        self._is_discarded = True
        for _ in range(MAX_DISCARD_TURNS):
            for transport in list(self._transports.values()):
                self.call_soon(transport.abort)
            for task in asyncio.all_tasks(self):
                task.cancel()
            with suppress(KeyboardInterrupt):  # Tasks pass on the one that the thread is about to raise.
                self.reactor.run_ready()
            if not (self.reactor.ready or asyncio.all_tasks(self)):
                break
        self.close_sockets()
        self.close()


async def in_task(work: Work, client: Client[Any]) -> Any:
    """Runs `work` in a Task, which `asyncio.timeout` and the application's coroutines may need."""
    return await asyncio.create_task(work(client), name=_WORK)


def refuse_inside_work() -> None:
    """Raises RuntimeError in a coroutine of `in_task`, where a blocking call would hold up all threads."""
    task = asyncio._get_running_loop() and asyncio.current_task()
    if task and task.get_name() == _WORK and not is_in_signal_handler():
        raise RuntimeError("a SyncClient must not be used within one of its own calls")


def steps_of(call: Any, client: Client[Any]) -> Generator[Any, None, None]:
    """Yields the futures that `call.work` awaits, and stores its result, which saves a StopIteration."""
    call.result = yield from call.work(client).__await__()
