"""Support for gevent: real threads, and ways to wait for them without blocking other greenlets.

gevent replaces `threading.Thread` by greenlets. An event loop in a greenlet would never let the others run,
so it gets a real thread.
"""

import select
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, Protocol

from cacheservice.util.threads import try_start_thread

JOIN_SECONDS = 1.0


class Gate(Protocol):
    """A lock that is already held, and is released once, by another thread."""

    def acquire(self) -> object: ...

    def release(self) -> None: ...


def is_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_object_patched("threading", "Thread")


def is_gevent_timeout(error: BaseException) -> bool:
    """Whether this is the usual timeout of a query under gevent, which is no Exception."""
    return isinstance(error, getattr(sys.modules.get("gevent"), "Timeout", ()))


def refuse_eventlet() -> None:
    """Raises RuntimeError if eventlet has replaced threads: calls would wait for one that never runs."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise RuntimeError("a SyncClient cannot work after eventlet's monkey_patch(): use threads or gevent")


class GreenletGate:
    """A gate that opens when it is released. Only greenlets of the thread that created it can wait for it."""

    def __init__(self) -> None:
        self._opened: Any = import_module("gevent.event").Event()
        self._watcher: Any = import_module("gevent").get_hub().loop.async_()
        self._watcher.start(self._opened.set)

    def acquire(self) -> None:
        try:
            self._opened.wait()
        finally:
            self._watcher.stop()
            self._watcher.close()

    def release(self) -> None:
        self._watcher.send()


class _GreenletPoll:
    """A `select.poll` for any thread. One of gevent's belongs to the hub of the thread that created it."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}
        self.register = self.modify = self._events.__setitem__
        self.unregister = self._events.__delitem__

    def poll(self, milliseconds: int | None) -> list[tuple[int, int]]:
        poll = select.poll()
        for descriptor, events in self._events.copy().items():
            poll.register(descriptor, events)
        return poll.poll(milliseconds)


def new_poll() -> Any:
    """Returns a `select.poll` that threads may use in turns, also those of gevent's thread pool."""
    return _GreenletPoll() if "gevent.monkey" in sys.modules else select.poll()


class RealThread:
    """Runs `work` in a thread of the system. Then ends that thread's hub, with its descriptors and pool."""

    def __init__(self, work: Callable[[], object]) -> None:
        self._alive = unpatched("allocate_lock")()
        self._alive.acquire()
        unpatched("start_new_thread")(self._run, (work,))

    def _run(self, work: Callable[[], object]) -> None:
        try:
            try:
                work()
            finally:
                import_module("gevent").get_hub().destroy()
        finally:
            self._alive.release()

    def is_alive(self) -> bool:
        return bool(self._alive.locked())

    def join(self) -> None:
        """Waits for the end of the hub, for up to JOIN_SECONDS. It blocks the caller's other greenlets.

        A process aborts if Python shuts down while another thread is inside a greenlet.
        """
        if self._alive.acquire(True, JOIN_SECONDS):
            self._alive.release()


def thread_starter() -> Callable[[Callable[[], object]], object]:
    """Returns a function by which any thread can start a thread for this one; under gevent, a greenlet."""
    if not is_patched():
        return partial(try_start_thread, name="cacheservice callback", in_master=True)
    gevent = import_module("gevent")
    return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)


def unpatched(name: str) -> Any:
    """Returns a function of the module `_thread` as it was before gevent replaced it."""
    if is_patched():
        return import_module("gevent.monkey").get_original("_thread", name)
    return getattr(import_module("_thread"), name)
