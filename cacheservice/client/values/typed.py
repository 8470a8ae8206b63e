"""Typed values: the codec for Pydantic models and dataclasses, and the choice of a codec for a type."""

from __future__ import annotations

import copyreg
import json
from collections.abc import Mapping, Sequence
from dataclasses import MISSING
from functools import lru_cache
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Any, Generic, Literal, Union, get_args, get_origin, get_type_hints

from cacheservice.client.values.codecs import (
    Codec,
    Decoded,
    JsonCodec,
    MsgspecCodec,
    ProtobufCodec,
    is_message_class,
)
from cacheservice.client.values.exactness import Restorer, check_unchanged, details_of, restorer
from cacheservice.util.interruptions import raise_if_interrupted

if TYPE_CHECKING:
    from pydantic import TypeAdapter
    from typing_extensions import TypeForm

MAX_CACHED_CODECS = 1_000
"""Number of types whose codecs are kept. Building one takes about a millisecond."""

_JSON_SCALARS = (str, int, float, bool, NoneType)
_DETAILS = b',"details":'
_MAX_CACHED_DETAILS = 1_000
_VALUE = b',"value":'

# cloudpickle would copy this sentinel along with a dataclass, which Pydantic then refuses.
copyreg.pickle(type(MISSING), lambda _: "MISSING")


class PydanticCodec(Generic[Decoded]):
    """JSON for values of one type: a Pydantic model, a dataclass, `list[User]`, or any other that Pydantic
    supports. `Client.typed` and `Client.cached` use it. Requires the extra `pydantic`.

    A value is stored as `{"schema":"FINGERPRINT","value":...}`. The fingerprint covers the names of classes,
    and the names, types and constraints of their fields. A value with another fingerprint counts as a miss.
    If the type can have time zones or unset fields, `"details"` with these comes before `"value"`.
    With `check_schema=False`, the value is plain JSON with the fields' aliases, and any JSON that passes
    validation is accepted.

    Encoding refuses a value that would be read back changed, such as a `SecretStr` or an instance of a
    subclass. The constructor raises TypeError for a type that Pydantic does not support.

    Also refused are data in an excluded or private field, a date or a model in a field of type `Any`, NaN and
    infinity, a time zone of pytz or dateutil, and a zone in a `time`, a dict's key or a set's member. Binary
    `bytes` in a model need `ser_json_bytes` and `val_json_bytes` set to "base64". In an untyped field, a
    tuple becomes a list, and a `StrEnum` member a str. Plain JSON has a time's offset but not its zone, and
    all its fields count as set.
    """

    def __init__(self, type: TypeForm[Decoded], check_schema: bool = True) -> None:  # noqa: A002
        try:
            from pydantic import PydanticUserError
        except ImportError as error:
            raise ImportError(
                f"caching values of {type!r} needs Pydantic: install cacheservice with the extra `pydantic`"
            ) from error
        self.type: Any = type
        self.check_schema = check_schema
        try:
            self._adapter = _adapter(type)
            fingerprint, self._has_details = _structure(_without_none(type))
        except PydanticUserError as error:
            reason = error.message.partition(". ")[0]
            raise TypeError(
                f"values of {type!r} cannot be cached: use a dataclass or a Pydantic model, or choose a codec"
                f" ({reason})"
            ) from error
        self._head = b'{"schema":"%s"' % fingerprint.encode()
        self._prefix, self._detailed = self._head + _VALUE, self._head + _DETAILS

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.type, self.check_schema)

    def encode(self, value: Decoded) -> bytes:
        by_alias = not self.check_schema
        data = self._adapter.dump_json((value,), by_alias=by_alias, round_trip=True, warnings=False)[1:-1]
        read = self._validate(data)
        details = details_of(value, read) if self.check_schema else None
        check_unchanged(
            value, read if details is None else restorer(details)(read), with_details=self.check_schema
        )
        if not self.check_schema:
            return data
        if details is None and not self._has_details:
            return b"%s%s}" % (self._prefix, data)
        return b"%s%s%s%s}" % (
            self._detailed,
            json.dumps(details, separators=(",", ":")).encode(),
            _VALUE,
            data,
        )

    def decode(self, data: bytes) -> Decoded:
        if not self.check_schema:
            return self._validate(data)
        if data.startswith(self._prefix) and data.endswith(b"}"):
            return self._validate(data[len(self._prefix) : -1])
        if not (data.startswith(self._detailed) and data.endswith(b"}")):
            raise ValueError(f"it was not written with the current schema of {self.type!r}")
        end = data.index(_VALUE)  # The details have no object, and so no colon after a string.
        value, details = self._validate(data[end + len(_VALUE) : -1]), data[len(self._detailed) : end]
        if details == b"null":
            return value
        restore = _cached_restorer if len(details) < _MAX_CACHED_DETAILS else _restorer
        restored: Decoded = restore(details)(value)
        return restored

    def decode_loaded(self, data: bytes) -> Decoded:
        """Like `decode`, but refuses a value whose writer may have dropped details: it can be loaded."""
        if self._has_details and data.startswith(self._prefix):
            raise ValueError("it was written without its time zones and unset fields")
        return self.decode(data)

    def _validate(self, data: bytes) -> Decoded:
        value: Decoded
        (value,) = self._adapter.validate_json(b"[%s]" % data, by_alias=not self.check_schema, by_name=True)
        return value


