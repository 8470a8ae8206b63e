"""Takes the fingerprint of the values that a cached function encloses, which its keys do not tell apart.

    def orders_page(user):
        @cache.cached("orders:{year}")
        def orders(year): ...  # It uses user.

Equal values have the same fingerprint in every process. An entry carries that of the call which has made it,
and serves no other (values/fingerprinted.py). Taking one runs no query.

What counts of an enclosed value:

- A string, number, date, UUID, enum or None: its type and value.
- A dataclass, tuple, frozenset or another function: the values in it, by these rules.
- A model instance of Django or SQLAlchemy: its class and primary key.
- A request, a class-based view, an instance without a primary key, or a `request.user` that is not loaded
  yet: the call always runs without the cache.
- A list, a dict, a connection, a Pydantic model or any other object: nothing.
- A number that the function counts up or down by 1: nothing. If it changes another of these values, its
  result is not stored.

The variables of its other decorators count too, unless they stand above a `def` at the top level of a module
or of its classes. While its loads are paused, its error also reaches only calls with equal values.

`invalidate` deletes the entry whoever has made it, and Python's `get` returns its value. Clients in other
languages take it for undecodable. Such a function replaces an entry that was made with another `ignore`, or
has no fingerprint, as from `set`, `warm` or `write_behind`. Its None is cached for one second if it has
neither `ttl` nor `absent_ttl`.
"""

import dis
import inspect
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import fields
from functools import lru_cache, partial
from hashlib import sha256
from itertools import chain, repeat
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any, Final

from cacheservice.client.keys.enclosed_kinds import Kind, kind_of
from cacheservice.client.keys.spelling import spell
from cacheservice.client.values.values import FINGERPRINT_BYTES

_MAX_DEPTH: Final = 32
"""Of functions that wrap or enclose each other, and of values within values."""
_VARIANT_BYTES: Final = 4
_UNBOUND: Final = object()

_log = logging.getLogger(__name__)


class Enclosed:
    """What a function has enclosed at one moment."""

    def __init__(self, function: Any, defaults: Mapping[str, Any], ignored: Collection[str]) -> None:
        """`function` is None if its variables do not count."""
        self._source = function, defaults, ignored
        walk, texts = _Walk(ignored), []
        self._obstacle = ""
        variables = [*walk.variables(function), *defaults.items()]
        for name, value in variables:
            try:
                if name not in ignored and (text := walk.text(value, _MAX_DEPTH)):
                    texts.append((name, text))
            except _Incomparable as error:
                self._obstacle, texts = str(error), [(name, "")]
                break
        self._reads, self._texts = walk.reads, texts
        self.is_comparable = not self._obstacle
        """Whether other callers may get the results."""
        left_out = sorted({name for name, _ in variables if name in ignored})
        self.variant = _digest(left_out)[:_VARIANT_BYTES]
        self.fingerprint = (self.variant + _digest(texts))[:FINGERPRINT_BYTES] if texts else b""
        self.is_needed = bool(texts or left_out)
        """Whether a load has to know of it."""

    def check_unchanged(self) -> bool:
        if self.is_untouched() or (now := Enclosed(*self._source)).fingerprint == self.fingerprint:
            return True
        changed = {*self._texts} ^ {*now._texts}
        self._warn(changed, "has not cached a result, because {} changed while it ran")
        return False

    def is_untouched(self) -> bool:
        """Whether each variable and field that was looked at still has the same object."""
        for read, value in self._reads:  # noqa: SIM110  (each hit asks, and `all` takes twice as long)
            if read() is not value:
                return False
        return True

    def warn(self) -> None:
        what = (
            self._obstacle + " in {}"
            if self._obstacle
            else "other values in {} than the call that made its entry"
        )
        self._warn(self._texts, f"runs without the cache, because it encloses {what}")

    def _warn(self, texts: Iterable[tuple[str, str]], message: str) -> None:
        """Logs each message once. It shows no value, since any may be secret."""
        _warn(_name_of(self._source[0]), tuple(sorted({name for name, _ in texts})), message)


class Closure:
    """The variables that a decorated function has besides its parameters and its module's globals."""

    def __init__(
        self, function: Callable[..., Any], ignored: Collection[str], unkeyed: Mapping[str, Any]
    ) -> None:
        """`unkeyed` has the defaults of the parameters that the key may leave out although they count."""
        self._function, self._ignored = None if _is_global_definition(function) else function, ignored
        self._defaults = unkeyed if any(map(_has_copies, _layers(function))) else {}
        self._last: Enclosed | None = None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_last": None}

    def now(self) -> Enclosed:
        """Each call has to ask, because a variable may be assigned at any time, as by a loop over users."""
        last = self._last
        if last is None or not last.is_untouched():
            last = self._last = Enclosed(self._function, self._defaults, self._ignored)
        return last


class _Incomparable(Exception):
    """A value may stand for a user, but cannot be told from others. The message says what it is."""


