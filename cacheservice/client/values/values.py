"""Conversion between the application's values and the bytes in the cache: codec and compression."""

import logging
import re
import zlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from inspect import getattr_static, isfunction
from typing import Any, Final, Generic, Protocol, TypeVar, cast

from cacheservice.client.values.arguments import are_bytes_below, checked_uint64
from cacheservice.client.values.codecs import Codec, MsgspecCodec, Value
from cacheservice.client.values.typed import PydanticCodec
from cacheservice.errors import InvalidArgument, UndecodableValue, format_key
from cacheservice.util.interruptions import raise_if_interrupted

COMPRESSED = b"\xc1CSz"
"""Marker of a compressed value. A zlib stream (RFC 1950) follows."""
UNCHANGED = b"\xc1CS="
"""Marker of an uncompressed value that itself starts with one of the markers."""
FINGERPRINTED = COMPRESSED + b"\xff"
"""Marker of a cached function's result that depends on enclosed values. Their fingerprint follows, and then,
unless the result is None, HAS_VALUE and the stored value.

No zlib stream begins like this, so for a reader that does not know the marker, the value is undecodable.
"""
FINGERPRINT_BYTES = 16
HAS_VALUE = b"="
MAX_BYTES = 64 * 1024 * 1024
"""Maximum size before compression, in bytes. Larger values are not compressed."""

_MARKED = COMPRESSED[:-1]
_COUNTER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_LEVEL = 1


def compress(data: bytes, above: int) -> bytes:
    """Returns the bytes to store. Data of more than `above` bytes is compressed if that makes it smaller."""
    if above < len(data) <= MAX_BYTES:
        compressed = COMPRESSED + zlib.compress(data, _LEVEL)
        if len(compressed) < len(data):
            return compressed
    return UNCHANGED + data if data.startswith((COMPRESSED, UNCHANGED)) else data


def decompress(data: bytes) -> bytes:
    """Drops a fingerprint, and reverses `compress`. Raises ValueError or zlib.error if there is no value."""
    if data.startswith(FINGERPRINTED):
        rest = data[len(FINGERPRINTED) + FINGERPRINT_BYTES :]
        if not rest.startswith(HAS_VALUE):
            raise ValueError("it records that a cached function has returned None")
        data = rest[len(HAS_VALUE) :]
    if data.startswith(UNCHANGED):
        return data[len(UNCHANGED) :]
    if not data.startswith(COMPRESSED):
        return data
    stream = zlib.decompressobj()
    whole = stream.decompress(memoryview(data)[len(COMPRESSED) :], MAX_BYTES + 1)
    if len(whole) > MAX_BYTES:
        raise ValueError(f"more than {MAX_BYTES} bytes when decompressed")
    if not stream.eof:
        raise ValueError("the compressed bytes end too early")
    if stream.unused_data:
        raise ValueError("there are bytes after the end of the compressed ones")
    return whole


_SHOWN_CHARACTERS = 200
_UNDECODABLE: Final = object()
_log = logging.getLogger(__name__)

Default = TypeVar("Default")


class Reading(Enum):
    """What is read."""

    ENTRY = auto()
    """The value of a key or a field, which may be a counter."""
    ELEMENT = auto()
    """An element of a list, or a message."""
    LOADED = auto()
    """A value that its reader loads again if it cannot be decoded."""


_ENTRY: Final = Reading.ENTRY
_LOADED: Final = Reading.LOADED


@dataclass(slots=True)
class _Counts:
    undecodable: int = 0
    """Number of values read so far, by a client and its views, that could not be decoded."""


class Inputs(Protocol):
    """What a loaded value depends on besides its key."""

    variant: bytes
    """Tells which variables the function ignores. Its fingerprints begin with this."""
    fingerprint: bytes
    """Empty if no value counts."""

    def check_unchanged(self) -> bool:
        """Returns whether they have not changed since the fingerprint was taken, and logs it if they have."""

    def warn(self) -> None:
        """Logs that they keep a call from using the cache."""


