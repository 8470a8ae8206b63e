"""Reads what DUMP answers: a value as an RDB file has it, the version of that format, and a checksum."""

from __future__ import annotations

from io import BytesIO
from typing import Final

from cacheservice.tools.importers.packing import Unfit
from cacheservice.tools.importers.rdb_collections import Elements, packed_elements, read_elements
from cacheservice.tools.importers.rdb_reader import RdbReader
from cacheservice.tools.importers.rdb_shapes import dialect, skip
from cacheservice.tools.importers.source import SourceValue

_FIRST_OF_VALKEY: Final = 80
"""The version from which on Valkey has types of its own."""


class UnknownType(Unfit):
    """The value is encoded in a way that this version does not know."""


def dumped_value(dump: bytes, expires_ms: int, wall_ms: int) -> SourceValue | None:
    """Returns None for a hash whose fields have all expired at `wall_ms`. Raises Unfit or UnreadableRdb."""
    value = dumped_elements(dump)
    if isinstance(value, bytearray):
        return SourceValue(bytes(value), expires_ms)
    packed = packed_elements(value, wall_ms)
    return SourceValue(packed, expires_ms, is_collection=True) if packed else None


def dumped_elements(dump: bytes) -> Elements | bytearray:
    """Returns the value as `read_elements` does. Raises Unfit or UnreadableRdb."""
    values, records = dialect(is_valkey=int.from_bytes(dump[-10:-8], "little") >= _FIRST_OF_VALKEY)
    reader = RdbReader(BytesIO(dump))
    while (value_type := reader.byte()) in records:
        skip(reader, records[value_type])
    if value_type not in values:
        raise UnknownType(f"type {value_type} of a later version")
    return read_elements(reader, value_type, values[value_type][0])
