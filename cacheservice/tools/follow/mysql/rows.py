"""Finds the wanted columns in row events, and gives their values PostgreSQL's text form. No I/O.

mysql-replication reads the table maps. It cannot skip a column of a row, so rows are read here.
"""

from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime
from functools import partial
from struct import pack
from types import SimpleNamespace
from typing import Any, Final
from uuid import UUID

from pymysql.protocol import MysqlPacket
from pymysqlreplication.constants import FIELD_TYPE as TYPE
from pymysqlreplication.packet import BinLogPacketWrapper
from pymysqlreplication.row_event import TableMapEvent

from cacheservice.tools.follow.mysql import events
from cacheservice.tools.follow.mysql.catalog import Column
from cacheservice.tools.follow.transactions import Row

Image = dict[str, bytes | None]
"""The wanted values of a row as they are stored, without those that the log omits."""
_Step = tuple[int, int, int, str]
"""Bytes to skip; then the bytes of a value's length, or its fixed size; and its name if it is wanted."""

_INTEGERS: Final = {TYPE.TINY: 1, TYPE.SHORT: 2, TYPE.INT24: 3, TYPE.LONG: 4, TYPE.LONGLONG: 8}
_SIZES: Final = _INTEGERS | {TYPE.YEAR: 1, TYPE.DATE: 3, TYPE.TIME: 3, TYPE.TIMESTAMP: 4, TYPE.DATETIME: 8}
_SIZES_BEFORE_FRACTION: Final = {TYPE.TIME2: 3, TYPE.TIMESTAMP2: 4, TYPE.DATETIME2: 5}
_STRINGS: Final = {TYPE.VARCHAR, TYPE.STRING, TYPE.BLOB}
_DIGIT_BYTES: Final = (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)


class Layout:
    """The columns of a table, from a table map. Like `images`, it may raise any exception."""

    def __init__(self, table_map: bytes, wanted: frozenset[str], *, is_mariadb: bool) -> None:
        """`wanted` has names in lower case."""
        columns = _parse_columns(events.without_vectors(table_map), is_mariadb=is_mariadb)
        self._has_names = all(each.name for each in columns)
        self._wanted = {each.name: each for each in columns if (each.name or "").lower() in wanted}
        self._sizes = [(*_size(each), each.name if each.name in self._wanted else "") for each in columns]
        self._json_bytes = (sum(each.type == TYPE.JSON for each in columns) + 7) // 8

    def images(self, event: bytes) -> list[list[Image]]:
        """Returns the row of each insert or delete, or the old and, if it differs, new row of each update.

        Returns nothing if no value is known.
        """
        if not self._has_names:  # Nor are signs and labels known without binlog_row_metadata=FULL.
            return []
        bitmaps, data = events.parse_rows(event)
        readers = {bitmap: self._reader(bitmap) for bitmap in set(bitmaps)}
        read_old, read_new = readers[bitmaps[0]], readers[bitmaps[-1]]
        changes, offset = [], 0
        while offset < len(data):
            old: Image = {}
            new, start, offset = old, offset, read_old(data, offset, old)
            if len(bitmaps) > 1:
                if event[4] == events.PARTIAL_UPDATE:  # A flag, and then a bit for each document.
                    offset += 1 + (self._json_bytes if data[offset] else 0)
                offset = read_new(data, offset, new := old.copy())
            if not start < offset <= len(data):
                raise ValueError("the rows do not fit the table map")
            changes.append([old] if old == new else [old, new])
        return changes

    def to_row(self, image: Image, columns: Mapping[str, Column]) -> Row:
        """Leaves out each value that is unknown, invalid, or of another type than the catalog says."""
        row: Row = {}
        for name, column in columns.items():
            try:
                value = image[name]
                row[name] = None if value is None else _text(value, self._wanted[name], column)
            except ValueError, TypeError, LookupError:
                continue
        return row

    def _reader(self, present: int) -> Callable[[bytes, int, Image], int]:
        sizes = self._sizes
        if present.bit_count() < len(sizes):
            sizes = [each for index, each in enumerate(sizes) if present >> index & 1]
        return partial(_read, sizes, {})


def _read(
    sizes: list[tuple[int, int, str]],
    plans: dict[bytes, tuple[list[_Step], Image, int]],
    data: bytes,
    start: int,
    image: Image,
) -> int:
    """Adds a row's wanted values to the image, and returns its end. Rows with the same NULLs share a plan."""
    offset = start + (len(sizes) + 7) // 8
    nulls = data[start:offset]
    steps, null_values, rest = plans.get(nulls) or plans.setdefault(nulls, _plan(sizes, nulls))
    for skipped, length_bytes, fixed_size, name in steps:
        start = offset + skipped
        if length_bytes == 2:
            offset = start + 2 + data[start] + 256 * data[start + 1]
        elif length_bytes == 1:
            offset = start + 1 + data[start]
        elif length_bytes:
            offset = start + length_bytes + int.from_bytes(data[start : start + length_bytes], "little")
        else:
            offset = start + fixed_size
        if name:
            image[name] = data[start + length_bytes : offset]
    image |= null_values
    return offset + rest


