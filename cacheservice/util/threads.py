"""Starts threads where Python may refuse them."""

import sys
import threading
from collections.abc import Callable

from cacheservice.util import uwsgi


def try_start_thread(
    work: Callable[[], object], name: str, *, in_master: bool = False
) -> threading.Thread | None:
    """Runs `work` in a daemon thread. Returns None if Python starts none, so that the caller has to do it.

    Python runs none while it destroys the modules, and the system may have none left.
    uWSGI's master gets one only with `in_master`, by which the caller undertakes to end it before the fork.
    """
    if sys.is_finalizing() or (uwsgi.is_master() and not in_master):
        return None
    thread = threading.Thread(target=work, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        if thread in threading.enumerate() or thread.ident is not None:
            raise  # The thread has started, and a signal handler has raised this.
        return None
    return thread