class _Walk:
    """Spells enclosed values, and notes in `reads` where it has found those that can be replaced."""

    def __init__(self, ignored: Collection[str]) -> None:
        self.reads: list[tuple[Callable[[], object], object]] = []
        self._ignored = ignored
        self._seen: dict[int, tuple[object, str]] = {}
        """The texts of objects with parts, by id. Keeping the objects keeps their ids from being reused."""

    def _read(self, read: Callable[..., Any], *arguments: Any) -> Any:
        again = partial(read, *arguments)
        self.reads.append((again, value := again()))
        return value

    def variables(self, function: Any) -> list[tuple[str, Any]]:
        """Returns those of a function and of all that it wraps, except for our own decorators' variables."""
        found: list[tuple[str, Any]] = []
        for layer in _layers(function):
            self._seen.setdefault(id(layer), (layer, ""))
            if isinstance(layer, FunctionType):
                if not str(layer.__globals__.get("__name__")).startswith("cacheservice."):
                    counters = _counters(layer.__code__)
                    found += [
                        (name, self._read(_contents, cell))
                        for name, cell in _cells(layer)
                        if not (name in counters and type(_contents(cell)) in (int, float))
                    ]
            elif kind_of(layer) is Kind.DATACLASS:
                del self._seen[id(layer)]
                found.append(("self", layer))
            else:
                found += _bound_arguments(layer)
        return found

    def text(self, value: Any, depth: int) -> str:
        """Returns a text that no different value has, or "" if nothing in the value counts."""
        kind = kind_of(value)
        if kind is Kind.OTHER:
            return ""
        if kind is Kind.SCALAR:
            return f"{type(value).__name__}({_spelled(value)!r})"
        if not depth:
            raise _Incomparable("a value that is nested too deeply")
        if kind is Kind.WERKZEUG_PROXY:
            return self.text(self._read(_proxied, value), depth - 1)
        if kind is Kind.DJANGO_LAZY:
            if type(target := self._read(_field, value, "_wrapped")) is object:
                raise _Incomparable("a lazy object that has not been loaded")
            return self.text(target, depth - 1)
        if id(value) not in self._seen:
            self._seen[id(value)] = value, ""  # It may lead back to itself.
            parts = self._parts(kind, value, depth - 1)
            self._seen[id(value)] = value, sha256(ascii(parts).encode()).hexdigest() if parts else ""
        return self._seen[id(value)][1]

    def _parts(self, kind: Kind, value: Any, depth: int) -> list[Any]:
        match kind:
            case Kind.ENUM:  # Combined flags may have no name.
                return [_name_of(type(value)), value.name or value.value]
            case Kind.TUPLE:
                return self._texts(enumerate(tuple.__iter__(value)), depth)
            case Kind.FROZENSET:
                return sorted(filter(None, [self.text(each, depth) for each in value]))
            case Kind.DATACLASS:
                own = [(each.name, self._read(_field, value, each.name)) for each in fields(value)]
                return (texts := self._texts(own, depth)) and [_name_of(type(value)), texts]
            case Kind.FUNCTION:
                named = chain(self.variables(value), *map(_defaults, filter(_has_copies, _layers(value))))
                return self._texts([each for each in named if each[0] not in self._ignored], depth)
            case Kind.DJANGO_MODEL | Kind.SQLALCHEMY_MODEL:
                key = self._django_key(value) if kind is Kind.DJANGO_MODEL else self._sqlalchemy_key(value)
                return [_name_of(type(value)), *[self._key_text(each, depth) for each in key]]
            case _:
                raise _Incomparable("a request")

    def _texts(self, named: Iterable[tuple[object, Any]], depth: int) -> list[Any]:
        return [(name, text) for name, value in named if (text := self.text(value, depth))]

    def _django_key(self, row: Any) -> list[Any]:
        meta = row._meta  # noqa: SLF001
        return [
            self._read(_field_in_dict, row, each.attname) for each in getattr(meta, "pk_fields", [meta.pk])
        ]

    def _sqlalchemy_key(self, row: Any) -> list[Any]:
        """Prefers the identity, which outlasts the expiry of the attributes."""
        state = row._sa_instance_state  # noqa: SLF001
        if (key := self._read(getattr, state, "key")) is not None:
            _, identity, shard = key
            return [*identity] if shard is None else [*identity, shard]
        names = [state.mapper.get_property_by_column(each).key for each in state.mapper.primary_key]
        return [self._read(_field_in_dict, row, name) for name in names]

    def _key_text(self, column: Any, depth: int) -> str:
        if column is not None and (text := self.text(column, depth)):
            return text
        has_own_text = any("__str__" in vars(base) for base in type(column).__mro__[:-1])
        if column is None or not has_own_text or hasattr(column, "resolve_expression"):
            raise _Incomparable("an object without a known primary key")
        return str(column)


def enclosed_names(function: Callable[..., Any]) -> set[str]:
    return {name for name, _ in _variables(function)}


