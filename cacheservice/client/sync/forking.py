"""Keeps clients usable in both processes after os.fork.

Threads do not exist in the child, and whatever they were doing is never finished. So clients stop theirs and
close their connections before the fork, and open them again when needed.
"""

import atexit
import os
import sys
import threading
from typing import Protocol

from cacheservice.util import exits


class Connected(Protocol):
    def stop(self) -> None:
        """Waits for calls in flight, then closes all connections."""
        ...

    def resume(self) -> None:
        """Connects again in the parent of a fork, if some work cannot wait for the next call."""
        ...


gate = threading.RLock()
"""Held while connections are opened or closed, and while the process forks.

Reentrant, because a signal handler may fork the process while its thread opens or closes connections.
"""
_connected: set[Connected] = set()
_paused: list[Connected] = []
"""The clients that were stopped for the current fork."""


def opened(connected: Connected) -> None:
    """Registers a client whose connections must be closed before a fork. The caller must hold `gate`."""
    _connected.add(connected)


def close(connected: Connected) -> None:
    """Closes a client's connections, so that a fork need not. The caller must hold `gate`."""
    _connected.discard(connected)
    connected.stop()


def forget(connected: Connected) -> None:
    """Unregisters an object that has stopped by itself. The caller need not hold the gate."""
    _connected.discard(connected)


def refuse_if_finalizing() -> None:
    """Raises RuntimeError during interpreter shutdown, when waiting for a thread would hang."""
    if sys.is_finalizing():
        raise RuntimeError(
            "Python is shutting down and has ended the threads of the SyncClient:"
            " make this call before the program ends, not in `__del__`"
        )


def _close_all() -> None:
    """Closes the connections of all blocking clients in this process."""
    while _connected:
        _connected.pop().stop()


def _before_fork() -> None:
    gate.acquire()
    _paused.extend(_connected)
    _close_all()


def _after_fork_in_parent() -> None:
    try:
        while _paused:
            _paused.pop().resume()
    finally:
        gate.release()


def _after_fork_in_child() -> None:
    """Replaces the lock, whose holder may not exist in the child process."""
    global gate
    gate = threading.RLock()
    _paused.clear()


def _at_exit() -> None:
    exits.run()  # For what the application's own exit handlers have left.
    with gate:
        _close_all()


atexit.register(_at_exit)
os.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
)
