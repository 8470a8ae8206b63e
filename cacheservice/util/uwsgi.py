"""Support for uWSGI, which forks without Python's hooks, and may run no threads between requests.

A worker can hang at its start if another thread was waiting for the interpreter's lock during the fork.
"""

import logging
import os
import sys
import warnings
from functools import cache
from typing import Any

_FORK_HOOKS = "py-call-uwsgi-fork-hooks"

_log = logging.getLogger(__name__)


def is_master() -> bool:
    """Whether uWSGI forks its workers from this process."""
    uwsgi: Any = sys.modules.get("uwsgi")  # Only uWSGI has this module, and loads it before the application.
    if not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() or uwsgi.mule_id():
        return False
    # Neither a spooler, nor a single process without a master.
    return bool(uwsgi.masterpid() == os.getpid() or (not uwsgi.masterpid() and uwsgi.numproc > 1))


def forks_without_hooks() -> bool:
    """Whether uWSGI will fork this process without the hooks of os.fork."""
    return is_master() and sys.modules["uwsgi"].opt.get(_FORK_HOOKS, b"0") in (b"false", b"off", b"no", b"0")


def warn_of_fork() -> None:
    """Warns of a thread that stays in such a process."""
    if forks_without_hooks():
        warnings.warn(
            "a cache thread runs before uWSGI forks its workers, which can then hang at their start: set the"
            " uWSGI option `lazy-apps = true`, or leave no subscription or write_behind open at import",
            RuntimeWarning,
            stacklevel=1,  # Python then shows it once per process.
        )


def require_threads(work: str) -> None:
    """Logs what to set, once for each kind of work, if threads stand still between requests."""
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        _report_no_threads(work)


@cache
def _report_no_threads(work: str) -> None:
    _log.error("%s wait while this worker is idle: set the uWSGI option `enable-threads = true`", work)
