"""Sorts the classes of enclosed values by what tells their objects apart.

A framework's classes are known by name, so that none has to be installed or imported.
"""

from dataclasses import is_dataclass
from enum import Enum, auto
from functools import cache, lru_cache, partial
from types import FunctionType, MethodType, NoneType
from typing import Final

from cacheservice.client.keys.spelling import SCALARS


class Kind(Enum):
    SCALAR = auto()
    ENUM = auto()
    TUPLE = auto()
    FROZENSET = auto()
    DATACLASS = auto()
    FUNCTION = auto()
    DJANGO_MODEL = auto()
    SQLALCHEMY_MODEL = auto()
    DJANGO_LAZY = auto()
    WERKZEUG_PROXY = auto()
    REQUEST = auto()
    """A web framework's request, or a view object that is made for one."""
    OTHER = auto()
    """A list, a connection and the like. They differ without changing a result."""


_REQUESTS: Final = {
    "aiohttp": ("BaseRequest", "AbstractView"),
    "blacksheep": ("Request",),
    "bottle": ("BaseRequest",),
    "django": ("HttpRequest", "View"),
    "falcon": ("Request",),
    "litestar": ("ASGIConnection",),
    "rest_framework": ("Request",),
    "sanic": ("Request",),
    "starlette": ("HTTPConnection", "HTTPEndpoint", "WebSocketEndpoint"),
    "tornado": ("HTTPServerRequest", "RequestHandler"),
    "webob": ("BaseRequest",),
    "werkzeug": ("Request",),
}
_BY_NAME: Final = {
    ("django", "Model"): Kind.DJANGO_MODEL,
    ("django", "SimpleLazyObject"): Kind.DJANGO_LAZY,
    ("werkzeug", "LocalProxy"): Kind.WERKZEUG_PROXY,
    ("cacheservice", "CachedMethod"): Kind.FUNCTION,
    **{(package, name): Kind.REQUEST for package, names in _REQUESTS.items() for name in names},
}
"""By the package and the name of a base class."""
_BY_BASE: Final[dict[Kind, tuple[type, ...]]] = {
    Kind.ENUM: (Enum,),
    Kind.SCALAR: (NoneType, *SCALARS),
    Kind.TUPLE: (tuple,),
    Kind.FROZENSET: (frozenset,),
    Kind.FUNCTION: (FunctionType, MethodType, partial, type(cache(id))),
}


def kind_of(value: object) -> Kind:
    cls: type = type(value)  # Not `isinstance`, which makes a lazy proxy load its object.
    return _kind_of_class(cls)


@lru_cache(1_024)
def _kind_of_class(cls: type) -> Kind:
    for base in cls.__mro__:
        if kind := _BY_NAME.get((str(base.__module__).partition(".")[0], base.__name__)):
            return kind
    if hasattr(cls, "_sa_class_manager"):
        return Kind.SQLALCHEMY_MODEL
    if is_dataclass(cls):
        return Kind.DATACLASS
    return next((kind for kind, bases in _BY_BASE.items() if issubclass(cls, bases)), Kind.OTHER)
