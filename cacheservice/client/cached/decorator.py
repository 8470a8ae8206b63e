"""The `cached` decorator."""

import functools
import inspect
import types
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from types import MethodType
from typing import Any, Generic, NoReturn, ParamSpec, TypeVar, cast, get_args, get_origin, get_type_hints

from cacheservice.client.cached.call_keys import CallKeys
from cacheservice.client.cached.parameters import globals_of, signature_of
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.uncached import Reason, bypass
from cacheservice.client.transactions import follow_django
from cacheservice.client.values.codecs import Codec
from cacheservice.client.values.typed import allows_none, codec_for_result, follows_annotations, has_type
from cacheservice.client.values.values import Inputs, Values
from cacheservice.errors import LoadFailed

Arguments = ParamSpec("Arguments")
T = TypeVar("T")
Removed = TypeVar("Removed")

Read = Callable[[str, CachingOptions, Callable[[], Any], Inputs | None], Any]
"""Reads through the cache, given the key, the options, the call of the function, and what that encloses."""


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
    options: CachingOptions,
    read: Read,
    remove: Callable[[str], Removed],
) -> Cached[Arguments, T, Removed]:
    """Wraps the function to read through the cache. The wrapper is async if `read` is.

    `key`, `tags` and `ignore` are those of CallKeys. Raises TypeError if the results cannot be cached.
    """
    _check(function)
    if _is_grpc_handler(function, key):
        _refuse_grpc_handler(function)
    keys = CallKeys(function, key, tags, ignore)
    keys.register()
    follow_django()
    call = _through_cache(function, keys, options, read, remove)
    if _is_in_class(function):
        return cast("Cached[Arguments, T, Removed]", CachedMethod.of(call))
    return cast("Cached[Arguments, T, Removed]", call)


def result_view(
    function: Callable[..., Any],
    values: Values[Any],
    codec: Codec[Any] | None,
    view: Callable[[Values[Any]], T],
) -> Callable[[], T]:
    """Returns a function that gives the view of the client which encodes the cached function's results.

    The view uses `codec`, or else the codec for the return annotation. That type may be defined after the
    function, so only the returned function raises TypeError for a bad one.
    """
    getter = _ResultView(function, values, codec, view)
    with suppress(TypeError):
        getter()
    return getter


@dataclass
class _ResultView(Generic[T]):
    function: Callable[..., Any]
    values: Values[Any]
    codec: Codec[Any] | None
    new_view: Callable[[Values[Any]], T]
    view: T | None = None

    def __call__(self) -> T:
        if self.view is None:
            self.view = self.new_view(self._result_values())
        return self.view

    def __getstate__(self) -> dict[str, Any]:
        """Includes the return type, because cloudpickle leaves out the globals that only annotations name."""
        with suppress(TypeError):
            self()
        return vars(self) | {"view": None}

    @functools.cached_property
    def _declared(self) -> Any:
        return _return_type(self.function)

    def _result_values(self) -> Values[Any]:
        values = self.values
        if self.codec is not None:
            return values.with_codec(self.codec)
        if not follows_annotations(values.codec):
            return values
        try:
            declared = self._declared
        except (NameError, AttributeError) as error:
            if has_type(values.codec):
                return values
            name = getattr(self.function, "__qualname__", self.function)
            raise TypeError(
                f"the return type of {name} is unknown at run time ({error}):"
                " import it at the top of the module, use @cache.typed(TYPE).cached(...), or pass codec="
            ) from error
        codec = codec_for_result(declared, values.codec)
        allows_absence = allows_none(declared, codec)
        if codec is values.codec and allows_absence:
            return values
        return values.with_codec(codec, allows_absence=allows_absence)


