"""Keeps the adapters from running code that another writer has put into the cache.

A *plain* pickle names only harmless types, and is stored as it is. Any other is followed by a signature of
the key and the pickle. `pickle.loads` ignores what follows a pickle, so older releases read both.
"""

import hmac
import pickle
from collections import OrderedDict
from collections.abc import Callable, Collection
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, auto
from functools import lru_cache
from io import BytesIO
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from cacheservice.util.interruptions import raise_if_interrupted

_SIGNED: Final = b"\xffs"
"""The end of a signed value. A pickle ends with a full stop, and a counter with a digit."""
_MAC_BYTES: Final = 16
_TRAILER_BYTES: Final = _MAC_BYTES + len(_SIGNED)

_HARMLESS: Final = {
    (kind.__module__, kind.__name__): kind
    for kind in (date, datetime, time, timedelta, timezone, ZoneInfo, Decimal, UUID, complex, OrderedDict)
}
"""A pickle can also set attributes of a class. These are immutable, or have a `__setstate__` that refuses."""


class Untrusted(pickle.UnpicklingError):
    """The pickle names a class or function, and has no valid signature."""


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> Any:
        if (module, name) == ("builtins", "getattr"):
            return lambda *arguments: _zone_constructor(*arguments)
        try:
            return _HARMLESS[module, name]
        except KeyError:
            raise Untrusted(f"it names {f'{module}.{name}'!r:.200}, and lacks our signature") from None


def _zone_constructor(owner: object, name: str) -> Callable[..., ZoneInfo]:
    """Stands in for the `getattr` by which a pickled ZoneInfo finds its constructor."""
    if owner is not ZoneInfo or name != "_unpickle":
        raise Untrusted("it names 'builtins.getattr', and lacks our signature")
    return lambda key, _is_cached: ZoneInfo(key)


def load_plain(data: bytes) -> Any:
    """Unpickles plain data. Raises Untrusted for other classes, and any exception for damaged data."""
    return _PlainUnpickler(BytesIO(data)).load()


def is_plain(data: bytes) -> bool:
    try:
        load_plain(data)
    except Exception as error:
        raise_if_interrupted(error)
        return False
    return True


def sign(secret: str | bytes, key: str, data: bytes) -> bytes:
    return b"".join((data, _mac(secret, key, data), _SIGNED))


def is_signed(data: bytes) -> bool:
    """Whether the data claims to be signed."""
    return data.endswith(_SIGNED)


def verified(secrets: Collection[str | bytes], key: str, signed: bytes) -> bytes:
    """Returns the data without its signature. Raises Untrusted unless one of the secrets has made that."""
    data, trailer = signed[:-_TRAILER_BYTES], signed[-_TRAILER_BYTES:]
    for secret in secrets:
        if secret and hmac.compare_digest(trailer, _mac(secret, key, data) + _SIGNED):
            return data
    raise Untrusted("it was not signed with our secret, or not for this key")


def _mac(secret: str | bytes, key: str, data: bytes) -> bytes:
    """HMAC-SHA-256 (RFC 2104), truncated."""
    mac, name = _keyed(secret).copy(), key.encode(errors="surrogatepass")
    mac.update(b"%d:%b" % (len(name), name))
    mac.update(data)
    return mac.digest()[:_MAC_BYTES]


@lru_cache(64)
def _keyed(secret: str | bytes) -> hmac.HMAC:
    material = secret if isinstance(secret, bytes) else secret.encode(errors="surrogatepass")
    return hmac.new(hmac.digest(material, b"cacheservice.contrib.pickles", "sha256"), digestmod="sha256")


class Format(Enum):
    """What a serializer writes."""

    DATA = auto()
    """Something that cannot name a function, such as JSON. It needs no signature."""
    PICKLE = auto()
    WRAPPED_PICKLE = auto()
    """Something that can, such as a compressed pickle. Every value needs a signature."""


class _Probe:
    """Only a format that can call a function turns it into `_probe_result()`."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _probe_result, ()


def _probe_result() -> object:
    return _Probe


def format_of(dumps: Callable[[Any], Any], loads: Callable[[Any], Any]) -> Format:
    """Tries a serializer out, since its name does not tell whether it uses pickle."""
    found, sample = Format.DATA, {"sample": [1]}
    try:
        if loads(dumps(_Probe())) is _Probe:
            found = Format.WRAPPED_PICKLE
            if load_plain(dumps(sample)) == sample:
                found = Format.PICKLE
    except Exception as error:
        raise_if_interrupted(error)
    return found
