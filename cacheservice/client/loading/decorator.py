"""The `cached` decorator, and the cache keys that it derives from a call's arguments.

Different arguments always give different keys.
"""

from __future__ import annotations

import functools
import inspect
import re
import types
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass, replace
from datetime import tzinfo
from enum import Enum
from string import Formatter
from types import MethodType
from typing import (
    Any,
    Final,
    Generic,
    NamedTuple,
    NoReturn,
    ParamSpec,
    TypeVar,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

from google.protobuf.message import Message

from cacheservice.client.key_templates import TEMPLATES, TemplatePattern
from cacheservice.client.loading.closures import Closure, enclosed_names
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.parameters import (
    Declared,
    attribute_type,
    converted,
    globals_of,
    parameter_type,
    signature_of,
)
from cacheservice.client.message_fields import fields_on, is_scalar, spell_field
from cacheservice.client.spelling import (
    SCALARS,
    KeyLayout,
    bounded,
    escape_surrogates,
    quote_if_ambiguous,
    spell,
    spell_tag,
    throwaway_key,
)
from cacheservice.client.values.codecs import Codec
from cacheservice.client.values.typed import allows_none, codec_for_result, follows_annotations, has_type
from cacheservice.client.values.values import Values
from cacheservice.errors import LoadFailed

Arguments = ParamSpec("Arguments")
T = TypeVar("T")
Removed = TypeVar("Removed")

Read = Callable[[str, CachingOptions, Callable[[], Any]], Any]
"""Reads through the cache, given the key, the options, and the call of the function itself."""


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
        # From Python 3.13 on, a class method does not pass its class to `key` and `invalidate`.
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
        if not keys.may_share(call):  # It still needs a permit, and its result gets the declared type.
            return read(throwaway_key(call.key), replace(options, cache_if=lambda _: False), load)
        tags = keys.tags(call)
        return read(call.key, replace(options, tags=tags) if tags else options, load)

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


_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
_BY_POSITION: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_BY_NAME: Final = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)

_PLAIN: Final = frozenset((int, float, bool))
_PROTOBUF_SCALARS: Final = _PLAIN | {str, bytes}
_DOT: Final = re.compile(r"\.(?![^\[]*\])")
_NUMBER: Final = re.compile(r"-?([0-9]+(\.[0-9]+)?(e[+-]?[0-9]+)?|inf)|nan|True|False", re.ASCII)


class Call(NamedTuple):
    """A call's key, and the converted arguments from which it was made."""

    key: str
    whole_key: str
    """The key before it was shortened."""
    named: Mapping[str, Any]
    arguments: Sequence[Any]
    keywords: Mapping[str, Any]


