"""Codecs, which convert values to bytes and back."""

import json
import pickle
from typing import Any, Generic, Protocol, TypeVar

from google.protobuf.message import Message

Value = TypeVar("Value", default=bytes)
Decoded = TypeVar("Decoded", default=Any)
Parsed = TypeVar("Parsed", bound=Message)


class Codec(Protocol[Value]):
    """Converts the application's values to bytes and back. Its methods may raise any exception.

    SyncClient calls it from several threads. All clients that use a key need the same codec.
    """

    def encode(self, value: Value, /) -> bytes: ...

    def decode(self, data: bytes, /) -> Value: ...


class JsonCodec:
    """Compact JSON in UTF-8, which clients in any language can read.

    Values are read as JSON represents them: a tuple becomes a list, and the keys of a dict become str. NaN
    and infinities are refused, because JSON has none. Counters are valid JSON: `get` returns the value of
    `incr` as an int.
    """

    def __init__(self) -> None:
        self._encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))

    def encode(self, value: Any) -> bytes:
        return self._encoder.encode(value).encode()

    def decode(self, data: bytes) -> Any:
        return json.loads(data.decode())


class PickleCodec:
    """Pickle, for any Python object. Insecure unless everybody who can write to the cache is trusted.

    Whoever can write to the cache can run code in every process that reads from it. Reading a value also
    requires the classes as they were when it was written, or compatible ones.
    """

    def encode(self, value: Any) -> bytes:
        return pickle.dumps(value, protocol=5)

    def decode(self, data: bytes) -> Any:
        return pickle.loads(data)


class ProtobufCodec(Generic[Parsed]):
    """Messages of one generated class, in protobuf's binary format, which clients in any language can read.

    `typed` and `cached` choose it for such a class. The bytes do not name their type, so keep to one per key.
    """

    def __init__(self, type: type[Parsed]) -> None:  # noqa: A002
        if not is_message_class(type):
            raise TypeError(f"ProtobufCodec needs a generated message class, not {type!r:.100}")
        self.type = type

    def encode(self, value: Parsed) -> bytes:
        if not isinstance(value, self.type):
            raise TypeError(f"the value is no {self.type.__name__}")
        return value.SerializeToString()

    def decode(self, data: bytes) -> Parsed:
        return self.type.FromString(data)


def is_message_class(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, Message) and kind is not Message


class MsgspecCodec(Generic[Decoded]):
    """MessagePack, using msgspec: smaller and faster than JSON, and readable in any language.

    With `type`, for instance a msgspec.Struct, a dataclass or list[int], values are decoded to that type, and
    values that do not match it are errors. Otherwise they become dict, list, str and so on. Requires the
    extra cacheservice[msgspec].
    """

    def __init__(self, type: type[Decoded] | None = None) -> None:  # noqa: A002
        try:
            from msgspec import msgpack
        except ImportError as error:
            raise ImportError("MsgspecCodec needs msgspec: pip install 'cacheservice[msgspec]'") from error
        self.type = type
        self._encoder = msgpack.Encoder()
        self._decoder: Any = msgpack.Decoder(Any if type is None else type)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.type,)

    def encode(self, value: Decoded) -> bytes:
        data: bytes = self._encoder.encode(value)
        # The short form of 48 to 57 is one digit, like a counter. This is their form as a uint 8.
        return b"\xcc" + data if len(data) == 1 and data.isdigit() else data

    def decode(self, data: bytes) -> Decoded:
        value: Decoded = self._decoder.decode(data)
        return value
