"""Tells the exception of a signal handler from an error of the code that the signal has interrupted.

Time limits, such as Celery's, are ordinary exceptions of any class. Only the traceback shows their origin.
"""

import inspect
import signal
from itertools import pairwise
from traceback import walk_tb
from types import FrameType

_STANDARD_SIGNALS = range(1, 32)
_MAX_HANDLER_FRAMES = 16
"""How deep below a handler its exception may be raised. Nested loaders each look at the same traceback."""


def raise_if_interrupted(error: BaseException) -> None:
    """Raises the exception of a signal handler if `error` is one, or wraps one.

    Call it first in an `except` clause that would hide or replace `error`.
    """
    interruption = interruption_in(error)
    if interruption is not None:
        raise interruption


def interruption_in(error: BaseException) -> BaseException | None:
    """Returns the exception of a signal handler that has led to `error`, which was just caught."""
    catcher = error.__traceback__.tb_frame if error.__traceback__ else None
    installed = {id(getattr(signal.getsignal(number), "__code__", None)) for number in _STANDARD_SIGNALS}
    seen: set[int] = set()
    link: BaseException | None = error
    while link is not None and id(link) not in seen:
        seen.add(id(link))
        frames = [frame for frame, _ in walk_tb(link.__traceback__) if frame is not catcher]
        # The chain also has the exception that the application was already handling when it called.
        has_handler = any(_is_handler(frame, installed) for frame in frames[-_MAX_HANDLER_FRAMES:])
        if has_handler and (link is error or _is_called_by(frames[0], catcher)):
            return link
        link = link.__cause__ or link.__context__
    return None


def _is_handler(frame: FrameType, installed: set[int]) -> bool:
    """Whether the function got a number and the interrupted frame, or is installed as a handler.

    Neither suffices: a handler may delete its arguments, or restore its predecessor before it raises.
    """
    names, variadic, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if variadic and type(values.get(variadic)) is tuple:
        arguments += values[variadic]
    if frame.f_back and any(type(one) is int and other is frame.f_back for one, other in pairwise(arguments)):
        return True
    return id(frame.f_code) in installed


def _is_called_by(frame: FrameType | None, caller: FrameType | None) -> bool:
    while frame is not None and frame is not caller:
        frame = frame.f_back
    return frame is not None
