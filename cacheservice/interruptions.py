"""Recognizes asynchronous exceptions, such as KeyboardInterrupt and Celery's soft time limit.

Such an interruption can have any class, and appear between any two bytecodes. It is no failure of the code
that it passes through, and must reach the application: broad `except` clauses call `reraise_interruption`.
"""

from __future__ import annotations

import inspect
import signal
from opcode import opname
from traceback import walk_stack
from types import FrameType, TracebackType

_OWN_PACKAGES = ("builtins", "asyncio", "cacheservice")
_SIGNALS = (signal.SIGALRM, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)


def is_interruption(error: BaseException) -> bool:
    """Whether a signal handler has raised the error, or another thread with PyThreadState_SetAsyncExc."""
    if isinstance(error, KeyboardInterrupt):
        return True
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
        if _is_handler(trace.tb_frame):
            return True
    return trace is not None and _was_injected(error, trace)


def reraise_interruption(error: BaseException | None) -> None:
    """Raises the error if it is an interruption."""
    if error is not None and is_interruption(error):
        raise error


def is_in_signal_handler() -> bool:
    """Whether a signal handler is among this function's callers."""
    return any(_is_handler(frame) for frame, _ in walk_stack(inspect.currentframe()))


def _is_own(module: object) -> bool:
    return str(module).partition(".")[0] in _OWN_PACKAGES


def _is_handler(frame: FrameType) -> bool:
    """Whether the function got its caller's frame as an argument, or is installed for a common signal."""
    if _is_own(frame.f_globals.get("__name__")):
        return False
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if rest is not None and isinstance(values.get(rest), tuple):
        arguments += values[rest]
    if frame.f_back is not None and any(argument is frame.f_back for argument in arguments):
        return True
    return any(getattr(signal.getsignal(number), "__code__", None) is frame.f_code for number in _SIGNALS)


def _was_injected(error: BaseException, origin: TracebackType) -> bool:
    """Whether a foreign class without any message has appeared in our own code, and not at a `raise`."""
    frame = origin.tb_frame
    if error.args or type(error).__str__ is not BaseException.__str__:
        return False
    if _is_own(type(error).__module__) or not _is_own(frame.f_globals.get("__name__")):
        return False
    return opname[frame.f_code.co_code[origin.tb_lasti]] != "RAISE_VARARGS"
