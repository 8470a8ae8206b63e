"""Runs a Client's coroutines in the threads that call them (Schmidt et al., "Leader/Followers", 2000).

1. A caller queues its call. If there is no leader, it becomes the leader: it runs the event loop, and the
   calls of all threads, until its own has ended. Then it wakes a follower to take over.
2. A background thread is one more leader. It exists only while there is work that no thread waits for.
3. A call that is interrupted while it waits is cancelled. An interruption anywhere else may have left any
   state half changed, so the session is discarded, and the next one inherits its loads and abandoned writes.
4. Signal handlers run in the main thread. It therefore leads only while no other thread has a call.

gevent turns threads, locks and polls into those of greenlets, and the same rules apply.
"""

from __future__ import annotations

import asyncio
import os
import threading
from asyncio import _get_running_loop, _set_running_loop
from collections import deque
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from cacheservice.client.batching.router import Router
from cacheservice.client.client import Client
from cacheservice.client.sync import forking
from cacheservice.client.sync.inline_reads import InlineReader
from cacheservice.client.sync.loop import CallerLoop, Work, steps_of
from cacheservice.client.sync.reactor import Reactor
from cacheservice.errors import DeadlineExceeded, OutcomeUnknown
from cacheservice.interruptions import reraise_interruption

CATCH_UP_SECONDS: Final = 0.001
"""Time without a poll after which a leader looks for closed connections, new rings and invalidations."""
IDLE_SECONDS: Final = 10.0
"""Time without a poll after which the session ends: nodes close connections that do not answer pings."""
BACKGROUND_PAUSE_SECONDS: Final = 0.02
"""Interval at which the background thread runs the loop while there are no calls."""
LINGER_SECONDS: Final = 1.0
"""How long the background thread stays after an awaited or cancelled call, for the next one or a response."""
LONGEST_WAIT_SECONDS: Final = 1.0
"""Limit of each wait. It makes up for a wakeup that an interrupted thread has failed to send."""
_RETURNED: Final = object()


class SessionEnded(Exception):
    """The call has not begun, or was only reading or waiting. It must be repeated in a new session."""


class Call:
    """One coroutine, which runs in a copy of its caller's context. It needs no Task, which would cost more.

    With `is_wait`, it only waits for others, for any length of time, and is cancelled if the session stops.
    """

    result: Any = None
    error: BaseException | None = None
    is_done = False
    is_abandoned = False
    coroutine: Any = None
    awaited: asyncio.Future[Any] | None = None
    must_cancel = False
    waited = 0.0
    keys: list[str] | None = None
    """The keys, if the work is a plain read."""
    found: dict[str, bytes] | None = None
    """The encoded values, if the keys were read inline instead of running the work."""
    wakeup: Any = None
    """The lock that a follower waits for."""

    def __init__(self, work: Work, is_wait: bool = False) -> None:
        self.work = work
        self.is_wait = is_wait
        self.context = copy_context()
        self.thread: int | None = threading.get_ident()
        """The thread that waits for the call and can lead; None if there is none."""

    def notify(self) -> None:
        if self.wakeup is not None and self.wakeup.locked():
            with suppress(RuntimeError):  # Another thread was faster.
                self.wakeup.release()

    def cancel(self) -> None:
        """Raises CancelledError in the coroutine, as `Task.cancel` does."""
        awaited, self.awaited = self.awaited, None
        if awaited is not None and not awaited.cancel():
            self.must_cancel = True


class AwaitedCall(Call):
    """A call that a coroutine waits for, in an event loop of its own."""

    def __init__(self, work: Work, is_wait: bool = False) -> None:
        super().__init__(work, is_wait)
        self.ended = asyncio.get_running_loop().create_future()

    def notify(self) -> None:
        with suppress(RuntimeError):  # The loop was closed, and its coroutine with it.
            self.ended.get_loop().call_soon_threadsafe(self._wake)

    def _wake(self) -> None:
        if not self.ended.done():
            self.ended.set_result(None)


def _nothing(_: object) -> Any:
    """The work of a call that never begins, but only lets its thread lead."""