class CallKeys:
    """Builds the keys and the tags for a function's calls.

    `key` is a template such as "user:{user_id}", or a function that takes the arguments and returns the key.
    Keys that would be too long end with a hash of the whole. Tags are templates too, but without escapes,
    quotes and names of types, because people write them by hand to invalidate. Only lone surrogates, which
    UTF-8 cannot express, are escaped.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        key: str | Callable[..., str],
        tags: Iterable[str],
        ignore: Iterable[str] = (),
    ) -> None:
        """`ignore` names the parameters and enclosed variables that a key template may leave out.

        Raises ValueError if the template leaves out another one, or if a name is not a parameter.
        """
        self.function = function
        self._name = getattr(function, "__qualname__", repr(function))
        self._signature = signature_of(function)
        self._names = tuple(self._signature.parameters)
        self._is_positional = all(each.kind in _BY_POSITION for each in self._signature.parameters.values())
        self._tags = tuple(tags)
        self._ignored = ignored = tuple(ignore)
        self._closure: Closure | None = None
        templates = (*((key,) if isinstance(key, str) else ()), *self._tags)
        self._fields = {name for template in templates for name in _field_names(template)}
        for template in templates:
            self._check_parameters(repr(template), map(_parameter_of, _field_names(template)))
        self._check_parameters("ignore", sorted(set(ignored) - enclosed_names(function)))
        self._key: _Template | Callable[..., str]
        if isinstance(key, str):
            self._check_complete(key, ignored)
            self._key = _Template.of(key)
        elif not callable(key):
            raise TypeError(f"key must be a template or a function, not {type(key).__name__}")
        elif ignored:
            raise ValueError("ignore applies to key templates only: a key function receives all arguments")
        else:
            self._key = _with_defaults_of(self._signature, key)

    def __getstate__(self) -> dict[str, Any]:
        """Includes the declared types, so that a process that lacks their names builds the same keys."""
        return vars(self) | {"_declared": self._declared}

    def register(self) -> None:
        """Makes the template and the function's closure known to the process, for `may_share`."""
        if isinstance(self._key, _Template):
            TEMPLATES.register(self._key.pattern)
            self._closure = Closure(self.function, self._key.text, self._ignored)

    def may_share(self, call: Call) -> bool:
        """Whether the call's key is its own, as far as this process can tell."""
        if self._closure is None or not isinstance(self._key, _Template):
            return True
        return self._closure.is_like_first() and not TEMPLATES.is_taken(call.whole_key, self._key.pattern)

    def key(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> str:
        return self.call(arguments, keywords).key

    def call(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Call:
        """Converts the arguments in the templates to their declared types, and builds the call's key.

        Raises TypeError if the function does not accept them, if one cannot be converted, or if the text form
        of one may be the same for different values.
        """
        needs_names = self._tags or isinstance(self._key, _Template)
        named = self._named(arguments, keywords) if needs_names else {}
        for name, declared in self._declared.items():
            if isinstance(declared, type) and type(given := named[name]) is not declared:
                named[name] = converted(given, declared, name)
                if named[name] is not given:  # Else the result for "42" would be served for 42.
                    bound = inspect.BoundArguments(self._signature, OrderedDict(named))
                    arguments, keywords = bound.args, bound.kwargs
        if isinstance(self._key, _Template):
            key = self._key.render(named, self._declared)
        elif not isinstance(key := self._key(*arguments, **keywords), str):
            raise TypeError(f"the key function of {self._name} must return str, not {type(key).__name__}")
        return Call(bounded(key), key, named, arguments, keywords)

    def tags(self, call: Call) -> tuple[str, ...]:
        if not self._tags:
            return ()
        return tuple([escape_surrogates(tag) for each in self._tags for tag in spell_tag(each, call.named)])

    @functools.cached_property
    def _declared(self) -> dict[str, Declared]:
        """Evaluated at the first call, because a type may be defined after the function."""
        parameters = self._signature.parameters
        return {
            name: parameter_type(self.function, parameters[name])
            for name in parameters
            if name in self._fields
        }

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
    conversion: str | None
    format: str

    def text(self, named: Mapping[str, Any], declared: Declared) -> str:
        """Returns the text of this placeholder in a key. `declared` is the type of its parameter."""
        value = named[self.name] if self.name in named else Formatter().get_field(self.name, (), named)[0]
        if self.conversion:
            return format(Formatter().convert_field(value, self.conversion), self.format)
        if value is None:
            return spell(None)
        if type(value) is declared and not self.format and declared in (int, str):  # The usual case.
            return str(value) if declared is int else quote_if_ambiguous(str(value))
        if not self.format and self.name not in named:
            if (text := self._protobuf_text(named, value)) is not None:
                return text
            declared = self._attribute_type(named, value)
            if isinstance(declared, type):
                value = self._equal_value(value, declared)
        if self.format or isinstance(declared, type):
            return quote_if_ambiguous(spell(value, self.format))
        text = _undeclared_text(value, self.name)
        if declared and isinstance(value, (*SCALARS, Enum)) and text != quote_if_ambiguous(spell(value)):
            raise TypeError(
                f"the type {declared.annotation} of {{{self.name}}} is unknown at run time: import it at the"
                f" top of the module, or write {{{self.name}:text}}"
            )
        return text

    def _protobuf_text(self, named: Mapping[str, Any], value: Any) -> str | None:
        """Returns the text of a scalar within a protobuf message, whose proto file fixes its type."""
        if type(value) not in _PROTOBUF_SCALARS:
            return None
        is_in_message = False
        for dot in _DOT.finditer(self.name):
            owner = Formatter().get_field(self.name[: dot.start()], (), named)[0]
            if isinstance(owner, Message):
                is_in_message = True
                with suppress(ValueError):  # The path goes on into a list or a map.
                    if is_scalar(path := fields_on(owner.DESCRIPTOR, self.name[dot.end() :])):
                        return spell_field(owner, path)
        return quote_if_ambiguous(spell(value)) if is_in_message else None

    def _attribute_type(self, named: Mapping[str, Any], value: Any) -> Declared:
        path, _, attribute = self.name.rpartition(".")
        if self.name.endswith("]"):
            return None
        owner = Formatter().get_field(path, (), named)[0]
        return attribute_type(owner.__class__, attribute, value.__class__)

    def _equal_value(self, value: Any, declared: type) -> Any:
        """Converts an attribute to its declared type for the key. Raises TypeError unless it stays equal.

        The function itself gets the unconverted attribute, so a different value would name the wrong entry.
        """
        fitting = converted(value, declared, self.name)
        if fitting is not value and fitting != value:
            raise TypeError(
                f"{{{self.name}}} is declared as {declared.__name__}, but is a {type(value).__name__}:"
                f" convert it, or write {{{self.name}:text}}"
            )
        return fitting


@dataclass(frozen=True, slots=True)
class _Template:
    """A parsed template."""

    text: str
    pattern: TemplatePattern
    fields: tuple[_Field, ...]

    @classmethod
    def of(cls, template: str) -> _Template:
        literals, found = [""], []
        for literal, name, spec, conversion in Formatter().parse(template):
            literals[-1] += literal
            if name is not None:
                found.append(_Field(name, conversion, spec or ""))
                literals.append("")
        return cls(
            template, TemplatePattern(KeyLayout.of(literals), [each.name for each in found]), tuple(found)
        )

    def render(self, named: Mapping[str, Any], declared: Mapping[str, Declared]) -> str:
        return self.pattern.layout.join(
            [field.text(named, declared.get(field.name)) for field in self.fields]
        )


def _undeclared_text(value: Any, name: str) -> str:
    """Formats a value so that no value of any type has the same text: 1 and "1" differ."""
    if type(value) is str:
        return f"'{value}'" if _NUMBER.fullmatch(value) else quote_if_ambiguous(value)
    return spell(value) if type(value) in _PLAIN else _literal(value, name)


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
    if isinstance(value, SCALARS):
        return f"{kind}({value!s})"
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
