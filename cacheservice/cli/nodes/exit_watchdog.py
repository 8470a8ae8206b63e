"""Ends the process of a stopped node if threads keep it alive.

Both asyncio and the interpreter join executor threads at exit, and one in fsync(2) may never return.
"""

import logging
import os
import threading
import time
from typing import Final

from cacheservice.cli.nodes.log import detach_stderr

_log = logging.getLogger(__name__)

GRACE_SECONDS: Final = 3.0
_STEPS: Final = 30
"""The wait has steps, so that a pause of the whole process does not use it up."""


def start_exit_watchdog(code: int, error: Exception | None = None) -> None:
    """Exits with `code` if threads remain after GRACE_SECONDS, and logs the `error` that stopped the node."""
    threading.Thread(target=_watch, args=(code, error), name="exit watchdog", daemon=True).start()


def _watch(code: int, error: Exception | None) -> None:
    for _ in range(_STEPS):
        time.sleep(GRACE_SECONDS / _STEPS)
    if all(thread.daemon or thread is threading.main_thread() for thread in threading.enumerate()):
        return
    if error is not None:
        _log.error("%s", error)
    _log.error(
        "threads are still blocked %g s after the node has stopped; exiting without them, as in a crash. "
        "Check whether the disk of data_dir hangs",
        GRACE_SECONDS,
    )
    detach_stderr().finish()
    os._exit(code)