class Session:
    """A Client and its event loop, from the first call until `stop`, a fork, an interruption or idleness.

    Only the leader touches the two. All else is shared through single, atomic operations instead of a lock,
    because a signal handler may raise, fork or make a call between any two lines.
    """

    def __init__(self, client: Client[Any], previous: Session | None = None) -> None:
        """`previous` must have ended."""
        self.client = client
        self.process = os.getpid()
        self.is_stopping = False
        self.has_ended = False
        self._loop = CallerLoop()
        self.reactor: Reactor = self._loop.reactor
        self._router: Router | None = None
        self._reader: InlineReader | None = None
        self._last_thread: int | None = None
        self._previous: Session | None = None
        """The session whose state has yet to be taken over."""
        if previous is not None and previous.process == self.process:
            self._previous = previous._previous or previous
        self._main_thread = threading.main_thread().ident
        self._calls: dict[Call, None] = {}
        """The calls that have not ended, oldest first."""
        self._inbox: deque[Call] = deque()
        """The calls that the leader has to start or cancel."""
        self._leader: dict[None, Call] = {}
        """The leader's call, if any. `setdefault` acquires the role and records its owner in one step."""
        self._closing: asyncio.Task[None] | None = None
        self._background: tuple[threading.Thread, Call] | None = None
        self._has_work = False
        self._lingers_until = 0.0

    def is_led_by_this_thread(self) -> bool:
        """Whether this code runs inside the loop: in a signal handler, a finalizer or a codec, say."""
        leader = self._leader.get(None)
        return leader is not None and leader.thread == threading.get_ident() and self.process == os.getpid()

    def run(self, call: Call) -> None:
        """Returns when the call has ended. Raises only interruptions."""
        try:
            self._calls[call] = None
            self._inbox.append(call)
            while not call.is_done:
                if self._may_lead(call) and self._leader.setdefault(None, call) is call:
                    self._lead(call)
                else:
                    self._follow(call)
            self._hand_over()
        except BaseException:
            call.is_abandoned = True
            if self._leader.get(None) is call:
                del self._leader[None]
            call.thread = None
            self._inbox.append(call)
            self._hand_over()
            raise

    def submit(self, call: Call) -> None:
        """Starts a call without waiting for it."""
        call.thread = None
        self._calls[call] = None
        self._inbox.append(call)
        self._hand_over()

    def stop(self) -> None:
        """Waits for the calls in flight, and closes the client. Inside the loop, it only asks for that."""
        self.is_stopping = True
        if self.process != os.getpid():
            self._disown()
        elif not self.is_led_by_this_thread():
            background = self._background
            self.run(Call(_nothing))
            if background is not None:
                _join(background[0])

    def stop_soon(self) -> None:
        """Stops the session without waiting, as a finalizer must."""
        if self.process == os.getpid():
            self.is_stopping = True
            self._hand_over()

    def _disown(self) -> None:
        """Leaves the connections to the parent process."""
        self._loop.close_sockets()
        forking.forget(self)
        self._background = None
        for call in self._calls.copy():
            if call.thread != threading.get_ident():
                self._finish(call, SessionEnded())
        if not self._leader:
            self.reactor.is_changing = True
            self.run(Call(_nothing))

    # Leaders and followers

    def _may_lead(self, call: Call) -> bool:
        if (len(self._calls) == 1 and not call.is_done) or call.thread != self._main_thread or self.has_ended:
            return True
        return all(other.thread == call.thread or other.is_abandoned for other in self._calls.copy())

    def _follow(self, call: Call) -> None:
        if call.wakeup is None:
            call.wakeup = _held_lock()  # The caller checks again, since nobody could notify it so far.
            return
        self._hand_over()
        if not call.wakeup.acquire(True, LONGEST_WAIT_SECONDS):
            forking.refuse_if_finalizing()
            call.waited += LONGEST_WAIT_SECONDS
            if call.waited >= self.client.timeout and not (self.is_stopping or call.is_wait):
                self._withdraw(call)

    def _withdraw(self, call: Call) -> None:
        """Fails a call that the main thread keeps waiting: its signal handler may wait for this thread."""
        leader = self._leader.get(None)
        if leader is not None and leader.thread == self._main_thread:
            with suppress(ValueError):
                self._inbox.remove(call)
                self._finish(call, DeadlineExceeded("the main thread is blocked inside a call of the cache"))

    def _hand_over(self) -> None:
        """Wakes the leader, or else the next one. Starts and ends the background thread."""
        if self._leader:
            if self._inbox:
                self.reactor.wake()
            return
        for call in self._calls.copy():
            if call.thread is not None and self._may_lead(call):
                call.notify()
                return
        background = self._background
        if self._calls or self._has_work or (self.is_stopping and not self.has_ended):
            if background is None or not background[0].is_alive():
                self._start_background()
            elif self._calls:
                background[1].notify()
        elif background is not None:
            self._background = None
            background[1].notify()
            _join(background[0])
            self._hand_over()  # Another thread may just have counted on it.

    def _start_background(self) -> None:
        forking.refuse_if_finalizing()
        forking.warn_if_uwsgi_will_fork()
        role = Call(_nothing)
        role.thread, role.is_done, role.wakeup = None, True, _held_lock()
        thread = threading.Thread(target=self._work, args=(role,), name="cacheservice", daemon=True)
        self._background = thread, role
        try:
            thread.start()
        except BaseException as error:
            self._background = None
            if not isinstance(error, RuntimeError):
                raise
            reraise_interruption(error.__context__)  # `start` can stumble over its own lock after one.
            if threading.main_thread().is_alive():
                raise  # Otherwise Python is exiting, and `atexit` is about to stop the session.

    def _work(self, role: Call) -> None:
        assert role.wakeup is not None
        role.thread = threading.get_ident()
        while True:
            if self._leader or not any(call.thread is None for call in self._calls.copy()):
                role.wakeup.acquire(timeout=BACKGROUND_PAUSE_SECONDS)
            if (background := self._background) is None or background[1] is not role:
                return
            if self._leader.setdefault(None, role) is role:
                try:
                    self._lead(role)
                finally:
                    self._hand_over()

    # The leader's work

    def _lead(self, call: Call) -> None:
        """Runs the loop in place of the thread's own, if it has one. Then gives up the leader's role."""
        reactor = self.reactor
        outer: asyncio.AbstractEventLoop | None = _get_running_loop()
        task = None if outer is None else asyncio.current_task(outer)
        try:
            if task is not None:
                asyncio._leave_task(task.get_loop(), task)
            if reactor.is_changing or self.has_ended:
                self._end()
            elif self._may_lead(call):
                reactor.is_changing = True
                _set_running_loop(self._loop)
                self._serve(call)
                reactor.is_changing = False
            _restore(outer, task)
        except BaseException:
            try:
                if reactor.is_changing:
                    self._end()
            finally:
                _restore(outer, task)
            raise
        finally:
            del self._leader[None]

    def _serve(self, own: Call) -> None:
        reactor, inbox = self.reactor, self._inbox
        if self._router is None:
            self._open()
        elif (idle := reactor.clock() - reactor.polled_at) > CATCH_UP_SECONDS:
            if idle > IDLE_SECONDS and not self._has_work:
                self.is_stopping = True
            reactor.catch_up()
        while True:
            while inbox:
                call = inbox.popleft()
                if call is not own and not self._may_lead(own):
                    inbox.appendleft(call)
                    break
                self._start(call)
            reactor.run_ready()
            if self.is_stopping and self._wind_down():
                return
            if self._may_leave(own):
                break
            reactor.turn(LONGEST_WAIT_SECONDS, inbox)
            if own.is_done and not self._calls:
                break
        self._has_work = reactor.has_work() or reactor.polled_at < self._lingers_until

    def _may_leave(self, own: Call) -> bool:
        if own.is_done and (background := self._background) is not None and background[1] is own:
            return not any(call.thread is None for call in self._calls.copy())
        return own.is_done or not self._may_lead(own)

    def _open(self) -> None:
        previous = self._previous
        if previous is not None:
            self.client._take_over(previous.client)
        self._router = self.client._router()
        self._reader = InlineReader(self._router, self.client.hot, self.reactor, self.client.timeout)
        if previous is not None and previous._router is not None:
            self._router.take_over(previous._router)
        self._previous = None

    def _start(self, call: Call) -> None:
        if call.thread is None:
            self._lingers_until = self._loop.time() + LINGER_SECONDS
        if call.coroutine is not None:
            call.cancel()
            self.reactor.run_ready()  # It records its abandoned writes before a later call begins.
        elif call.is_abandoned or call.is_done:
            self._finish(call, SessionEnded())
        elif not self.is_stopping:
            is_alone = len(self._calls) == 1 and call.thread == self._last_thread
            self._last_thread = call.thread
            if is_alone and call.keys and self._reader is not None and self._leader.get(None) is call:
                call.found = self._reader.read(call.keys, self._inbox)
            if call.found is None:
                call.context.run(self._step, call)
            else:
                self._finish(call, None)

    def _step(self, call: Call, _: object = None) -> None:
        """Runs the coroutine until it awaits a future, as a Task does."""
        try:
            if call.coroutine is None:
                call.coroutine = steps_of(call, self.client)
            if call.must_cancel:
                call.must_cancel = False
                awaited = call.coroutine.throw(asyncio.CancelledError())
            else:
                awaited = next(call.coroutine, _RETURNED)
        except StopIteration:
            self._finish(call, None)
        except BaseException as error:
            reraise_interruption(error)
            self._finish(call, error)
        else:
            if awaited is _RETURNED:
                self._finish(call, None)
                return
            if awaited is None:  # asyncio.sleep(0)
                awaited = self._loop.create_future()
                awaited.set_result(None)
            awaited._asyncio_future_blocking = False
            call.awaited = awaited
            awaited.add_done_callback(partial(self._step, call), context=call.context)

    def _finish(self, call: Call, error: BaseException | None) -> None:
        if self.is_stopping and isinstance(error, asyncio.CancelledError):
            reason = "another thread was interrupted while it served this call, which may have been executed"
            may_repeat = call.is_wait or call.coroutine is None or call.keys is not None
            error = SessionEnded() if may_repeat else OutcomeUnknown(reason)
        if not call.is_done:
            call.error = error
            call.is_done = True
        self._calls.pop(call, None)
        call.notify()

    def _wind_down(self) -> bool:
        """Closes the client once the running calls are over. Returns whether the session has ended."""
        begun = [call for call in self._calls.copy() if call.coroutine is not None]
        for call in begun:
            if call.is_wait:
                call.cancel()
        if not begun:
            self._closing = self._closing or self._loop.create_task(self.client.close())
            if self._closing.done():
                self._end()
        return self.has_ended

    def _end(self) -> None:
        """Ends all calls and connections at once. It relies on no invariant, and may be repeated."""
        self.is_stopping = True
        loop = self._loop
        if not loop.is_closed():
            _set_running_loop(loop)
            loop.close_sockets()
            for call in self._calls.copy():
                call.cancel()
            if self._router is not None:
                self._router.abandon_all()
                loop.call_soon(self._router.close)
            loop.discard()
        self.has_ended, self._has_work = True, False
        self._inbox.clear()
        for call in self._calls.copy():
            self._finish(call, asyncio.CancelledError())
        forking.forget(self)


def _join(thread: threading.Thread) -> None:
    if thread.is_alive() and thread.ident != threading.get_ident():
        thread.join(LONGEST_WAIT_SECONDS)


def _held_lock() -> Any:
    new_lock: Any = vars(threading)["Lock"]  # gevent replaces it, which compiled code would not notice.
    lock = new_lock()
    lock.acquire()
    return lock


def _restore(loop: asyncio.AbstractEventLoop | None, task: asyncio.Task[Any] | None) -> None:
    """Gives the thread its own event loop and task back."""
    _set_running_loop(loop)
    if task is not None and asyncio.current_task(loop) is None:
        asyncio._enter_task(task.get_loop(), task)