class Values(Generic[Value]):
    """Encodes values with the codec and compresses large ones (above `compress_above` bytes), and back.

    Without a codec, values are bytes. Compressed values are read whatever `compress_above` is.
    """

    inputs: Inputs | None = None
    header = b""
    """What its values begin with, if they have a fingerprint."""
    spared = FINGERPRINTED
    """What the values begin with that its loads leave alone, if they are for other enclosed values."""
    absence: bytes | None = None
    """What is stored for a loaded None, if that is not one of the nodes' absences."""

    def __init__(self, codec: Codec[Value] | None, compress_above: int | None) -> None:
        if isinstance(codec, type) and isfunction(getattr_static(codec, "encode", None)):
            raise TypeError(f"codec must be an object, not a class: {codec.__name__}()")
        if codec is not None and not (hasattr(codec, "encode") and hasattr(codec, "decode")):
            raise TypeError(f"codec must have `encode` and `decode`; for a type, use cache.typed({codec!r})")
        self.plain_below = _MARKED if codec is None else b""
        """Data that sorts before this is its own value, so that `decode` can be skipped."""
        self.allows_absence = True
        """Whether a read-through call may return None. If not, a cached absence counts as undecodable."""
        self.counts = _Counts()
        self.codec = codec
        self._compress_above = (
            None if compress_above is None else checked_uint64("compress_above", compress_above)
        )

    def with_codec(self, codec: Codec[Any] | None, *, allows_absence: bool = True) -> Values[Any]:
        """Returns the conversion for a view: another codec, with the same compression and counts."""
        values = Values(codec, self._compress_above)
        values.counts, values.allows_absence = self.counts, allows_absence
        return values

    def encode(self, key: str, value: Value) -> bytes:
        """Encodes a value.

        Raises TypeError if there is no codec and the value is not bytes, and InvalidArgument if the codec
        fails.
        """
        if self.codec is not None:
            data = self._encode_by(self.codec, key, value)
        elif isinstance(value, bytes):
            data = value
        else:
            hint = "with codec=JsonCodec(), or through cache.typed(TYPE), a client accepts other types"
            raise TypeError(f"a value must be bytes, not {type(value).__name__}; {hint}")
        if self._compress_above is None:
            return data if data < _MARKED else compress(data, MAX_BYTES)
        return compress(data, self._compress_above)

    def encode_all(self, keys: Iterable[str], values: Iterable[Value]) -> list[bytes]:
        """Encodes values in their order. The keys are for messages."""
        given: list[Any] = list(values)
        if self._compress_above is None and are_bytes_below(given, self.plain_below):
            return given
        return list(map(self.encode, keys, given))

    def decode(self, key: str, data: bytes, reading: Reading = _ENTRY) -> Value:
        """Decodes a value. Raises UndecodableValue if it was written with another codec or is damaged."""
        codec: Any = self.codec
        value: Any
        try:
            value = _unmarked(data, reading) if data.startswith(_MARKED) else data
            if reading is _LOADED and type(codec) is PydanticCodec:
                value = codec.decode_loaded(value)
            elif len(data) == 1 and reading is _ENTRY and isinstance(codec, MsgspecCodec) and data.isdigit():
                value = int(data)  # As MessagePack, it would be another number.
            elif codec is not None:
                value = codec.decode(value)
        except Exception as error:
            raise_if_interrupted(error)
            if reading is _ENTRY and _COUNTER.fullmatch(data):
                return cast("Value", int(data))
            by = "decompression" if codec is None else type(codec).__name__
            raise UndecodableValue(
                f"the value of {format_key(key)} cannot be decoded by {by}: {_describe_error(error)}", key=key
            ) from error
        decoded: Value = value
        return decoded

    def decode_all(self, key: str, data: list[bytes], reading: Reading = _ENTRY) -> list[Value]:
        """Like `decode`, for the elements of a collection."""
        if are_bytes_below(data, self.plain_below):
            return data  # type: ignore[return-value]
        return [self.decode(key, each, reading) for each in data]

    def can_decode(self, data: bytes) -> bool:
        try:
            self.decode("", data, Reading.LOADED)
        except UndecodableValue:
            return False
        return True

    def is_foreign(self, data: bytes | None) -> bool:
        """Whether a cached function has made the value from other enclosed values than this reader has."""
        if data is None or not data.startswith(self.spared):
            return False
        return not (self.header and data.startswith(self.header))

    def read(self, key: str, data: bytes, default: Default, reading: Reading = _ENTRY) -> Value | Default:
        """Decodes a value. Returns `default` if that fails, so that undecodable values count as misses."""
        if data < self.plain_below:
            return data  # type: ignore[return-value]
        try:
            return self.decode(key, data, reading)
        except UndecodableValue as error:
            if self.is_foreign(data):
                return default
            self.counts.undecodable += 1
            level = logging.WARNING if self.counts.undecodable == 1 else logging.DEBUG
            _log.log(level, "%s; undecodable values count as misses", error)
            return default

    def are_plain(self, data: Iterable[bytes]) -> bool:
        """Whether all of the data is its own value."""
        return self.codec is None and are_bytes_below(list(data), self.plain_below)

    def read_all(
        self, names: Sequence[str], data: Sequence[bytes], missing: Collection[int]
    ) -> list[Value | None]:
        """Decodes values in their order, with None for those that cannot be decoded, and at the positions in
        `missing`. The names are for messages."""
        if not missing and self.are_plain(data):
            return cast("list[Value | None]", list(data))
        return [
            None if row in missing else self.read(name, value, None)
            for row, (name, value) in enumerate(zip(names, data, strict=True))
        ]

    def read_many(self, found: dict[str, bytes]) -> dict[str, Value]:
        """Decodes the values, and leaves out those that cannot be decoded."""
        values: Any = found
        if not self.are_plain(found.values()):
            read = ((key, self.read(key, data, _UNDECODABLE)) for key, data in found.items())
            values = {key: value for key, value in read if value is not _UNDECODABLE}
        return cast("dict[str, Value]", values)

    def _encode_by(self, codec: Codec[Value], key: str, value: Value) -> bytes:
        name = type(codec).__name__
        try:
            data = codec.encode(value)
        except Exception as error:
            raise_if_interrupted(error)
            got = f"{type(value).__name__} for {format_key(key)}: {_describe_error(error)}"
            raise InvalidArgument.of("value", f"a value that {name} can encode", got) from error
        if not isinstance(data, bytes):
            raise TypeError(f"{name} must encode to bytes, not to {type(data).__name__}")
        return data


class _Stored(Values[bytes]):
    def encode(self, key: str, value: bytes) -> bytes:  # noqa: ARG002
        return value

    def decode(self, key: str, data: bytes, reading: Reading = _ENTRY) -> bytes:  # noqa: ARG002
        return data


STORED: Final = _Stored(None, None)
"""The conversion for a view that has the bytes as the nodes store them, with their markers."""


def _unmarked(data: bytes, reading: Reading) -> bytes:
    if reading is _LOADED and data.startswith(FINGERPRINTED):
        raise ValueError("a cached function has made it from the values that it encloses")
    return decompress(data)


def _describe_error(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:_SHOWN_CHARACTERS]
