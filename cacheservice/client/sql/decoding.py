"""Decodes a batch of stored values. Loops over rows are `map` over native functions, except for odd rows."""

import json
import re
import zlib
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from operator import attrgetter, methodcaller
from typing import Any, Literal

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from cacheservice.client.sql.columns import MISFIT_ERRORS, TEXT, arrow_type, needs_digits
from cacheservice.client.values.values import COMPRESSED, decompress

Format = Literal["json", "msgpack", "text"]
Misfit = Callable[[int, str], None]
"""Takes a row's position, and what is wrong with it."""

_COMPRESSED_SLICE_BYTES = 32 * 1024
"""zlib expands data about 1,000 times at most."""
_TYPED_START = '{"schema":"'
_TYPED = r'(?s)^\{"schema":"[0-9a-f]{16}"(?:,"details":[^:]*)?,"value":(.*)\}$'
"""What PydanticCodec puts around a value."""
_OBJECT_START = {"json": re.compile(rb"[ \t\r\n]*\{"), "msgpack": re.compile(rb"[\x80-\x8f\xde\xdf]")}
_PAIRS = json.JSONDecoder(object_pairs_hook=list, parse_int=str)


def each(function: Callable[[Any], Any], values: list[Any], misfit: Misfit, default: Any = None) -> list[Any]:
    """Applies the function to all values. Where it fails, or the value is None, the result is `default`."""
    results: list[Any] = []
    remaining = map(function, values)
    while len(results) < len(values):
        try:
            results.extend(remaining)
        except (*MISFIT_ERRORS, AttributeError, zlib.error) as error:
            if values[len(results)] is not None:
                misfit(len(results), str(error))
            results.append(default)
    return results


def in_slices(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Halves a batch with compressed values until each part is small, or a single entry."""
    if len(batch) > 1 and batch.nbytes > _COMPRESSED_SLICE_BYTES and _has_compressed(batch):
        for start, end in (0, len(batch) // 2), (len(batch) // 2, len(batch)):
            yield from in_slices(batch.take(pa.arange(start, end)))  # A view would keep all list items.
    else:
        yield batch


def _has_compressed(batch: pa.RecordBatch) -> bool:
    if "elements" in batch.schema.names:
        return bool(pc.starts_with(batch["elements"].values, COMPRESSED).true_count)
    return "value" in batch.schema.names and bool(pc.starts_with(batch["value"], COMPRESSED).true_count)


def unwrap(stored: pa.Array, form: Format, misfit: Misfit) -> list[bytes | None]:
    """Undoes the client's compression, and removes the fingerprints of typed values."""
    if pc.starts_with(stored, COMPRESSED[:-1]).true_count:
        stored = pa.array(each(decompress, stored.to_pylist(), misfit), pa.binary())
    if form == "json" and pc.starts_with(stored, _TYPED_START).true_count:
        stored = pc.replace_substring_regex(stored, _TYPED, r"\1")
    values: list[bytes | None] = stored.to_pylist()
    return values


def whole(values: list[Any], form: Format, type_name: str | None, misfit: Misfit) -> list[Any]:
    """Decodes each value for one column of the named type; with None, for inference."""
    kind = pa.string() if type_name is None else arrow_type(type_name)
    if form == "msgpack":
        return each(msgspec.msgpack.decode, values, misfit)
    if form == "text" and kind == pa.binary():
        return values
    if form == "text" and (kind in (pa.string(), TEXT) or pa.types.is_temporal(kind)):
        return each(bytes.decode, values, misfit)
    if kind == TEXT:  # It also takes text that is not JSON.
        return [None if value is None else msgspec.Raw(bytes(value)) for value in values]
    return each(msgspec.json.Decoder(msgspec.Raw if needs_digits(kind) else Any).decode, values, misfit)


def is_object(value: bytes | None, form: Format) -> bool:
    """Whether the encoded value begins like an object."""
    return bool(value and form != "text" and _OBJECT_START[form].match(value))


def sample(values: list[Any], form: Format) -> list[Any]:
    """Decodes values for inference. One that cannot be decoded becomes a msgspec.Raw."""
    failed: list[int] = []
    decoded = whole(values, form, None, lambda row, _: failed.append(row))
    for row in failed:
        decoded[row] = msgspec.Raw(values[row])
    return decoded


def fields(values: list[Any], form: Format, types: Mapping[str, str], misfit: Misfit) -> dict[str, list[Any]]:
    """Parses each object once, and returns the values of the fields in `types`. Others are skipped."""
    if any(re.search(r'["\\\x00-\x1f]', name) for name in types):
        found = _fields_of_maps(values, form, types, misfit)
    else:
        row = _row_class(tuple(types.items()), form)
        rows = each(getattr(msgspec, form).Decoder(row | None).decode, values, misfit)
        if not all(rows):
            rows = [each_row or row() for each_row in rows]
        found = {name: list(map(attrgetter(f"f{number}"), rows)) for number, name in enumerate(types)}
    if form == "json":
        _refuse_duplicates(values, found, misfit)
    return found


@lru_cache(maxsize=64)
def _row_class(types: tuple[tuple[str, str], ...], form: Format) -> Any:
    members: list[Any] = [
        (
            f"f{number}",
            msgspec.Raw if form == "json" and needs_digits(arrow_type(kind)) else Any,
            msgspec.field(default=None, name=name),
        )
        for number, (name, kind) in enumerate(types)
    ]
    return msgspec.defstruct("Row", members, gc=False)


def _fields_of_maps(
    values: list[Any], form: Format, types: Mapping[str, str], misfit: Misfit
) -> dict[str, list[Any]]:
    """The slower way, for names that a msgspec.Struct cannot have."""
    maps = each(getattr(msgspec, form).Decoder(dict[str, msgspec.Raw] | None).decode, values, misfit)
    return {
        name: whole(each(methodcaller("get", name), maps, misfit), form, kind, misfit)
        for name, kind in types.items()
    }


def _refuse_duplicates(values: list[Any], found: dict[str, list[Any]], misfit: Misfit) -> None:
    """Parsers disagree on a field that occurs twice (RFC 8259, section 4), and msgspec does not report it.

    So the text is searched for the name, and only rows that may have it twice are parsed again.
    """
    text = b"".join(filter(None, values))
    for name, column in found.items():
        quoted = msgspec.json.encode(name)
        escapes = _escapes(name)
        has_escapes = b"\\" in text and re.search(escapes.encode(), text)
        if not has_escapes and text.count(quoted) == len(column) - column.count(None):
            continue
        literal = "".join(f"\\x{byte:02x}" for byte in quoted)
        pattern = rf"(?s){literal}\s*:.*{literal}\s*:|{escapes}"
        suspects = pc.match_substring_regex(pa.array(values, pa.binary()), pattern)
        for row in pc.indices_nonzero(suspects).to_pylist():
            if _names(values[row]).count(name) > 1:
                misfit(row, f"the field {name!r} occurs more than once")
                column[row] = None


def _escapes(name: str) -> str:
    """Returns a pattern for the escape sequences with which JSON can spell the name in another way."""
    units = "|".join(name.encode("utf-16-be").hex(" ", 2).split())
    return rf"\\u(?i:{units})" + (r"|\\/" if "/" in name else "")


def _names(value: bytes) -> list[str]:
    try:
        return [name for name, _ in _PAIRS.decode(value.decode(errors="replace"))]
    except MISFIT_ERRORS:
        return []  # It is no object, which has been reported.
