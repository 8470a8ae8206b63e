"""The cache keys and tags that `cached` derives from a call's arguments.

Different arguments always give different keys.
"""

import functools
import inspect
import logging
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from datetime import tzinfo
from enum import Enum
from string import Formatter
from typing import (
    Any,
    Final,
    NamedTuple,
)

from google.protobuf.message import Message

from cacheservice.client.cached.parameters import (
    Declared,
    attribute_type,
    converted,
    parameter_type,
    signature_of,
)
from cacheservice.client.keys.closures import Closure, enclosed_names
from cacheservice.client.keys.message_fields import fields_on, is_scalar, spell_field
from cacheservice.client.keys.spelling import (
    SCALARS,
    KeyLayout,
    bounded,
    escape_surrogates,
    quote_if_ambiguous,
    spell,
    spell_tag,
)
from cacheservice.client.keys.templates import TEMPLATES, TemplatePattern
from cacheservice.util.patterns import template_warning

_log = logging.getLogger(__name__)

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
        ignored = tuple(ignore)
        templates = (*((key,) if isinstance(key, str) else ()), *self._tags)
        self._fields = {name for template in templates for name in _field_names(template)}
        for template in templates:
            self._check_parameters(repr(template), map(_parameter_of, _field_names(template)))
            if warning := template_warning(template, "name a parameter in braces"):
                _log.warning("%s: %s", self._name, warning)
        self._check_parameters("ignore", sorted(set(ignored) - enclosed_names(function)))
        self._key: _Template | Callable[..., str]
        unkeyed: dict[str, Any] = {}
        if isinstance(key, str):
            self._check_complete(key, ignored)
            self._key = _Template.of(key)
        elif not callable(key):
            raise TypeError(f"key must be a template or a function, not {type(key).__name__}")
        else:
            self._key, unkeyed = _with_defaults_of(self._signature, key)
            if set(ignored) - enclosed_names(function) - unkeyed.keys():
                raise ValueError(
                    "for parameters, ignore applies to key templates only:"
                    " a key function receives all arguments"
                )
        self.closure = Closure(function, ignored, unkeyed)

    def __getstate__(self) -> dict[str, Any]:
        """Includes the declared types, so that a process that lacks their names builds the same keys."""
        return vars(self) | {"_declared": self._declared}

    def register(self) -> None:
        """Makes the template known to the process, for `is_taken`."""
        if isinstance(self._key, _Template):
            TEMPLATES.register(self._key.pattern)

    def is_taken(self, call: Call) -> bool:
        """Whether the call's key belongs to another template, as far as this process can tell."""
        return isinstance(self._key, _Template) and TEMPLATES.is_taken(call.whole_key, self._key.pattern)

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


def _with_defaults_of(
    signature: inspect.Signature, key: Callable[..., str]
) -> tuple[Callable[..., str], dict[str, Any]]:
    """Wraps a key function so that it receives the cached function's defaults for omitted arguments.

    With a different default of its own, it would give such a call the key of another call. Also returns the
    defaults that it has no parameter for.
    """
    others = {
        name: each.default for name, each in signature.parameters.items() if each.default is not each.empty
    }
    try:
        accepted = inspect.signature(key).parameters
    except ValueError:  # Some built-in functions have no signature.
        return key, others
    defaults = {
        name: others.pop(name) for name in accepted if name in others and accepted[name].kind in _BY_NAME
    }

    def build(*arguments: Any, **keywords: Any) -> str:
        given = signature.bind(*arguments, **keywords).arguments
        omitted = {name: value for name, value in defaults.items() if name not in given}
        return key(*arguments, **keywords, **omitted)

    return build if defaults else key, others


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
        return cls(TemplatePattern(KeyLayout.of(literals), [each.name for each in found]), tuple(found))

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
