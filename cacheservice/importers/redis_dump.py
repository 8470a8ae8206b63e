"""Reads what DUMP answers: a value as an RDB file has it, the version of that format, and a checksum."""

from __future__ import annotations

from io import BytesIO
from typing import Final

from cacheservice.importers.packing import Unfit
from cacheservice.importers.rdb_collections import COLLECTION_TYPES, read_collection
from cacheservice.importers.rdb_reader import RdbReader
from cacheservice.importers.rdb_shapes import dialect, skip
from cacheservice.importers.source import MAX_SOURCE_VALUE_BYTES, TOO_LARGE, SourceValue

_FIRST_OF_VALKEY: Final = 80
"""The version from which on Valkey has types of its own."""


def dumped_value(dump: bytes, expires_ms: int, wall_ms: int) -> SourceValue | None:
    """Returns None for a hash whose fields have all expired at `wall_ms`. Raises Unfit or UnreadableRdb."""
    values, records = dialect(is_valkey=int.from_bytes(dump[-10:-8], "little") >= _FIRST_OF_VALKEY)
    reader = RdbReader(BytesIO(dump))
    while (value_type := reader.byte()) in records:
        skip(reader, records[value_type])
    if value_type not in values:
        raise Unfit(f"type {value_type} of a later version")
    if value_type in COLLECTION_TYPES:
        packed = read_collection(reader, value_type, wall_ms)
        return SourceValue(packed, expires_ms, is_collection=True) if packed else None
    kind, _ = values[value_type]
    if kind != "string":
        raise Unfit(kind)
    if (string := reader.string_up_to(MAX_SOURCE_VALUE_BYTES)) is None:
        raise Unfit(TOO_LARGE)
    return SourceValue(string, expires_ms)
