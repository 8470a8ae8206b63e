"""Converts the values of Django's cache to bytes and back: counters, the serializer, and signatures."""

import logging
import os
import pickle
from functools import cache
from typing import Any, Final, Protocol, cast

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from cacheservice.contrib.django.lock import is_lock
from cacheservice.contrib.shared import pickles
from cacheservice.contrib.shared.pickles import Format, Untrusted
from cacheservice.errors import format_key
from cacheservice.util.interruptions import raise_if_interrupted

_log = logging.getLogger("cacheservice.contrib.django")

_NO_COUNTER: Final = b"="
"""Marker of a serialized value that would otherwise look like a counter. The serializer's bytes follow."""
_COUNTER_BITS: Final = 64
_UNREADABLE: Final = object()


class Serializer(Protocol):
    """Converts values to bytes and back, like the serializers of Django's Redis backend.

    It is not used for int of up to 64 bits, which is stored as decimal text so that nodes can increment it.
    Text from `dumps` is stored as UTF-8.
    """

    def dumps(self, value: Any, /) -> bytes | str: ...

    def loads(self, data: bytes, /) -> Any: ...


class PickleSerializer:
    """Pickle. By default in the protocol that the previous version of Python can read, too."""

    def __init__(self, protocol: int = pickle.DEFAULT_PROTOCOL) -> None:
        self._protocol = protocol

    def dumps(self, value: Any) -> bytes:
        return pickle.dumps(value, self._protocol)

    def loads(self, data: bytes) -> Any:
        return pickle.loads(data)


class StoredValues:
    """A serializer that unpickles gets only what this site has signed (pickles.py)."""

    def __init__(self, serializer: Any, options: dict[str, Any]) -> None:
        """`serializer` is the option of that name, and `options` has the others."""
        self._serializer = own = _serializer(serializer, options)
        is_ours = type(own) is PickleSerializer
        self._format = Format.PICKLE if is_ours else pickles.format_of(self._dumps, own.loads)

    def encode(self, key: str, value: Any) -> bytes:
        if type(value) is int and value.bit_length() < _COUNTER_BITS:
            return b"%d" % value
        data = self._dumps(value)
        if self._format is Format.DATA:
            return _NO_COUNTER + data if _is_integer(data.lstrip(_NO_COUNTER)) else data
        if self._format is Format.PICKLE and pickles.is_plain(data):
            return data
        return pickles.sign(_secrets()[0], key, data)

    def decode(self, key: str, data: bytes | None, default: Any) -> Any:
        """Returns the value, or `default` if there is none, or it cannot be read or trusted."""
        if data is None:
            return default
        try:
            if data[-1:].isdigit() and _is_integer(data):
                return int(data)
            if self._format is Format.DATA:
                is_marked = data.startswith(_NO_COUNTER) and _is_integer(data.lstrip(_NO_COUNTER))
                return self._serializer.loads(data[len(_NO_COUNTER) :] if is_marked else data)
            if self._format is Format.PICKLE and not pickles.is_signed(data):
                return pickles.load_plain(data)
            return self._serializer.loads(pickles.verified(_secrets(), key, data))
        except Exception as error:
            raise_if_interrupted(error)
            if not is_lock(data):
                _log.warning("treating the undecodable value of %s as a miss: %r", format_key(key), error)
            return default

    def is_present(self, key: str, data: bytes | None) -> bool:
        """Whether the key has a value that can be read, or a lock."""
        return data is not None and (is_lock(data) or self.decode(key, data, _UNREADABLE) is not _UNREADABLE)

    def moved(self, source: str, target: str, data: bytes) -> bytes:
        """Returns an entry's bytes for another key. Only a valid signature is renewed."""
        if self._format is Format.DATA:
            return data
        try:
            return pickles.sign(_secrets()[0], target, pickles.verified(_secrets(), source, data))
        except Untrusted:
            return data

    def _dumps(self, value: Any) -> bytes:
        """Converts a serializer's result as redis-py does."""
        dumped: object = self._serializer.dumps(value)
        if isinstance(dumped, bytes):
            return dumped
        if isinstance(dumped, str | int | float):
            return str(dumped).encode()
        if isinstance(dumped, bytearray | memoryview):
            return bytes(dumped)
        raise TypeError(f"the serializer's dumps must return bytes or str, not {type(dumped).__name__}")


def _serializer(option: Any, options: dict[str, Any]) -> Serializer:
    serializer: Any = import_string(option) if isinstance(option, str) else option
    if callable(serializer):
        try:
            serializer = serializer()
        except TypeError:  # Those of django-redis take the options.
            serializer = serializer(options=dict(options))
    if not (hasattr(serializer, "dumps") and hasattr(serializer, "loads")):
        raise ImproperlyConfigured(f"the option serializer needs the methods dumps and loads, got {option!r}")
    return cast("Serializer", serializer)


def _secrets() -> tuple[str | bytes, ...]:
    """Returns the secret that signs, and then the others that are accepted."""
    try:
        return settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS
    except ImproperlyConfigured:
        return (_secret_of_process(),)


@cache
def _secret_of_process() -> bytes:
    _log.warning("SECRET_KEY is not set, so processes share only plain data, and no other cached objects")
    return os.urandom(32)


def _is_integer(data: bytes) -> bool:
    return data.isdigit() or (data[:1] == b"-" and data[1:].isdigit())
