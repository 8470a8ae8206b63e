"""Lets Ctrl-C end a command whose output nobody reads, as under a pager.

Such a command cannot end in order. A blocked write holds up the event loop that would cancel it, or a thread
that is joined at exit, and Python's last flush blocks again.
"""

import os
import select
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_STDOUT, _STDERR = 1, 2


def exit_if_output_blocks(number: int) -> None:
    """Exits at once, with the code for this signal, if standard output or error accepts nothing more."""
    poller = select.poll()
    for descriptor in (_STDOUT, _STDERR):
        poller.register(descriptor, select.POLLOUT)
    if len(poller.poll(0)) < 2:
        os._exit(128 + number)


@contextmanager
def interruptible_output() -> Iterator[None]:
    """Calls `exit_if_output_blocks` before the present handler of SIGINT."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def handle(number: int, frame: FrameType | None) -> None:
        exit_if_output_blocks(number)
        handler(number, frame)

    signal.signal(signal.SIGINT, handle)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
