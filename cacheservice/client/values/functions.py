"""Calls the application's loaders and writers, and explains it if one is of the wrong kind."""

from collections.abc import Callable, Coroutine
from functools import partial
from inspect import isawaitable
from typing import Any


class WrongFunction(TypeError):
    """A loader or writer is not callable, or is async where it must block or vice versa. Never retried."""


def check_callable(function: object) -> None:
    if not callable(function):
        raise WrongFunction(
            f"a loader or writer must be a function, not {type(function).__name__}: do not call it yourself"
        )


async def call_async(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls an async function of the application. Raises TypeError if it is not async."""
    check_callable(function)
    result = function(*arguments)
    if not isawaitable(result):
        raise WrongFunction(
            f"{_name(function)} must be an async function, but returned {type(result).__name__}:"
            " run blocking code with `asyncio.to_thread`, or use a SyncClient"
        )
    return await result


def call_sync(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls a regular function of the application. Raises TypeError if it is async."""
    check_callable(function)
    result = function(*arguments)
    if isinstance(result, Coroutine):
        result.close()
        raise WrongFunction(
            f"{_name(function)} is an async function: a SyncClient needs a regular one; or use a Client"
        )
    return result


def _name(function: Callable[..., Any]) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__qualname__", repr(function))
