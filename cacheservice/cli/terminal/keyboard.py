"""Lets a full-screen command end when q is pressed."""

import asyncio
import os
import signal
import termios
import tty
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

_STDIN, _STDOUT = 0, 1


async def until_quit(work: Coroutine[Any, Any, None]) -> None:
    """Runs `work`. In the foreground of a terminal, q or SIGTERM cancels it, and the terminal is restored."""
    if not _owns_terminal():
        await work
        return
    loop, task = asyncio.get_running_loop(), asyncio.create_task(work)

    def read_keys() -> None:
        with suppress(OSError):  # The terminal was closed.
            if (keys := os.read(_STDIN, 64)) and b"q" not in keys.lower():
                return
        loop.remove_reader(_STDIN)
        task.cancel()

    modes = termios.tcgetattr(_STDIN)
    try:
        tty.setcbreak(_STDIN)
        loop.add_reader(_STDIN, read_keys)
        loop.add_signal_handler(signal.SIGTERM, task.cancel)
        with suppress(asyncio.CancelledError):
            await task
    finally:
        loop.remove_reader(_STDIN)
        with suppress(termios.error):
            termios.tcsetattr(_STDIN, termios.TCSANOW, modes)


def _owns_terminal() -> bool:
    """False in a background job, and in a pipe to a pager, which reads the keyboard itself."""
    try:
        return os.isatty(_STDOUT) and os.tcgetpgrp(_STDIN) == os.getpgrp()
    except OSError:
        return False
