"""Exits on SIGTERM and SIGINT during startup, until a command installs its own handlers.

The kernel drops signals for process 1 of a container unless it has a handler for them. This module is loaded
before all others, so it must import next to nothing.
"""

import os
import signal

_SERVERS = ("serve", "cluster")
"""Commands for which a signal is the normal way to end."""


def exit_on_signals(command: str = "") -> None:
    """Installs signal handlers that exit at once: with code 0 for servers, else with 128 + the signal."""
    if command in _SERVERS:
        for number in (signal.SIGTERM, signal.SIGINT):
            # An exception could be swallowed by the import in progress, and there is nothing to clean up yet.
            signal.signal(number, lambda *_: os._exit(0))
    elif os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