def _plan(sizes: list[tuple[int, int, str]], nulls: bytes) -> tuple[list[_Step], Image, int]:
    """Returns the steps through a row, its wanted NULLs, and the bytes after the last step."""
    steps, null_values, skipped, bits = [], Image(), 0, int.from_bytes(nulls, "little")
    for length_bytes, fixed_size, name in sizes:
        if bits & 1:
            if name:
                null_values[name] = None
        elif length_bytes or name:
            steps.append((skipped, length_bytes, fixed_size, name))
            skipped = 0
        else:
            skipped += fixed_size
        bits >>= 1
    return steps, null_values, skipped


def _parse_columns(table_map: bytes, *, is_mariadb: bool) -> Any:
    # The library expects a packet with a status byte, and with a checksum.
    packet = b"\0" + table_map[:9] + pack("<I", len(table_map) + 4) + table_map[13:] + bytes(4)
    return BinLogPacketWrapper(
        MysqlPacket(packet, "utf8"),
        {},
        SimpleNamespace(charset="utf8", _get_dbms=lambda: "mariadb" if is_mariadb else "mysql"),
        mysql_version=(0, 0, 0),
        use_checksum=True,
        allowed_events={TableMapEvent},
        only_tables=None,
        ignored_tables=None,
        only_schemas=None,
        ignored_schemas=None,
        freeze_schema=False,
        ignore_decode_errors=False,
        verify_checksum=False,
        optional_meta_data=True,
        enable_logging=False,
    ).event.columns


def _size(stored: Any) -> tuple[int, int]:
    """Returns the bytes of the length before each value, or else the fixed size."""
    match stored.type:
        case TYPE.VARCHAR | TYPE.STRING:
            return 2 if stored.max_length > 255 else 1, 0
        case TYPE.BLOB | TYPE.JSON | TYPE.GEOMETRY:
            return stored.length_size, 0
        case TYPE.ENUM | TYPE.SET | TYPE.FLOAT | TYPE.DOUBLE:
            return 0, stored.size
        case TYPE.BIT:
            return 0, stored.bytes
        case TYPE.NEWDECIMAL:
            return 0, sum(_DIGIT_BYTES[digits] for digits in _digit_groups(stored))
        case kind if kind in _SIZES_BEFORE_FRACTION:
            return 0, _SIZES_BEFORE_FRACTION[kind] + (stored.fsp + 1) // 2
        case _:
            pass
    return 0, _SIZES[stored.type]


def _text(value: bytes, stored: Any, column: Column) -> str:
    kind = stored.type
    match column.type:
        case "int8" if kind in _INTEGERS:
            return str(int.from_bytes(value, "little", signed=not stored.unsigned))
        case "int8" if kind == TYPE.YEAR:
            return str(value[0] and 1900 + value[0])
        case "bool" if kind in (TYPE.TINY, TYPE.BIT):
            return "t" if any(value) else "f"
        case "text" if kind in _STRINGS:
            return value.decode(column.encoding)
        case "bytea" if kind in _STRINGS:  # The log drops the trailing zeros of BINARY(n).
            return "\\x" + value.ljust(column.padded_bytes, b"\0").hex()
        case "uuid" if kind in _STRINGS:
            return str(UUID(bytes=value.ljust(16, b"\0")))
        # The library takes each label for UTF-8, and gives one that is not as empty.
        case "enum" if label := stored.enum_values[int.from_bytes(value, "little")]:
            return str(label.encode().decode(column.encoding))
        case "numeric" if kind == TYPE.NEWDECIMAL:
            return _decimal(value, stored)
        case "date" if kind == TYPE.DATE:
            bits = int.from_bytes(value, "little")
            return str(date(bits >> 9, bits >> 5 & 15, bits & 31))
        case "timestamp" if kind == TYPE.DATETIME2:
            bits = int.from_bytes(value[:5]) - 2**39
            day = date(*divmod(bits >> 22, 13), bits >> 17 & 31)
            return f"{day} {bits >> 12 & 31:02}:{bits >> 6 & 63:02}:{bits & 63:02}{_fraction(value[5:])}"
        case "timestamptz" if kind == TYPE.TIMESTAMP2 and (seconds := int.from_bytes(value[:4])):
            return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}{_fraction(value[4:])}+00"
    raise ValueError("the value has no spelling")


def _fraction(value: bytes) -> str:
    return f".{int.from_bytes(value):0{2 * len(value)}}".rstrip("0").rstrip(".")


def _digit_groups(stored: Any) -> list[int]:
    """A DECIMAL is stored in groups of nine digits, counted from the point."""
    before, after = stored.precision - stored.decimals, stored.decimals
    return list(filter(None, [before % 9, *[9] * (before // 9 + after // 9), after % 9]))


def _decimal(value: bytes, stored: Any) -> str:
    sign, rest, text = "" if value[0] & 0x80 else "-", bytes([value[0] ^ 0x80]) + value[1:], ""
    if sign:
        rest = bytes(byte ^ 0xFF for byte in rest)
    for digits in _digit_groups(stored):
        text += f"{int.from_bytes(rest[: _DIGIT_BYTES[digits]]):0{digits}}"
        rest = rest[_DIGIT_BYTES[digits] :]
    point = len(text) - stored.decimals
    return f"{sign}{int(text[:point] or 0)}.{text[point:]}".rstrip(".")