def _return_type(function: Callable[..., Any]) -> Any:
    """Evaluates only the return annotation: those of parameters may exist for type checkers alone."""
    annotation = signature_of(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    holder = types.SimpleNamespace(__annotations__={"return": annotation})
    declared = get_type_hints(holder, globals_of(function), {}, include_extras=True)["return"]
    return get_args(declared)[-1] if get_origin(declared) in (Awaitable, Coroutine) else declared


class CachedMethod:
    """A method whose results are cached. Its `key` and `invalidate` are bound to the instance, too.

    It has the attributes that make `inspect`, and therefore other decorators, treat it like the original
    function.
    """

    def __init__(self, anchor: Any, before: tuple[Any, ...]) -> None:
        """`anchor.call` is the caching wrapper. `key` and `invalidate` get `before` as first arguments."""
        functools.update_wrapper(self, anchor.call)
        self.__wrapped__ = anchor.call.__wrapped__
        self._anchor, self._before = anchor, before
        vars(self).update(key=self._bound("key"), invalidate=self._bound("invalidate"))

    @classmethod
    def of(cls, call: Any) -> CachedMethod:
        def anchor() -> None:
            """Carries `call` through pickling: only functions are pickled by name or by value, as needed."""

        anchor.__module__, anchor.__qualname__ = call.__module__, f"{call.__qualname__}._anchor"
        vars(anchor)["call"], vars(call)["_anchor"] = call, anchor
        # A class method does not pass its class to `key` and `invalidate`.
        takes_class = next(iter(signature_of(call).parameters), "") == "cls"
        return cls(anchor, (_UnknownClass(),) if takes_class else ())

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        return self._anchor.call(*arguments, **keywords)

    def __get__(self, instance: Any, owner: Any = None) -> Any:
        if instance is None:
            return self._anchor.call
        return MethodType(CachedMethod(self._anchor, (instance,)), instance)

    def __getstate__(self) -> dict[str, Any]:
        return {"_anchor": self._anchor, "_before": self._before}

    def __getattr__(self, name: str) -> Any:
        if name == "_anchor":  # It is being unpickled.
            raise AttributeError(name)
        return self._bound(name) if name in ("key", "invalidate") else getattr(self._anchor.call, name)

    def _bound(self, name: str) -> Callable[..., Any]:
        return functools.partial(getattr(self._anchor.call, name), *self._before)


class _UnknownClass:
    """Replaces `cls` where Python does not pass it. A key that depends on the class fails, instead of
    naming another entry."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _UnknownClass, ()

    def __getattr__(self, name: str) -> NoReturn:
        raise TypeError(
            "`key` and `invalidate` of a class method do not receive the class,"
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


def _is_grpc_handler(function: Callable[..., Any], key: str | Callable[..., str]) -> bool:
    """Whether it looks like one. Those with other names are recognized when they are called."""
    parameters = signature_of(function).parameters
    if any("ServicerContext" in str(each.annotation) for each in parameters.values()):
        return True
    return (
        list(parameters) == ["self", "request", "context"]
        and parameters["context"].annotation is inspect.Parameter.empty
        and "{context" not in str(key)
    )


def _is_grpc_context(kind: type) -> bool:
    return kind.__name__.endswith("Context") and hasattr(kind, "set_trailing_metadata")


def _refuse_grpc_handler(function: Callable[..., Any]) -> NoReturn:
    raise TypeError(
        f"{getattr(function, '__qualname__', function)} is a gRPC handler, and a status that it sets in its"
        " `context` would be lost, so that later callers would get OK: declare the caching in the proto file"
        " and use cacheservice.contrib.grpc.CacheInterceptor (docs/guides/grpc-services.md), or cache a"
        " function that the handler calls. If it is no handler, annotate its `context`"
    )


def _through_cache(
    function: Callable[..., Any],
    keys: CallKeys,
    options: CachingOptions,
    read: Read,
    remove: Callable[[str], Any],
) -> Callable[..., Any]:
    """Wraps the function, and gives the wrapper `key` and `invalidate`."""

    def begin(arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Any:
        for argument in (*arguments, *keywords.values()) if keywords else arguments:
            if _is_grpc_context(type(argument)):
                _refuse_grpc_handler(keys.function)
        call = keys.call(arguments, keywords)
        # dill cannot pickle a closure that has a recursive function in a cell.
        load = functools.partial(keys.function, *call.arguments, **call.keywords)
        enclosed = keys.closure.now()
        # Without the cache, it still needs a permit, and its result gets the declared type.
        if not enclosed.is_comparable:
            enclosed.warn()
            return read(*bypass(call.key, options, Reason.CLOSURE), load, None)
        if keys.is_taken(call):
            return read(*bypass(call.key, options, Reason.OTHER_TEMPLATE), load, None)
        own = replace(options, tags=tags) if (tags := keys.tags(call)) else options
        return read(call.key, own, load, enclosed if enclosed.is_needed else None)

    def call_sync(*arguments: Any, **keywords: Any) -> Any:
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
        return keys.key(arguments, keywords)

    def invalidate(*arguments: Any, **keywords: Any) -> Any:
        return remove(key(*arguments, **keywords))

    call = functools.wraps(function)(call_async if inspect.iscoroutinefunction(read) else call_sync)
    vars(call).update(key=key, invalidate=invalidate)
    return call


def _own_error(failure: LoadFailed) -> BaseException:
    """Returns the cached function's own exception if it was raised in this process, or else `failure`.

    So the application's `except` clauses also match while a recent failure blocks new loads.
    """
    return failure.__cause__ or failure


def _is_in_class(function: Callable[..., Any]) -> bool:
    *outside, _ = getattr(function, "__qualname__", "").split(".")
    return bool(outside) and outside[-1] != "<locals>"
