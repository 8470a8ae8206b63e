"""The `cached` decorator, and the cache keys that it derives from a call's arguments.

Different arguments always give different keys.
"""

from __future__ import annotations

import functools
import inspect
import re
import sys
import types
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from numbers import Number
from pathlib import PurePath
from string import Formatter
from types import MethodType
from typing import (
    Any,
    Final,
    Generic,
    NewType,
    NoReturn,
    ParamSpec,
    TypeVar,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)
from uuid import UUID

from cacheservice.client.spelling import KeyLayout, bounded, quote_if_ambiguous
from cacheservice.client.values.codecs import Codec
from cacheservice.client.values.typed import allows_none, codec_for_result, follows_annotations, has_type
from cacheservice.client.values.values import Values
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


def result_view(
    function: Callable[..., Any],
    values: Values[Any],
    codec: Codec[Any] | None,
    view: Callable[[Values[Any]], T],
) -> Callable[[], T]:
    """Returns a getter of the client's view for the function's results: by `codec`, or else by their type.

    The return type may be defined after the function, so only the getter raises TypeError for a bad one.
    """

    @functools.cache
    def get() -> T:
        return view(_result_values(function, values) if codec is None else values.with_codec(codec))

    with suppress(TypeError):
        get()
    return get


def _result_values(function: Callable[..., Any], values: Values[Any]) -> Values[Any]:
    if not follows_annotations(values.codec):
        return values
    try:
        declared = _return_type(function)
    except (NameError, AttributeError) as error:
        if has_type(values.codec):
            return values
        name = getattr(function, "__qualname__", function)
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
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    module = sys.modules.get(function.__module__)
    names = getattr(function, "__globals__", getattr(module, "__dict__", {}))
    holder = types.SimpleNamespace(__annotations__={"return": annotation})
    declared = get_type_hints(holder, names, {}, include_extras=True)["return"]
    return get_args(declared)[-1] if get_origin(declared) in (Awaitable, Coroutine) else declared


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
            # From Python 3.13 on, a class method does not pass its class to `key` and `invalidate`.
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
        return keys.key((*before, *arguments), keywords)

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


_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
_BY_POSITION: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_BY_NAME: Final = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)

_UNAMBIGUOUS_TYPES: Final = (
    Number,
    UUID,
    date,
    time,
    timedelta,
    PurePath,
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
)
"""Types whose different values always have different text forms."""
_PLAIN: Final = frozenset((int, float, bool))
_NUMBER: Final = re.compile(r"-?([0-9]+(\.[0-9]+)?(e[+-]?[0-9]+)?|inf)|nan|True|False", re.ASCII)


