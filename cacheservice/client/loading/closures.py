"""Notices when copies of a cached function enclose different values, which their keys do not tell apart.

    def orders_page(user_id):
        @cache.cached("orders:{year}")
        def orders(year): ...  # It uses user_id.

Only scalars are compared. Other objects, such as connections and lists, differ without changing a result.
"""

from __future__ import annotations

import dis
import inspect
import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from itertools import chain, pairwise, repeat
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

from cacheservice.client.spelling import SCALARS, spell

MAX_FUNCTIONS: Final = 10_000
"""How many pairs of a function and a template are remembered. The least recently decorated one goes."""
_MAX_DEPTH: Final = 8
"""Of functions that wrap or enclose each other, and of tuples."""
_UNBOUND: Final = object()
_FUNCTIONS: Final = (FunctionType, MethodType, partial)

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _First:
    """What the first copy of a function has enclosed."""

    digests: dict[str, dict[str, bytes]]
    """By the moment of the comparison, and the name of the variable."""
    reported: set[str]


FIRST_COPIES: Final[OrderedDict[bytes, _First]] = OrderedDict()


class Closure:
    """The variables that a decorated function has besides its parameters and its module's globals.

    They are compared when it is decorated, and again at its first call, since they may be assigned between.
    """

    def __init__(self, function: Callable[..., Any], template: str, ignored: Collection[str]) -> None:
        self._function, self._template, self._ignored = function, template, ignored
        self._verdict: bool | None = None if self._compare("decoration") else False

    def __getstate__(self) -> dict[str, Any]:
        """Another process has a first copy of its own."""
        return vars(self) | {"_verdict": False if self._verdict is False else None}

    def is_like_first(self) -> bool:
        """Whether it encloses the same scalars as the first copy with this template."""
        if self._verdict is None:
            self._verdict = self._compare("call")
        return self._verdict

    def _compare(self, moment: str) -> bool:
        if not (variables := list(_variables(self._function))):
            return True
        digests: dict[str, bytes] = {}
        origin = _origin(self._function)
        for name, value in variables:
            if name not in self._ignored and (texts := list(self._scalars(value, {origin}, _MAX_DEPTH))):
                digests[name] = _digest(digests.get(name), texts)
        first = _first_copy(_digest(origin, self._template))
        different = {name for name, _ in digests.items() ^ first.digests.setdefault(moment, digests).items()}
        for name in sorted(different - first.reported):
            first.reported.add(name)
            _log.warning(
                "%s encloses different values of %s, which the key %r leaves out, so only the copies with the"
                " first value use the cache: make it a parameter, or pass ignore=[%r] if the result is the"
                " same for all values",
                *(origin[0], name, self._template, name),
            )
        return not different

    def _scalars(self, value: Any, seen: set[object], depth: int) -> Iterator[str]:
        """Yields a text for a scalar, or for those in a tuple, in a frozenset, or in a function's closure."""
        kind = type(value)  # Not isinstance, which makes a lazy proxy load its object.
        if value is None or issubclass(kind, (*SCALARS, Enum)):
            yield f"{kind.__name__}({_text(value)})"
        elif depth and issubclass(kind, tuple | frozenset):
            parts = [texts for each in value if (texts := list(self._scalars(each, seen, depth - 1)))]
            if parts:
                yield str(parts if issubclass(kind, tuple) else sorted(parts))
        elif depth and kind in _FUNCTIONS and seen.isdisjoint((id(value), _origin(value))):
            seen.add(id(value))
            defaults = getattr(value, "__defaults__", None) or ()
            keywords = getattr(value, "keywords" if kind is partial else "__kwdefaults__", None) or {}
            for name, each in (*_variables(value), *keywords.items(), ("", defaults)):
                if name not in self._ignored:
                    yield from self._scalars(each, seen, depth - 1)


def enclosed_names(function: Callable[..., Any]) -> set[str]:
    return {name for name, _ in _variables(function)}


def enclosed_values(function: Callable[..., Any]) -> Iterator[Any]:
    """Yields the values of its free variables and bound parameters."""
    yield from (value for _, value in _variables(function))
    yield from function.keywords.values() if isinstance(function, partial) else ()


def _first_copy(identity: bytes) -> _First:
    first = FIRST_COPIES.setdefault(identity, _First({}, set()))
    with suppress(KeyError):  # Another thread has removed it.
        FIRST_COPIES.move_to_end(identity)
        if len(FIRST_COPIES) > MAX_FUNCTIONS:
            FIRST_COPIES.popitem(last=False)
    return first


def _origin(function: Any) -> tuple[str, str, int]:
    """Returns the name, file and line that all copies of a function have."""
    *_, inner = _layers(function)
    if isinstance(inner, FunctionType):
        return inner.__code__.co_qualname, inner.__code__.co_filename, inner.__code__.co_firstlineno
    return getattr(inner, "__qualname__", type(inner).__qualname__), "", 0


def _layers(function: Any) -> Iterator[Any]:
    """Yields a function, and those that it wraps as a decorator, a partial or a bound method."""
    for _ in range(4 * _MAX_DEPTH):
        yield function
        if isinstance(function, partial):
            function = function.func
        elif isinstance(function, MethodType):
            function = function.__func__
        elif (function := getattr(function, "__wrapped__", None)) is None:
            return


def _variables(function: Any) -> Iterator[tuple[str, Any]]:
    """Yields the names and values of the free variables, and of the parameters that are already bound."""
    for layer in _layers(function):
        if isinstance(layer, partial):
            yield from zip(_positional_names(layer.func), layer.args, strict=False)
        elif isinstance(layer, MethodType):
            yield next(_positional_names(layer.__func__)), layer.__self__
        elif isinstance(layer, FunctionType):
            for name, cell in zip(layer.__code__.co_freevars, layer.__closure__ or (), strict=True):
                value = _UNBOUND
                with suppress(ValueError):  # The enclosing function is yet to assign it.
                    value = cell.cell_contents
                is_counter = type(value) in (int, float) and name in _counters(layer.__code__)
                yield name, _UNBOUND if is_counter else value


@lru_cache(1_024)
def _counters(code: CodeType) -> frozenset[str]:
    """Returns the free variables that a function itself counts up or down, such as that of its queries."""
    return frozenset(
        store.argval
        for change, store in pairwise(dis.get_instructions(code))
        if (change.opname, store.opname) == ("BINARY_OP", "STORE_DEREF") and change.argrepr in ("+=", "-=")
    )


def _positional_names(function: Callable[..., Any]) -> Iterator[str]:
    code = getattr(inspect.unwrap(function), "__code__", None)
    names = code.co_varnames[isinstance(function, MethodType) : code.co_argcount] if code else ()
    return chain(names, repeat("args"))


def _text(scalar: Any) -> str:
    try:
        return spell(scalar)
    except TypeError, ValueError:  # It holds more than its base class, or has too many digits.
        return hex(scalar) if type(scalar) is int else repr(scalar)


def _digest(*parts: object) -> bytes:
    """Takes the place of values, which may be large or secret."""
    return sha256(ascii(parts).encode()).digest()
