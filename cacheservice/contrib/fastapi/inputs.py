"""Records which request headers an ASGI application reads, and which other parts of the request.

No framework is consulted. The headers in the scope are replaced by equal objects that notice their use. Code
that looks for one header compares each name with the wanted one, which reveals that name even if the request
lacks the header. Any other use, such as decoding all names or building a dict, counts as reading everything.

Functions written in C, such as `str(name, "latin-1")`, read bytes without calling a method. So a name that is
taken out of its header and then not compared also counts as reading everything.

The record can still miss a read, so cache keys do not depend on it. It extends the response's Vary header.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from starlette.types import Scope

CLIENT: Final = b":client"
SERVER: Final = b":server"
"""CLIENT and SERVER are pseudo-header names for the two addresses of the connection."""


class Inputs:
    """The parts of one request that the application has read so far."""

    __slots__ = ("has_read_all", "names", "uncompared")

    def __init__(self) -> None:
        self.names: set[bytes] = set()
        """Headers that were looked up by name, present or not, and possibly CLIENT."""
        self.has_read_all = False
        """Whether a header was used in another way than a lookup by name."""
        self.uncompared: set[int] = set()
        """The ids of the names that were taken out of their headers, and not compared since."""

    @property
    def everything(self) -> bool:
        """Whether any header may have been read."""
        return self.has_read_all or bool(self.uncompared)

    def observe(self, scope: Scope) -> None:
        """Makes the scope report its use. May be repeated after middleware has added headers."""
        headers = list(scope["headers"])
        self.has_read_all |= not headers
        scope["headers"] = [self._observed(name, value) for name, value in map(_unobserved, headers)]
        if scope.get("client") is not None and not isinstance(scope["client"], _Address):
            scope["client"] = address = _Address(scope["client"])
            address.inputs = self

    def among(self, names: frozenset[bytes]) -> frozenset[bytes]:
        """Returns the given names that may have been read."""
        return names if self.everything else names & self.names

    def as_vary(self) -> list[bytes]:
        """Returns the names that were read, or "*"."""
        return [b"*"] if self.everything else sorted(self.names)

    def _observed(self, name: bytes, value: bytes) -> _Header:
        if isinstance(name, _Name) and isinstance(value, _Value):
            return _Header((name, value))
        observed_name, observed_value = _Name(_plain(name)), _Value(_plain(value))
        observed_name.inputs = observed_value.inputs = self
        observed_value.name = _plain(name)
        return _Header((observed_name, observed_value))


def headers_of(scope: Scope) -> list[tuple[bytes, bytes]]:
    """Returns the request's headers, with names in lower case, without counting them as read."""
    return [(bytes.lower(name), _plain(value)) for name, value in map(_unobserved, scope["headers"])]


def address_of(scope: Scope, key: str) -> tuple[Any, ...]:
    """Returns host and port of "client" or "server", or (), without counting them as read."""
    return _unobserved(scope.get(key) or ())


def _unobserved(pair: Iterable[Any]) -> tuple[Any, ...]:
    return tuple(tuple.__iter__(pair) if isinstance(pair, tuple) else pair)


def _plain(data: bytes) -> bytes:
    return bytes.__getitem__(data, slice(None)) if isinstance(data, bytes) else bytes(data)


class _Observed(bytes):
    """Bytes that call `used` before each of their methods."""

    inputs: Inputs

    def used(self) -> None:
        raise NotImplementedError

    def __reduce_ex__(self, _: object) -> tuple[type[bytes], tuple[bytes]]:
        self.used()
        return bytes, (_plain(self),)


def _reporting(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: _Observed, *arguments: Any, **keywords: Any) -> Any:
        self.used()
        return method(self, *arguments, **keywords)

    return call


for _name, _method in vars(bytes).items():
    if getattr(_method, "__objclass__", None) is bytes and _name not in ("__getattribute__", "__len__"):
        setattr(_Observed, _name, _reporting(_method))


class _Name(_Observed):
    __hash__ = _Observed.__hash__

    def used(self) -> None:
        self.inputs.has_read_all = True

    def taken(self) -> None:
        """Records that the application holds this name, which a lookup compares next."""
        if id(self) in self.inputs.uncompared:
            self.used()
        self.inputs.uncompared.add(id(self))

    def __eq__(self, other: object) -> bool:
        if type(other) is bytes:
            self.inputs.names.add(other.lower())
            self.inputs.uncompared.discard(id(self))
        else:
            self.used()
        return bytes.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        equal = self.__eq__(other)
        return equal if equal is NotImplemented else not equal

    def lower(self) -> bytes:
        return self if bytes.islower(self) else super().lower()


class _Value(_Observed):
    name: bytes

    def used(self) -> None:
        if self.name.lower() not in self.inputs.names:
            self.inputs.has_read_all = True


class _Header(tuple[Any, ...]):
    """A request header as a (name, value) pair, which records when the application accesses either."""

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        super().__getitem__(0).taken()
        return super().__iter__()

    def __getitem__(self, index: Any) -> Any:
        item = super().__getitem__(index)
        if isinstance(item, _Value):
            item.used()
        else:
            super().__getitem__(0).taken()
        return item


class _Address(tuple[Any, ...]):
    inputs: Inputs

    def __iter__(self) -> Iterator[Any]:
        self.inputs.names.add(CLIENT)
        return super().__iter__()

    def __getitem__(self, index: Any) -> Any:
        return tuple(self)[index]

    def __repr__(self) -> str:
        return repr(tuple(self))

    def __reduce_ex__(self, _: object) -> tuple[type[tuple[Any, ...]], tuple[tuple[Any, ...]]]:
        return tuple, (tuple(self),)
