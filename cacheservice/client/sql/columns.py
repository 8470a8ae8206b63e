"""Column types: which decoded values fit them, and which type fits all values of a field."""

import re
from collections.abc import Callable
from datetime import datetime
from decimal import Context, Decimal, Inexact, InvalidOperation
from itertools import accumulate, chain, repeat
from operator import is_, length_hint
from types import NoneType
from typing import Any

import msgspec
import pyarrow as pa

from cacheservice.errors import InvalidArgument

MISFIT_ERRORS = (ValueError, TypeError, ArithmeticError, RecursionError, msgspec.MsgspecError)
JSON = pa.json_()
TEXT = pa.large_string()
"""A VARCHAR that takes any value: strings as they are, and others as JSON writes them."""
_MAX_EXACT_DOUBLE = 2**53
_NAMED = {
    "BOOLEAN": pa.bool_(),
    "INTEGER": pa.int32(),
    "BIGINT": pa.int64(),
    "UBIGINT": pa.uint64(),
    "DOUBLE": pa.float64(),
    "VARCHAR": pa.string(),
    "TEXT": TEXT,
    "BLOB": pa.binary(),
    "DATE": pa.date32(),
    "TIMESTAMP": pa.timestamp("us"),
    "TIMESTAMPTZ": pa.timestamp("us", "UTC"),
    "JSON": JSON,
}
_STRING = msgspec.json.Decoder(str | None)
_CLASSES: dict[pa.DataType, set[type]] = {
    pa.bool_(): {bool},
    pa.int32(): {int},
    pa.int64(): {int},
    pa.uint64(): {int},
    pa.float64(): {int, float},
    pa.string(): {str},
    pa.binary(): {bytes},
}


def arrow_type(name: str) -> pa.DataType:
    text = str(name).upper().replace(" ", "")
    if text.endswith("[]") and not text.startswith(("JSON", "DECIMAL")):
        return pa.list_(arrow_type(text[:-2]))
    if (match := re.fullmatch(r"DECIMAL\(([1-9]\d?),(\d+)\)", text)) and int(match[2]) <= int(match[1]) <= 38:
        return pa.decimal128(int(match[1]), int(match[2]))
    if text not in _NAMED:
        bound = f"{', '.join(_NAMED)}, DECIMAL(P,S) of up to 38 digits, or a list such as VARCHAR[]"
        raise InvalidArgument.of("a column's type", bound, repr(name))
    return _NAMED[text]


def needs_digits(kind: pa.DataType) -> bool:
    """Whether the type takes JSON text as it is (msgspec.Raw), because a float could lose digits of it."""
    return bool(kind in (JSON, TEXT) or pa.types.is_decimal(kind))


def to_array(values: list[Any], name: str, misfit: Callable[[int], None]) -> pa.Array:
    """Converts values to the named type. Those that do not fit become NULL; `misfit` gets their positions."""
    kind = arrow_type(name)

    def convert(start: int, end: int) -> pa.Array:
        try:
            return _exactly(values[start:end], kind)
        except MISFIT_ERRORS:
            pass
        if end - start == 1:
            misfit(start)
            return pa.nulls(1, kind)
        middle = (start + end) // 2
        return pa.concat_arrays([convert(start, middle), convert(middle, end)])

    return convert(0, len(values)) if values else pa.nulls(0, kind)


def _exactly(values: list[Any], kind: pa.DataType) -> pa.Array:
    """Arrow checks ranges. Classes are checked here, because Arrow would turn 19.99 into 19."""
    classes = set(map(type, values)) - {NoneType}
    if kind == TEXT:
        return pa.array(map(_text, values), kind)
    if needs_digits(kind):
        if classes - {msgspec.Raw}:
            _check_is_json(values)
        return _json(values) if kind == JSON else _decimals(values, kind)
    if pa.types.is_list(kind) and classes <= {list}:
        flat = _exactly(list(chain.from_iterable(filter(None, values))), kind.value_type)
        offsets = pa.array(accumulate(map(length_hint, values), initial=0), pa.int32())
        nulls = pa.array(map(is_, values, repeat(None)), pa.bool_())
        return pa.ListArray.from_arrays(offsets, flat, mask=nulls)
    if pa.types.is_temporal(kind) and classes <= {str}:
        return pa.array(values, pa.string()).cast(kind)
    if classes <= ({datetime} if kind == _NAMED["TIMESTAMPTZ"] else _CLASSES.get(kind, set())):
        return pa.array(values, kind)
    raise TypeError(kind)


def _check_is_json(value: Any) -> None:
    if msgspec.json.decode(msgspec.json.encode(value)) != value:
        raise ValueError("JSON cannot represent this MessagePack value")


def _text(value: Any) -> str | None:
    if isinstance(value, msgspec.Raw):
        try:
            value = _STRING.decode(value)
        except msgspec.DecodeError:
            return bytes(value).decode()
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, float):
        return repr(value)  # JSON has no NaN.
    if isinstance(value, bytes | datetime):
        return str(msgspec.to_builtins(value))
    _check_is_json(value)
    return str(msgspec.json.encode(value), "utf-8")


def _json(values: list[Any]) -> pa.Array:
    texts = list(map(msgspec.json.encode, values))
    storage = pa.array(texts, pa.string(), mask=pa.array(map(b"null".__eq__, texts), pa.bool_()))
    return pa.ExtensionArray.from_storage(JSON, storage)


def _decimals(values: list[Any], kind: pa.DataType) -> pa.Array:
    """Accepts numbers, and strings that hold one: that is how Pydantic and msgspec write a Decimal."""
    exact = Context(prec=kind.precision, traps=[Inexact, InvalidOperation])
    unit = Decimal(f"1e-{kind.scale}")
    numbers = msgspec.json.decode(msgspec.json.encode(values), type=list[Decimal | None])
    return pa.array([None if number is None else exact.quantize(number, unit) for number in numbers], kind)


class Inference:
    """The type for all values of a field so far. Strings stay strings, whatever they look like.

    A value that could not be decoded is added as a msgspec.Raw.
    """

    def __init__(self) -> None:
        self._classes: set[type] = set()
        self._low = self._high = 0

    def add(self, values: list[Any]) -> None:
        classes = set(map(type, values))
        self._classes |= classes - {NoneType}
        if int in classes:
            integers = list(filter(int.__instancecheck__, values))
            self._low, self._high = min(self._low, min(integers)), max(self._high, max(integers))

    def discard_objects(self) -> None:
        self._classes.discard(dict)

    @property
    def is_empty(self) -> bool:
        return not self._classes

    @property
    def has_undecodable(self) -> bool:
        return msgspec.Raw in self._classes

    @property
    def name(self) -> str:
        classes, largest = self._classes, max(-self._low, self._high)
        if classes == {int} and largest < 10**38:
            return "BIGINT" if self._low >= -(2**63) and self._high < 2**63 else "DECIMAL(38,0)"
        if float in classes and classes <= {int, float} and largest <= _MAX_EXACT_DOUBLE:
            return "DOUBLE"
        simple = {str: "VARCHAR", bool: "BOOLEAN", bytes: "BLOB", datetime: "TIMESTAMPTZ"}
        # Numbers never become JSON, in which DuckDB finds 19.99 equal to 20, and 5 greater than 10.
        mixed = "JSON" if classes <= {str, bool, list, dict} else "TEXT"
        return next((name for kind, name in simple.items() if classes == {kind}), mixed)
