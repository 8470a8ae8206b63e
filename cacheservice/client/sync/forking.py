"""Keeps clients usable in both processes after os.fork.

Threads do not exist in the child, and whatever they were doing is never finished. So clients stop theirs and
close their connections before the fork, and open them again when needed.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import warnings
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

_FORK_HOOKS = "py-call-uwsgi-fork-hooks"


class Connected(Protocol):
    def stop(self) -> None:
        """Waits for calls in flight, then closes all connections."""
        ...

    def is_led_by_this_thread(self) -> bool:
        """Whether another thread's `stop` would wait for this one."""
        ...


gate = threading.RLock()
"""Held while connections are opened, and while the process forks.

Reentrant, because a signal handler may fork the process while its thread opens or closes connections.
"""
_connected: set[Connected] = set()


def opening() -> AbstractContextManager[object]:
    """Returns `gate`, except to a finalizer or signal handler amid a call, which its holder may wait for."""
    return nullcontext() if any(each.is_led_by_this_thread() for each in list(_connected)) else gate


def opened(connected: Connected) -> None:
    """Registers a client whose connections must be closed before a fork. Call it within `opening`."""
    _connected.add(connected)


def forget(connected: Connected) -> None:
    """Unregisters a client that has stopped. The caller need not hold the gate."""
    _connected.discard(connected)


def refuse_if_finalizing() -> None:
    """Raises RuntimeError during interpreter shutdown, when waiting for a thread would hang."""
    if sys.is_finalizing():
        raise RuntimeError(
            "Python is shutting down and has ended the threads of the SyncClient:"
            " make this call before the program ends, not in `__del__`"
        )


def refuse_eventlet() -> None:
    """Raises RuntimeError after eventlet's monkey_patch(), which removes `select.poll`."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise RuntimeError("a SyncClient cannot work after eventlet's monkey_patch(): use threads or gevent")


def warn_if_uwsgi_will_fork() -> None:
    """Warns before a thread is started in a process that uWSGI will fork without the hooks of os.fork."""
    uwsgi: Any = sys.modules.get("uwsgi")  # Only uWSGI has this module, and loads it before the application.
    if not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() or uwsgi.mule_id():
        return
    if uwsgi.masterpid() != os.getpid() and (uwsgi.masterpid() or uwsgi.numproc == 1):
        return  # A spooler, or a single process without a master.
    if uwsgi.opt.get(_FORK_HOOKS, b"false") in (b"false", b"off", b"no", b"0"):
        warnings.warn(
            "the cache starts a thread before uWSGI forks its workers, which can then hang: set the"
            f" uWSGI option `{_FORK_HOOKS} = true` or `lazy-apps = true`, or do not use the cache at import",
            RuntimeWarning,
            stacklevel=1,  # Python then shows it once per process.
        )


def _close_all() -> None:
    """Closes the connections of all blocking clients in this process."""
    stopped: set[Connected] = set()
    while left := _connected - stopped:  # Calls in flight may open further ones.
        stopped |= left
        for connected in left:
            connected.stop()


def _before_fork() -> None:
    gate.acquire()
    _close_all()


def _after_fork_in_parent() -> None:
    gate.release()


def _after_fork_in_child() -> None:
    """Replaces the lock, whose holder may not exist in the child process."""
    global gate
    gate = threading.RLock()
    _close_all()  # A signal handler that forks amid a call could not close that client.


def _at_exit() -> None:
    with gate:
        _close_all()


atexit.register(_at_exit)
os.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
)