class CallKeys:
    """Builds the keys and the tags for a function's calls.

    `key` is a template such as "user:{user_id}", or a function that takes the arguments and returns the key.
    Keys that would be too long end with a hash of the whole. Tags are templates too, but contain the
    arguments as formatted by str(), because people write them by hand to invalidate.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        key: str | Callable[..., str],
        tags: Iterable[str],
        ignore: Iterable[str] = (),
    ) -> None:
        """`ignore` names the parameters that a key template may leave out.

        Raises ValueError if the template leaves out another one, or if a name is not a parameter.
        """
        self._name = getattr(function, "__qualname__", repr(function))
        self._signature = signature_of(function)
        self._names = tuple(self._signature.parameters)
        self._is_positional = all(each.kind in _BY_POSITION for each in self._signature.parameters.values())
        self._tags = tuple(tags)
        ignored = tuple(ignore)
        for template in (*((key,) if isinstance(key, str) else ()), *self._tags):
            self._check_parameters(repr(template), map(_parameter_of, _field_names(template)))
        self._check_parameters("ignore", ignored)
        self._build: Callable[..., str]
        if isinstance(key, str):
            self._check_complete(key, ignored)
            self._template = _Template.of(key, _declared_types(function))
            self._build = self._from_template
        elif not callable(key):
            raise TypeError(f"key must be a template or a function, not {type(key).__name__}")
        elif ignored:
            raise ValueError("ignore applies to key templates only: a key function receives all arguments")
        else:
            self._build = _with_defaults_of(self._signature, key)

    def key(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> str:
        """Returns the key for a call with these arguments.

        Raises TypeError if the function does not accept them, or if the text form of an argument may be the
        same for different values.
        """
        key = self._build(*arguments, **keywords)
        if not isinstance(key, str):
            raise TypeError(f"the key function of {self._name} must return str, not {type(key).__name__}")
        return bounded(key)

    def tags(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> tuple[str, ...]:
        if not self._tags:
            return ()
        named = self._named(arguments, keywords)
        return tuple(tag.format(**named) for tag in self._tags)

    def _from_template(self, *arguments: Any, **keywords: Any) -> str:
        return self._template.render(self._named(arguments, keywords))

    def _named(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> dict[str, Any]:
        if self._is_positional and not keywords and len(arguments) == len(self._names):
            return dict(zip(self._names, arguments, strict=True))  # Several times as fast as `bind`.
        bound = self._signature.bind(*arguments, **keywords)
        bound.apply_defaults()
        return bound.arguments

    def _check_parameters(self, source: str, names: Iterable[str]) -> None:
        for name in names:
            if name not in self._signature.parameters:
                raise ValueError(f"{source} names {name!r}, which is not a parameter of {self._name}")

    def _check_complete(self, template: str, ignored: Sequence[str]) -> None:
        """Raises ValueError if the key template omits a parameter that is not ignored.

        An attribute or item, as in {user.id}, counts for its parameter. *args and **kwargs must appear whole.
        """
        whole = _field_names(template)
        partly = set(map(_parameter_of, whole))
        missing = [
            name
            for name, parameter in self._signature.parameters.items()
            if name not in ignored and name not in (whole if parameter.kind in _VARIADIC else partly)
        ]
        if missing:
            additions = ", ".join(
                f"{{{name}.ATTRIBUTE}}" if name in ("self", "cls") else f"{{{name}}}" for name in missing
            )
            raise ValueError(
                f"the key {template!r} leaves out {', '.join(missing)} of {self._name}, so different calls"
                f" would share one result: add {additions} to the key, or pass"
                f" ignore={[*ignored, *missing]!r} if the result is the same for all values"
            )


def _field_names(template: str) -> list[str]:
    return [name for _, name, _, _ in Formatter().parse(template) if name is not None]


def _parameter_of(field_name: str) -> str:
    return re.split(r"[.\[]", field_name)[0]


def _with_defaults_of(signature: inspect.Signature, key: Callable[..., str]) -> Callable[..., str]:
    """Wraps a key function so that it receives the cached function's defaults for omitted arguments.

    With a different default of its own, it would give such a call the key of another call.
    """
    try:
        accepted = inspect.signature(key).parameters
    except ValueError:  # Some built-in functions have no signature.
        return key
    defaults = {
        name: parameter.default
        for name, parameter in signature.parameters.items()
        if parameter.default is not parameter.empty and name in accepted and accepted[name].kind in _BY_NAME
    }

    def build(*arguments: Any, **keywords: Any) -> str:
        given = signature.bind(*arguments, **keywords).arguments
        omitted = {name: value for name, value in defaults.items() if name not in given}
        return key(*arguments, **keywords, **omitted)

    return build if defaults else key


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    declared: type | None
    """The parameter's declared type. Values of this type are formatted without its name."""
    conversion: str | None
    format: str

    def text(self, named: Mapping[str, Any]) -> str:
        value = named[self.name] if self.name in named else Formatter().get_field(self.name, (), named)[0]
        if not (self.conversion or self.format):
            return _text(value, self.declared, self.name)
        return format(Formatter().convert_field(value, self.conversion), self.format)


