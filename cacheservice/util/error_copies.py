"""Copies of an exception that has to reach several callers.

Each `raise` adds frames to the traceback of the exception object, and handlers add notes and attributes. An
object that many callers raise would collect the frames, and so the local variables, of all of them.
"""

import copy
from contextlib import suppress
from types import BuiltinFunctionType, MemberDescriptorType
from typing import TypeVar

Error = TypeVar("Error", bound=BaseException)

MAX_CAUSES = 16
"""Maximum length of the chain of causes that `detached` keeps."""


def copy_error(error: Error) -> Error:
    """Returns a shallow copy of the error with its class, attributes, cause and traceback so far.

    If the class allows no copy, returns the error itself with its traceback cleared, which keeps it bounded.
    """
    copied = _copy(error)
    if copied is None:
        return error.with_traceback(None)
    for name in ("__cause__", "__context__", "__suppress_context__"):
        object.__setattr__(copied, name, getattr(error, name))
    return copied.with_traceback(error.__traceback__)


def detached(error: BaseException, causes: int = MAX_CAUSES) -> BaseException | None:
    """Returns a copy of the error and its causes without tracebacks, which would keep variables alive.

    Returns None if the class allows no copy.
    """
    copied = _copy(error)
    if copied is not None and error.__cause__ is not None and causes:
        object.__setattr__(copied, "__cause__", detached(error.__cause__, causes - 1))
    return copied


def _copy(error: Error) -> Error | None:
    for create in (_uninitialized, copy.copy):
        with suppress(Exception):
            copied = create(error)
            if copied is not error and type(copied) is type(error):
                _copy_state(error, copied)
                return copied
    return None


def _uninitialized(error: Error) -> Error:
    """Creates an instance without the constructors of Python classes, whose parameters need not be `args`."""
    kind = type(error)
    constructors = (vars(base).get("__new__") for base in kind.__mro__)
    builtin = next(new for new in constructors if isinstance(new, BuiltinFunctionType))
    arguments = (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else error.args
    created: Error = builtin(kind, *arguments)
    return created


def _copy_state(error: BaseException, copied: BaseException) -> None:
    object.__setattr__(copied, "args", error.args)
    vars(copied).update(vars(error))
    if isinstance(notes := vars(error).get("__notes__"), list):
        vars(copied)["__notes__"] = list(notes)
    # Slots, and the fields of classes written in C, such as errno.
    for kind in type(error).__mro__:
        for member in vars(kind).values():
            if isinstance(member, MemberDescriptorType):
                with suppress(AttributeError):  # It is unset, or read-only.
                    value = member.__get__(error)
                    # A C field that is unset reads as None, but setting it to None changes the message.
                    if value is not None or not hasattr(copied, member.__name__):
                        member.__set__(copied, value)