def _adapter(kind: Any) -> TypeAdapter[tuple[Any]]:
    """Returns an adapter for a tuple of one value, since Pydantic refuses a config for a bare dataclass."""
    from pydantic import ConfigDict, TypeAdapter

    config = ConfigDict(
        title="value", ser_json_bytes="base64", val_json_bytes="base64", hide_input_in_errors=True
    )
    return TypeAdapter(tuple[kind], config=config)


def _restorer(details: bytes) -> Restorer:
    return restorer(json.loads(details))


_cached_restorer = lru_cache(256)(_restorer)


def _structure(kind: Any) -> tuple[str, bool]:
    """Returns a 64-bit hash of the type's JSON Schema, without its documentation and default values.

    Also returns whether the type has times, or models with fields that may be unset.
    """
    from hashlib import sha256

    from pydantic.json_schema import GenerateJsonSchema

    has_details = False

    class Structure(GenerateJsonSchema):
        def generate_inner(self, schema: Any) -> dict[str, Any]:
            # Metadata holds documentation, and annotations such as SkipJsonSchema that hide stored fields.
            bare: Any = {name: part for name, part in schema.items() if name != "metadata"}
            nonlocal has_details
            has_details |= bare["type"] == "datetime" or (
                bare["type"] == "model-field" and bare["schema"]["type"] == "default"
            )
            return super().generate_inner(bare)

        def default_schema(self, schema: Any) -> dict[str, Any]:
            return self.generate_inner(schema["schema"])  # A default may differ between processes.

        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:  # noqa: ARG002
            return {}

    def without_docstring(schema: dict[str, Any]) -> dict[str, Any]:
        if isinstance(schema.get("description"), str):  # A field of this name has a dict.
            del schema["description"]
        return schema

    schema = _adapter(kind).json_schema(by_alias=False, schema_generator=Structure)
    schema = json.loads(json.dumps(schema), object_hook=without_docstring)
    return sha256(json.dumps(schema, sort_keys=True).encode()).hexdigest()[:16], has_details


class _CheckedMsgspecCodec(MsgspecCodec[Any]):
    """The codec for the results of a function, which refuses those that would be read back changed."""

    def encode(self, value: Any) -> bytes:
        data = super().encode(value)
        check_unchanged(value, self.decode(data), with_details=True)
        return data


_cached_codec = lru_cache(MAX_CACHED_CODECS)(lambda kind, _spelling: PydanticCodec(kind))


def codec_for_type(kind: Any) -> Codec[Any] | None:
    """Returns the codec of `Client.typed`: None for bytes, a ProtobufCodec, or else a PydanticCodec."""
    if kind is bytes:
        return None
    if is_message_class(kind):
        return ProtobufCodec(kind)
    try:
        hash(kind)
    except TypeError:
        return PydanticCodec(kind)
    return _cached_codec(kind, repr(kind))  # `A | B` equals `B | A`, but has another schema.


def follows_annotations(codec: Codec[Any] | None) -> bool:
    """Whether `cached` adapts this codec to a function's return type.

    An application's own codec, or subclass, is never replaced: it may encrypt, for instance.
    """
    return type(codec) in (NoneType, JsonCodec, MsgspecCodec, ProtobufCodec, PydanticCodec)


def has_type(codec: Codec[Any] | None) -> bool:
    """Whether the codec was made for a specific type."""
    return isinstance(codec, MsgspecCodec | ProtobufCodec | PydanticCodec) and codec.type is not None


def codec_for_result(declared: Any, codec: Codec[Any] | None) -> Codec[Any] | None:
    """Returns the codec for a function's return type, given a client's codec that `follows_annotations`."""
    kind = _without_none(declared)  # A result of None is cached as an absence, without the codec.
    if kind in (Any, object, NoneType) or (isinstance(codec, JsonCodec) and _is_json(kind)):
        return codec
    if is_message_class(kind):
        return ProtobufCodec(kind)
    if isinstance(codec, MsgspecCodec):
        return _CheckedMsgspecCodec(kind)
    if isinstance(codec, PydanticCodec) and not codec.check_schema:
        return PydanticCodec(kind, check_schema=False)
    return codec_for_type(kind)


def allows_none(declared: Any, codec: Codec[Any] | None) -> bool:
    """Whether None is a valid result of a function with this return type. Only PydanticCodec checks it."""
    if not isinstance(codec, PydanticCodec):
        return True
    try:
        return _adapter(declared).validate_python((None,))[0] is None
    except Exception as error:  # The application's validators may raise anything for None.
        raise_if_interrupted(error)
        return False


def _without_none(kind: Any) -> Any:
    if get_origin(kind) not in (Union, UnionType):
        return kind
    return Union[tuple(part for part in get_args(kind) if part is not NoneType)]  # noqa: UP007


def _is_json(kind: Any, enclosing: tuple[Any, ...] = ()) -> bool:
    """Whether `json.loads` returns values of this type. `enclosing` has the TypedDicts that contain it."""
    origin, parts = get_origin(kind) or kind, get_args(kind)
    if origin in (dict, Mapping):
        return not parts or (parts[0] in (str, Any) and _is_json(parts[1], enclosing))
    if origin in (list, Sequence, Union, UnionType):
        return all(_is_json(part, enclosing) for part in parts)
    if origin is Literal:
        return all(type(part) in _JSON_SCALARS for part in parts)
    from typing_extensions import is_typeddict

    if is_typeddict(kind) and kind not in enclosing:
        try:
            return all(_is_json(part, (*enclosing, kind)) for part in get_type_hints(kind).values())
        except NameError:
            return False
    return kind in (*_JSON_SCALARS, Any, object, *enclosing)