@dataclass(frozen=True, slots=True)
class _Template:
    """A parsed template."""

    layout: KeyLayout
    fields: tuple[_Field, ...]

    @classmethod
    def of(cls, template: str, declared: Mapping[str, type]) -> _Template:
        literals, found = [""], []
        for literal, name, spec, conversion in Formatter().parse(template):
            literals[-1] += literal
            if name is not None:
                found.append(_Field(name, declared.get(name), conversion, spec or ""))
                literals.append("")
        return cls(KeyLayout.of(literals), tuple(found))

    def render(self, named: Mapping[str, Any]) -> str:
        return self.layout.join([field.text(named) for field in self.fields])


def _text(value: Any, declared: type | None, name: str) -> str:
    """Formats a value so that no other value has the same text: 1 and "1" differ, and so do None and "None".

    Values of the declared type look as in str(), and so do numbers and text without a declared type, unless
    they could be mistaken for something else.
    """
    kind = type(value)
    if value is None:
        return "None"
    if kind is str:
        looks_other = _NUMBER.fullmatch(value) if declared is None else declared is not str
        return f"'{value}'" if looks_other else quote_if_ambiguous(value)
    if (declared is None and kind in _PLAIN) or (kind is declared and isinstance(value, _UNAMBIGUOUS_TYPES)):
        return str(value)
    return _literal(value, name)


def _literal(value: Any, name: str) -> str:
    """Formats an argument unambiguously, including its type. Raises TypeError if that is impossible."""
    kind = type(value).__name__
    if value is None or type(value) is str:
        return repr(value)
    if isinstance(value, Enum):
        # Combined flags may have no name.
        return f"{kind}({value.value if value.name is None else value.name})"
    if isinstance(value, str | bytes | bytearray | memoryview):
        return f"{kind}({(value.tobytes() if isinstance(value, memoryview) else value)!r})"
    if isinstance(value, _UNAMBIGUOUS_TYPES):
        return f"{kind}({value})"
    if isinstance(value, tzinfo) and type(value).__repr__ is not object.__repr__:
        return f"{kind}({value!r})"  # Two time zones may have the same name, which str() gives.
    if is_dataclass(value) and not isinstance(value, type):
        parts = [_literal(getattr(value, field.name), name) for field in fields(value) if field.compare]
    elif isinstance(value, Mapping):
        parts = sorted(f"{_literal(key, name)}={_literal(item, name)}" for key, item in value.items())
    elif isinstance(value, Set):
        parts = sorted(_literal(item, name) for item in value)
    elif isinstance(value, list | tuple):
        parts = [_literal(item, name) for item in value]
    else:
        raise TypeError(
            f"{{{name}}} in a key is a {kind}, whose text may be the same for different ones: name what tells"
            f" them apart, such as {{{name}.id}}, or {{{name}!s}} if its text does, or give a function as key"
        )
    return f"{kind}({','.join(parts)})"


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Returns the signature, even if annotations name types that are imported only for type checkers."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def _declared_types(function: Callable[..., Any]) -> dict[str, type]:
    """Returns the classes of the parameters that are annotated with a class, or with a class and None."""
    try:
        hints = get_type_hints(function)
    except Exception:
        # Some names are defined only for type checkers, or within a function. Those of built-in types
        # suffice.
        known: dict[Any, type] = {"str": str, "int": int, "float": float, "bool": bool}
        given = {name: each.annotation for name, each in signature_of(function).parameters.items()}
        hints = {
            name: known.get(hint, hint)
            for name, hint in given.items()
            if isinstance(hint, str | type) and hint is not inspect.Parameter.empty
        }
    return {name: kind for name, hint in hints.items() if (kind := _class_of(hint)) is not None}


def _class_of(hint: Any) -> type | None:
    if get_origin(hint) in (Union, types.UnionType):
        others = [part for part in get_args(hint) if part is not types.NoneType]
        hint = others[0] if len(others) == 1 else None
    while isinstance(hint, NewType):
        hint = hint.__supertype__
    return hint if isinstance(hint, type) and hint not in (Any, object) else None
