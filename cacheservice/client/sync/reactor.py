"""The turns of a CallerLoop: polls its sockets, and runs its callbacks and timers.

It is apart from that class because a compiled class cannot inherit from asyncio's.
"""

from __future__ import annotations

import select
import sys
from asyncio import _set_running_loop
from collections import deque
from contextvars import copy_context
from selectors import EVENT_READ, EVENT_WRITE, SelectorKey
from time import monotonic
from typing import Any, Final

from cacheservice.futures import MAINTENANCE
from cacheservice.interruptions import reraise_interruption

MAX_CALLBACKS: Final = 1_000
"""Maximum number of callbacks between two polls, so that a busy task cannot starve sockets and timers."""
MAX_CATCH_UP_POLLS: Final = 100
_POLLIN: Final[int] = select.POLLIN
_POLLOUT: Final[int] = select.POLLOUT


def has_gevent() -> bool:
    """Whether gevent has replaced threads by greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_object_patched("threading", "Thread")


class Callback:
    """A cheaper asyncio.Handle, with the same attributes."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context")

    def __init__(self, callback: Any, args: Any, context: Any) -> None:
        self._callback = callback
        self._args = args
        self._context = context
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True

    def cancelled(self) -> bool:
        return self._cancelled


class Reactor:
    """Runs `loop`, and is its selector. It uses poll(2), which shares no state with a forked process."""

    def __init__(self, loop: Any, clock: Any = monotonic) -> None:
        """The default argument binds the real clock, in case the application's tests patch it later."""
        monkey = sys.modules.get("gevent.monkey")
        self._poller: Any = (select.poll if monkey is None else monkey.get_original("select", "poll"))()
        self.poll: Any = self._poll_with_gevent if has_gevent() else self._poller.poll
        self.clock = clock
        self.polled_at: float = clock()
        self.timer_at = 0.0
        """No timer is due before this time."""
        self.is_changing = False
        """Whether a thread runs the loop outside poll(2), where an interruption leaves work half done."""
        self.ready: deque[Callback] = deque()
        self._loop = loop
        self._keys: dict[int, Any] = {}
        self._is_sleeping = False
        self._tasks: set[Any] = set()
        self._task_callback: Any = self._on_task_done

    # The interface of selectors.BaseSelector

    def register(self, descriptor: int, events: int, data: object) -> None:
        self._keys[descriptor] = SelectorKey(descriptor, descriptor, events, data)
        self._poller.register(descriptor, _poll_mask(events))

    def modify(self, descriptor: int, events: int, data: object) -> None:
        self.register(descriptor, events, data)

    def unregister(self, descriptor: int) -> None:
        self._poller.unregister(descriptor)
        del self._keys[descriptor]

    def get_key(self, descriptor: int) -> Any:
        return self._keys[descriptor]

    def get_map(self) -> dict[int, Any]:
        return self._keys

    def select(self, _timeout: object) -> list[Any]:
        """Reports nothing: asyncio's own turn only runs the timers."""
        return []

    def close(self) -> None:
        self._keys.clear()

    # Callbacks and tasks

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Callback:
        handle = Callback(callback, args, copy_context() if context is None else context)
        if callback is self._task_callback:  # Nothing else may run after a task was interrupted.
            self.ready.appendleft(handle)
        else:
            self.ready.append(handle)
        return handle

    def add_task(self, task: Any) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._task_callback)

    def _on_task_done(self, task: Any) -> None:
        self._tasks.discard(task)
        if task._exception is not None:  # `exception()` would keep asyncio from logging other errors.
            reraise_interruption(task._exception)

    def has_work(self) -> bool:
        """Whether there is a task or callback that cannot wait for the next call."""
        for task in self._tasks:
            if task.get_name() != MAINTENANCE:
                return True
        self._tasks.clear()
        return bool(self.ready)

    def run_ready(self) -> None:
        """Runs the scheduled callbacks, including those that they schedule."""
        left = MAX_CALLBACKS
        while self.ready and left:
            left -= 1
            handle = self.ready.popleft()
            if not handle._cancelled:
                self._run(handle._context, handle._callback, handle._args)

    def _run(self, context: Any, callback: Any, args: tuple[Any, ...]) -> None:
        try:
            if not args:
                context.run(callback)
            else:
                context.run(callback, *args)
        except BaseException as error:
            reraise_interruption(error)
            if not isinstance(error, SystemExit):  # That is also the result of its task.
                self._loop.call_exception_handler({"message": f"error in {callback!r}", "exception": error})

    # Turns

    def wake(self) -> None:
        """Ends the wait in `turn`, after an addition to `ready` or its `inbox`. Any thread may call this."""
        if self._is_sleeping:
            self._is_sleeping = False
            self._loop._write_to_self()

    def turn(self, seconds: float, inbox: object) -> None:
        """Waits up to `seconds` while `inbox` is empty, then serves sockets and timers."""
        self._is_sleeping = True
        now: float = self.clock()
        if self.ready or inbox or self.timer_at < now:
            seconds = 0.0
        elif self.timer_at < now + seconds:
            seconds = self.timer_at - now
        self._serve_sockets(seconds)
        if self.timer_at <= self.polled_at:
            self._serve_timers()

    def catch_up(self) -> None:
        """Processes the data that has arrived while no thread ran the loop, and only then the timers."""
        for _ in range(MAX_CATCH_UP_POLLS):
            if not self._serve_sockets(0.0):
                break
        if self.timer_at <= self.polled_at:
            self._serve_timers()

    def _serve_timers(self) -> None:
        self.timer_at = self._loop.run_timers()
        self.run_ready()

    def _serve_sockets(self, seconds: float) -> bool:
        _set_running_loop(None)  # Other greenlets and signal handlers run in this thread meanwhile.
        self.is_changing = False
        events: list[tuple[int, int]] = self.poll(seconds * 1_000)
        self.is_changing = True
        _set_running_loop(self._loop)
        self._is_sleeping = False
        self.polled_at = self.clock()
        for descriptor, mask in events:
            if (key := self._keys.get(descriptor)) is not None:
                handles: tuple[Any, Any] = key.data
                reader, writer = handles
                if reader is not None and mask != _POLLOUT:
                    self._run(reader._context, reader._callback, reader._args)
                if writer is not None and mask != _POLLIN and not writer._cancelled:
                    self._run(writer._context, writer._callback, writer._args)
        self.run_ready()
        return bool(events)

    def _poll_with_gevent(self, milliseconds: float) -> Any:
        if milliseconds:
            cooperative = sys.modules["gevent.select"].poll()
            for key in self._keys.values():
                cooperative.register(key.fd, _poll_mask(key.events))
            cooperative.poll(milliseconds)
        return self._poller.poll(0)


def _poll_mask(events: int) -> int:
    return (_POLLIN if events & EVENT_READ else 0) | (_POLLOUT if events & EVENT_WRITE else 0)
