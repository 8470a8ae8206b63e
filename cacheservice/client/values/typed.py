"""Typed values: the codec for Pydantic models and dataclasses, and the choice of a codec for a type."""

from __future__ import annotations

import copyreg
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from hashlib import sha256
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Any, Generic, Literal, Union, get_args, get_origin
from uuid import UUID

from typing_extensions import get_type_hints, is_typeddict

from cacheservice.client.values.codecs import (
    Codec,
    Decoded,
    JsonCodec,
    MsgspecCodec,
    ProtobufCodec,
    is_message_class,
)
from cacheservice.util.interruptions import raise_if_interrupted

if TYPE_CHECKING:
    from pydantic import TypeAdapter
    from typing_extensions import TypeForm

MAX_CACHED_CODECS = 1_000
"""Number of types whose codecs are kept. Building one takes about a millisecond."""

_JSON_SCALARS = (str, int, float, bool, NoneType)
_SCALARS = frozenset({*_JSON_SCALARS, bytes, date, datetime, Decimal, UUID})

# cloudpickle would copy this sentinel along with a dataclass, which Pydantic then refuses.
copyreg.pickle(type(MISSING), lambda _: "MISSING")


class PydanticCodec(Generic[Decoded]):
    """JSON for values of one type: a Pydantic model, a dataclass, `list[User]`, or any other that Pydantic
    supports. `Client.typed` and `Client.cached` use it. Requires the extra `pydantic`.

    A value is stored as `{"schema":"FINGERPRINT","value":...}`. The fingerprint covers the names of classes,
    and the names, types and constraints of their fields. A value with another fingerprint counts as a miss.
    With `check_schema=False`, the value is plain JSON with the fields' aliases, and any JSON that passes
    validation is accepted.

    Encoding refuses a value that would be read back changed, such as a `SecretStr` or an instance of a
    subclass. The constructor raises TypeError for a type that Pydantic does not support.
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
            fingerprint = _fingerprint(_without_none(type))
        except PydanticUserError as error:
            reason = error.message.partition(". ")[0]
            raise TypeError(
                f"values of {type!r} cannot be cached: use a dataclass or a Pydantic model, or choose a codec"
                f" ({reason})"
            ) from error
        self._prefix = b'{"schema":"%s","value":' % fingerprint.encode()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.type, self.check_schema)

    def encode(self, value: Decoded) -> bytes:
        by_alias = not self.check_schema
        data = self._adapter.dump_json((value,), by_alias=by_alias, round_trip=True, warnings=False)[1:-1]
        _check_unchanged(value, self._validate(data), "value")
        return b"%s%s}" % (self._prefix, data) if self.check_schema else data

    def decode(self, data: bytes) -> Decoded:
        if not self.check_schema:
            return self._validate(data)
        if not (data.startswith(self._prefix) and data.endswith(b"}")):
            raise ValueError(f"it was not written with the current schema of {self.type!r}")
        return self._validate(data[len(self._prefix) : -1])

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


def _fingerprint(kind: Any) -> str:
    """Returns a 64-bit hash of the type's JSON Schema, without its documentation and default values."""
    from pydantic.json_schema import GenerateJsonSchema

    class Structure(GenerateJsonSchema):
        def generate_inner(self, schema: Any) -> dict[str, Any]:
            # Metadata holds documentation, and annotations such as SkipJsonSchema that hide stored fields.
            bare: Any = {name: part for name, part in schema.items() if name != "metadata"}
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
    return sha256(json.dumps(schema, sort_keys=True).encode()).hexdigest()[:16]


def has_iterator(value: Any) -> bool:
    """Whether the value is an iterator, or has one among its elements and fields."""
    seen: dict[int, Any] = {}
    ahead = [value]
    while ahead:
        part = ahead.pop()
        if isinstance(part, Iterator):
            return True
        if id(part) not in seen:
            seen[id(part)] = part
            ahead += (_parts(part) or {}).values()
    return False


def _check_unchanged(written: Any, read: Any, path: str) -> None:
    """Raises ValueError, naming the first field that differs, unless the two values have the same content.

    Containers are compared field by field, because a class's `==` may compare only an id.
    """
    if _class_of(written) is not _class_of(read) and {type(written), type(read)} != {list, tuple}:
        is_record = _is_model(type(written)) or is_dataclass(written)
        if is_record or written != read:
            raise ValueError(
                f"{path} is {type(written).__name__}, but would be read as {type(read).__name__}"
            )
    before, after = _parts(written), _parts(read)
    # In the hour that repeats when daylight saving time ends, == is false across time zones (PEP 495).
    if before is None and (
        written == read or (isinstance(written, datetime) and written.isoformat() == read.isoformat())
    ):
        return
    if before is None or after is None or before.keys() != after.keys():
        raise ValueError(f"{path} would be changed by storing it as JSON")
    for name, part in before.items():
        if type(part) not in _SCALARS or part != after[name]:
            _check_unchanged(part, after[name], f"{path}.{'*' if name is part else name}")


def _is_model(kind: type) -> bool:
    return "__pydantic_generic_metadata__" in vars(kind)


def _class_of(value: Any) -> Any:
    """Returns the value's class; `Page` for an instance of the generic model `Page[User]`."""
    kind = type(value)
    return (_is_model(kind) and kind.__pydantic_generic_metadata__["origin"]) or kind


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """Returns the fields or items of a value, or None if it is not a container."""
    if _is_model(type(value)):
        declared: dict[str, Any] = {name: vars(value).get(name) for name in type(value).model_fields}
        return {**declared, **(value.model_extra or {}), **(value.__pydantic_private__ or {})}
    if isinstance(value, set | frozenset):
        return {member: member for member in value}
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else None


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
        return MsgspecCodec(kind)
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
    if is_typeddict(kind) and kind not in enclosing:
        try:
            return all(_is_json(part, (*enclosing, kind)) for part in get_type_hints(kind).values())
        except NameError:
            return False
    return kind in (*_JSON_SCALARS, Any, object, *enclosing)