def enclosed_values(function: Callable[..., Any]) -> Iterator[Any]:
    """Yields the values of its free variables and bound parameters."""
    yield from (value for _, value in _variables(function))
    yield from function.keywords.values() if isinstance(function, partial) else ()


@lru_cache(1_024)
def _warn(function: str, names: tuple[str, ...], message: str) -> None:
    _log.warning(
        "%s %s. Make a parameter of what decides the result, and put that into the key."
        " List a variable in `ignore`, as in ignore=%r, only if the result is the same for all its values",
        *(function, message.format(" or ".join(names)), list(names[:1])),
    )


forget_warnings: Final = _warn.cache_clear


def _digest(texts: object) -> bytes:
    return sha256(ascii(texts).encode()).digest()


def _is_global_definition(function: Any) -> bool:
    """Whether it is being decorated where a module defines it, so that its name is not bound yet.

    It then exists once, and the variables of its other decorators, such as a number of retries, are as good
    as global ones.
    """
    *_, inner = layers = list(_layers(function))
    return (
        isinstance(inner, FunctionType)
        and not _has_copies(inner)
        and not any(isinstance(each, partial | MethodType) for each in layers)
        and inner.__code__.co_qualname.partition(".")[0] not in inner.__globals__
    )


def _name_of(definition: Any) -> str:
    """Returns the name of a class or function, which is the same in the children of multiprocessing."""
    while isinstance(definition, partial):
        definition = definition.func
    named = definition if hasattr(definition, "__qualname__") else type(definition)
    return f"{named.__module__}.{named.__qualname__}".replace("__mp_main__", "__main__")


def _layers(function: Any) -> Iterator[Any]:
    """Yields a function, and those that it wraps as a decorator, a partial or a bound method."""
    for _ in range(_MAX_DEPTH):
        yield function
        if isinstance(function, partial):
            function = function.func
        elif isinstance(function, MethodType):
            function = function.__func__
        elif (function := getattr(function, "__wrapped__", None)) is None:
            return


def _variables(function: Any) -> Iterator[tuple[str, Any]]:
    for layer in _layers(function):
        if isinstance(layer, FunctionType):
            yield from ((name, _contents(cell)) for name, cell in _cells(layer))
        elif kind_of(layer) is Kind.DATACLASS:
            yield "self", layer
        else:
            yield from _bound_arguments(layer)


def _cells(function: FunctionType) -> Iterator[tuple[str, CellType]]:
    return zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)


def _bound_arguments(layer: Any) -> Iterable[tuple[str, Any]]:
    if isinstance(layer, partial):
        return zip(_positional_names(layer.func), layer.args, strict=False)
    return (
        [(next(_positional_names(layer.__func__)), layer.__self__)] if isinstance(layer, MethodType) else ()
    )


def _has_copies(layer: Any) -> bool:
    """Whether it may exist several times with different defaults, unlike a function of a module or class."""
    return isinstance(layer, partial) or (
        isinstance(layer, FunctionType) and "<" in layer.__code__.co_qualname
    )


def _defaults(layer: Any) -> Iterable[tuple[str, Any]]:
    if isinstance(layer, partial):
        return layer.keywords.items()
    names = reversed(layer.__code__.co_varnames[: layer.__code__.co_argcount])
    by_position = zip(names, reversed(layer.__defaults__ or ()), strict=False)
    return chain(by_position, (layer.__kwdefaults__ or {}).items())


def _positional_names(function: Callable[..., Any]) -> Iterator[str]:
    code = getattr(inspect.unwrap(function), "__code__", None)
    names = code.co_varnames[isinstance(function, MethodType) : code.co_argcount] if code else ()
    return chain(names, repeat("args"))


@lru_cache(1_024)
def _counters(code: CodeType) -> frozenset[str]:
    """Returns the free variables that a function itself counts up or down by one, as for its queries.

    Any other sum may begin with a user's amount.
    """
    steps = list(dis.get_instructions(code))
    return frozenset(
        store.argval
        for step, change, store in zip(steps, steps[1:], steps[2:], strict=False)
        if (step.opname, step.argval, store.opname) == ("LOAD_SMALL_INT", 1, "STORE_DEREF")
        and change.argrepr in ("+=", "-=")
    )


def _contents(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # The enclosing function is yet to assign it.
        return _UNBOUND


def _field(owner: object, name: str) -> Any:
    """Reads an attribute without the hooks of a proxy."""
    try:
        return object.__getattribute__(owner, name)
    except AttributeError:
        return _UNBOUND


def _field_in_dict(row: object, name: str) -> Any:
    """Reads a column without its descriptor, which would load a missing one."""
    return vars(row).get(name)


def _proxied(proxy: Any) -> Any:
    try:
        return proxy._get_current_object()  # noqa: SLF001
    except RuntimeError:  # Outside a request.
        return _UNBOUND


def _spelled(scalar: Any) -> str:
    try:
        return spell(scalar)
    except TypeError, ValueError:  # It holds more than its base class, or has too many digits.
        return hex(scalar) if type(scalar) is int else repr(scalar)
