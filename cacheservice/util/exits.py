"""Callbacks for the end of the process. The children of Celery and multiprocessing skip those of `atexit`."""

import atexit
import os
import sys
from collections.abc import Callable
from functools import cache

_callbacks: dict[Callable[[], object], int] = {}
"""Each callback with the id of the process that has registered it."""


def register(callback: Callable[[], object]) -> None:
    """Has the callback called once when this process ends, after earlier ones. A fork inherits none."""
    _callbacks[callback] = process = os.getpid()
    _install_hooks(process)


def unregister(callback: Callable[[], object]) -> None:
    _callbacks.pop(callback, None)


def run(**_: object) -> None:
    """Calls the callbacks, also those that they register. Raises an exception only after the last."""
    failure = None
    while _callbacks:
        for callback in _callbacks.copy():
            try:
                if _callbacks.pop(callback, None) == os.getpid():
                    callback()
            except BaseException as error:  # A parent that loses patience sends a signal.
                failure = failure or error
    if failure is not None:
        raise failure


@cache
def _install_hooks(_process: int) -> None:
    """Imports nothing: whatever has started this process is loaded already."""
    atexit.register(run)
    if signal := getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None):
        signal.connect(run)
    if util := sys.modules.get("multiprocessing.util"):

        def add_finalizer(callback: Callable[[], object]) -> None:
            util.Finalize(None, callback, exitpriority=100)  # Before its queues close, which logging may use.

        add_finalizer(run)
        util.register_after_fork(run, add_finalizer)  # A fork server's child drops those of its imports.
