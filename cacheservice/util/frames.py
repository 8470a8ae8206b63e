"""Looks up the stack, for what a framework does not pass to the code that it calls."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any


def locals_of(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Returns the variables of the innermost running call of the function; none if it is not running."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code is not function.__code__:
        frame = frame.f_back
    return {} if frame is None else frame.f_locals
