"""Wrappers of functions whose results are cached."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MethodType
from typing import Any, Generic, NoReturn, ParamSpec, TypeVar, cast

from cacheservice.client.loading.call_keys import CallKeys, signature_of
from cacheservice.errors import LoadFailed

Arguments = ParamSpec("Arguments")
T = TypeVar("T")
Removed = TypeVar("Removed")

Read = Callable[[str, tuple[str, ...], Callable[[], Any]], Any]
"""Reads through the cache, given the key, the tags, and the call of the function itself."""


class Cached(Generic[Arguments, T, Removed]):
    """A function whose results are cached. `invalidate` removes the result for some arguments.

    This class only exists for type checkers. The decorator really returns a function of the same kind (async
    or not), because frameworks and other decorators expect one, or a CachedMethod within a class.
    """

    def __call__(self, *arguments: Arguments.args, **keywords: Arguments.kwargs) -> T:
        raise NotImplementedError

    def key(self, *arguments: Arguments.args, **keywords: Arguments.kwargs) -> str:
        """Returns the key under which the result for these arguments is cached."""
        raise NotImplementedError

    def invalidate(self, *arguments: Arguments.args, **keywords: Arguments.kwargs) -> Removed:
        """Removes the cached result for these arguments. Returns whether there was one."""
        raise NotImplementedError

    def __get__(self, instance: Any, owner: Any = None) -> Cached[..., T, Removed]:
        raise NotImplementedError


def cached(
    function: Callable[Arguments, T],
    key: str | Callable[..., str],
    tags: Iterable[str],
    ignore: Iterable[str],
    read: Read,
    remove: Callable[[str], Removed],
) -> Cached[Arguments, T, Removed]:
    """Wraps the function to read through the cache. The wrapper is async if `read` is.

    `key`, `tags` and `ignore` are those of CallKeys. Raises TypeError if the results cannot be cached.
    """
    _check(function)
    keys = CallKeys(function, key, tags, ignore)
    call = _through_cache(function, keys, read, remove, ())
    if _is_in_class(function):
        return cast("Cached[Arguments, T, Removed]", CachedMethod(call, function, keys, read, remove))
    return cast("Cached[Arguments, T, Removed]", call)


class CachedMethod:
    """A method whose results are cached. Its `key` and `invalidate` are bound to the instance, too.

    It has the attributes that make `inspect`, and therefore other decorators, treat it like the original
    function.
    """

    def __init__(
        self,
        call: Callable[..., Any],
        function: Callable[..., Any],
        keys: CallKeys,
        read: Read,
        remove: Callable[[str], Any],
    ) -> None:
        functools.update_wrapper(self, call)
        self.__code__ = call.__code__
        self.__defaults__ = None
        self.__kwdefaults__ = None
        self._call = call
        self._function = function
        self._parts = keys, read, remove
        if next(iter(signature_of(function).parameters), "") == "cls":
            # From Python 3.13 on, a class method passes its class to calls only, not to these two.
            bound = _through_cache(function, *self._parts, (_UnknownClass(),))
            vars(self).update({name: getattr(bound, name) for name in ("key", "invalidate")})

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._call(*arguments, **keywords)

    def __get__(self, instance: Any, owner: Any = None) -> Callable[..., Any]:
        if instance is None:
            return self._call
        # A real method, so that it can be pickled for another process, for instance.
        return MethodType(_through_cache(self._function, *self._parts, (instance,)), instance)


class _UnknownClass:
    """Replaces `cls` where Python does not pass it. A key that depends on the class fails, instead of
    naming another entry."""

    def __getattr__(self, name: str) -> NoReturn:
        raise TypeError(
            "from Python 3.13 on, `key` and `invalidate` of a class method do not receive the class,"
            " which this key needs: cache a function that takes it as an argument"
        )

    def __repr__(self) -> str:
        return self.__getattr__("__name__")


def _check(function: Callable[..., Any]) -> None:
    if isinstance(function, classmethod | staticmethod):
        kind = type(function).__name__
        raise TypeError(f"@{kind} must be above the decorator that caches, not below")
    if not callable(function):
        raise TypeError('`cached` needs a key, as in @cache.cached("user:{user_id}"), and then a function')
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"{function.__qualname__} is a generator, whose results can be read only once: return a list"
        )


def _through_cache(
    function: Callable[..., Any],
    keys: CallKeys,
    read: Read,
    remove: Callable[[str], Any],
    before: tuple[Any, ...],
) -> Callable[..., Any]:
    """Wraps the function. `key` and `invalidate` of the wrapper insert the arguments `before`."""

    def begin(arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Any:
        call = functools.partial(function, *arguments, **keywords)
        return read(keys.key(arguments, keywords), keys.tags(arguments, keywords), call)

    def call_here(*arguments: Any, **keywords: Any) -> Any:
        try:
            return begin(arguments, keywords)
        except LoadFailed as failure:
            error = _own_error(failure)
            raise error from error.__cause__

    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        try:
            return await begin(arguments, keywords)
        except LoadFailed as failure:
            error = _own_error(failure)
            raise error from error.__cause__

    def key(*arguments: Any, **keywords: Any) -> str:
        return keys.key((*before, *arguments), keywords)

    def invalidate(*arguments: Any, **keywords: Any) -> Any:
        return remove(key(*arguments, **keywords))

    call = functools.wraps(function)(call_async if inspect.iscoroutinefunction(read) else call_here)
    vars(call).update(key=key, invalidate=invalidate)
    return call


def _own_error(failure: LoadFailed) -> BaseException:
    """Returns what the function itself raised, if that was in this process.

    So callers that handle its errors do so as well while it may not be called again.
    """
    return failure.__cause__ or failure


def _is_in_class(function: Callable[..., Any]) -> bool:
    *outside, _ = getattr(function, "__qualname__", "").split(".")
    return bool(outside) and outside[-1] != "<locals>"
