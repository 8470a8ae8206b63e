"""Handling of SIGTERM and SIGINT: the first signal starts a graceful shutdown, and later ones are ignored."""

import asyncio
import signal
import sys
from collections.abc import Callable

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def on_stop_signal(stop: Callable[[], None]) -> None:
    """Calls `stop` in the running loop at the first signal, and ignores all later ones.

    It does not use the loop's own signal handlers: the loop removes them when it closes, and another signal
    would then kill the process.
    """
    loop = asyncio.get_running_loop()

    def handle_signal(*_: object) -> None:
        for number in _STOP_SIGNALS:
            # Not SIG_IGN: a child process that is started next would inherit it, and miss its own SIGTERM.
            signal.signal(number, lambda *_: None)
        if not loop.is_closed():
            loop.call_soon_threadsafe(stop)

    # A loop without any signal handler may sleep through a signal, so register a dummy handler.
    loop.add_signal_handler(signal.SIGURG, lambda: None)
    # Repeated signals may fill the loop's wakeup socket. Python would print a traceback for each further one.
    signal.set_wakeup_fd(signal.set_wakeup_fd(-1), warn_on_full_buffer=False)
    for number in _STOP_SIGNALS:
        signal.signal(number, handle_signal)


def ignore_stop_signals() -> None:
    """Ignores SIGTERM and SIGINT, even during interpreter shutdown. Start no child process afterwards."""
    report = sys.unraisablehook

    def report_others(unraisable: sys.UnraisableHookArgs) -> None:
        # CPython prints a traceback for a signal that arrives while its handler is replaced (bpo-43406).
        if "ignored due to race condition" not in str(unraisable.exc_value):
            report(unraisable)

    sys.unraisablehook = report_others
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
