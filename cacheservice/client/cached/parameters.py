"""Converts the arguments of a cached function to their annotated types, so that equal ones share a key.

With `user_id: int`, both 42 and "42" become 42 in the key template "user:{user_id}".
"""

import inspect
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from numbers import Number
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Final, Literal, NewType, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from cacheservice.client.keys.spelling import SCALARS, spell
from cacheservice.util.interruptions import raise_if_interrupted

_STANDARD_NAMES: Final = {kind.__name__: kind for kind in (UUID, Decimal, date, datetime, time)}
"""Types that are known even if the application imports them only for type checkers."""
_WITH_NOTATIONS: Final = (UUID, datetime, time, float)
"""Types to which a string is converted even if they print differently, such as a UUID in capitals.

int is not among them, because "007" may be an id that differs from 7.
"""
_STANDARD_MODULE: Final = re.compile(r"\b(uuid|decimal|datetime|dt)\.")


@dataclass(frozen=True, slots=True)
class Unresolved:
    """An annotation that names something which does not exist at run time."""

    annotation: str


Declared = type | Unresolved | None
"""An annotated type that arguments can be converted to: a subclass of one of SCALARS, or an enum of such
values. None stands for any other annotation, or none.
"""


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Returns the signature, even if annotations name types that are imported only for type checkers."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def globals_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Returns the names that the annotations of a function or class may use."""
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    module = sys.modules.get(function.__module__)
    return getattr(function, "__globals__", getattr(module, "__dict__", {}))


def parameter_type(function: Callable[..., Any], parameter: inspect.Parameter) -> Declared:
    if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
        return None
    return _declared(parameter.annotation, globals_of(function))


@lru_cache(maxsize=1_024)
def attribute_type(owner: type, name: str, kind: type) -> Declared:
    """Returns the declared type of an attribute whose value is of the class `kind`."""
    if hasattr(owner, "_meta") or hasattr(owner, "__mapper__"):
        return _scalar(kind)  # In a model of Django or SQLAlchemy, the column fixes the type.
    for base in owner.__mro__:
        if name in (annotations := get_annotations(base, format=Format.FORWARDREF)):
            return _declared(annotations[name], globals_of(base))
    return None


def _declared(annotation: Any, names: dict[str, Any]) -> Declared:
    text = str(getattr(annotation, "__forward_arg__", annotation))
    for source, known in (annotation, {}), (_STANDARD_MODULE.sub("", text), _STANDARD_NAMES):
        holder = SimpleNamespace(__annotations__={"value": source})
        try:
            return _scalar(get_type_hints(holder, names, known)["value"])
        except NameError, AttributeError:
            continue
        except Exception as error:  # An annotation is any expression.
            raise_if_interrupted(error)
            return None
    return Unresolved(text)


def _scalar(hint: Any) -> type | None:
    """Returns the one scalar type that the hint allows besides None."""
    if get_origin(hint) in (Union, UnionType):
        return _only({_scalar(part) for part in get_args(hint) if part is not NoneType})
    if get_origin(hint) is Literal:
        return _only({_scalar(type(value)) for value in get_args(hint) if value is not None})
    if isinstance(hint, NewType):
        return _scalar(hint.__supertype__)
    if type(hint).__name__ == "TypeAliasType":
        return _scalar(hint.__value__)
    if not isinstance(hint, type) or hint.__module__ == "numbers":
        return None
    if issubclass(hint, Enum):
        return hint if _value_type(hint) else None
    return hint if issubclass(hint, SCALARS) else None


def _value_type(enum: type[Enum]) -> type | None:
    return _only({_scalar(type(member.value)) for member in enum.__members__.values()})


def _only(kinds: set[type | None]) -> type | None:
    return kinds.pop() if len(kinds) == 1 else None


def converted(value: Any, declared: type, name: str) -> Any:
    """Converts an argument to the declared type without loss. Returns None and fitting values unchanged.

    The result has the same text as `value`, or is an equal number; but see _WITH_NOTATIONS. Raises TypeError
    otherwise.
    """
    if value is None or _fits(value, declared):
        return value
    try:
        if not issubclass(declared, Enum):
            return _counterpart(value, declared)
        if not isinstance(value, Enum):
            return declared(converted(value, _value_type(declared) or object, name))
    except (TypeError, ValueError, ArithmeticError) as error:
        raise_if_interrupted(error)
    raise TypeError(
        f"{{{name}}} is declared as {declared.__name__}, but is a {type(value).__name__} that cannot be"
        " converted exactly: convert it yourself, or change the annotation"
    )


def _fits(value: Any, declared: type) -> bool:
    if (declared, type(value)) == (int, bool) or (declared is date and isinstance(value, datetime)):
        return False
    return isinstance(value, bytes | bytearray | memoryview if declared is bytes else declared)


def _counterpart(value: Any, declared: Any) -> Any:
    if isinstance(value, bytes) or not isinstance(value, (*SCALARS, Enum)):
        raise TypeError
    text = spell(value)
    try:
        parsed = text == "True" if declared is bool else getattr(declared, "fromisoformat", declared)(text)
        if spell(parsed) == text or (isinstance(value, str) and isinstance(parsed, _WITH_NOTATIONS)):
            return parsed
    except (ValueError, ArithmeticError) as error:
        raise_if_interrupted(error)
    if isinstance(value, Number) and issubclass(declared, Number) and (number := declared(value)) == value:
        return number
    raise ValueError
