"""Decodes rows with mysql-replication, and gives their values PostgreSQL's text form. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from struct import pack
from types import SimpleNamespace
from typing import Any, Final
from uuid import UUID

from pymysql.protocol import MysqlPacket
from pymysqlreplication import row_event
from pymysqlreplication.constants import FIELD_TYPE, NONE_SOURCE
from pymysqlreplication.packet import BinLogPacketWrapper

from cacheservice.tools.follow.mysql import events
from cacheservice.tools.follow.mysql.catalog import Column
from cacheservice.tools.follow.transactions import Row

Image = dict[str, Any]
"""A row as the library gives it, without the columns that the log omits."""

_CLASSES: Final = {
    row_event.TableMapEvent,
    row_event.WriteRowsEvent,
    row_event.UpdateRowsEvent,
    row_event.PartialUpdateRowsEvent,
    row_event.DeleteRowsEvent,
}
_RAW: Final = "iso-8859-1"
"""Decodes any bytes, so that no value of another column can fail a row."""
_UNKNOWN: Final = object()
"""A value that the library gives as None, such as the date 0000-00-00."""


class Layout:
    """The columns of a table, from a table map. Like `images`, it may raise any exception of the library."""

    def __init__(self, table_map: bytes, *, is_mariadb: bool) -> None:
        self._server = SimpleNamespace(charset="utf8", _get_dbms=lambda: "mariadb" if is_mariadb else "mysql")
        self._tables: dict[int, Any] = {}
        columns = self._decode(events.without_vectors(table_map)).columns
        self._has_names = all(column.name for column in columns)
        self._json = [column for column in columns if column.type == FIELD_TYPE.JSON]
        for column in columns:
            column.character_set_name = _RAW

    def images(self, event: bytes) -> list[list[Image]]:
        """Returns the row of each insert or delete, or the old and the new row of each update."""
        if not self._has_names:  # Nor are signs and labels known without binlog_row_metadata=FULL.
            return [[{}]]
        for column in self._json:  # Documents are skipped like blobs, if their format allows it.
            column.type = FIELD_TYPE.JSON if event[4] == events.PARTIAL_UPDATE else FIELD_TYPE.BLOB
        rows = self._decode(events.plain_rows(event)).rows
        if event[4] not in events.UPDATES:
            return [[_image(row, "")] for row in rows]
        return [[old := _image(row, "before_"), old | _image(row, "after_")] for row in rows]

    def _decode(self, event: bytes) -> Any:
        # The library expects a packet with a status byte, and with a checksum.
        packet = b"\0" + event[:9] + pack("<I", len(event) + 4) + event[13:] + bytes(4)
        return BinLogPacketWrapper(
            MysqlPacket(packet, "utf8"),
            self._tables,
            self._server,
            mysql_version=(0, 0, 0),
            use_checksum=True,
            allowed_events=_CLASSES,
            only_tables=None,
            ignored_tables=None,
            only_schemas=None,
            ignored_schemas=None,
            freeze_schema=False,
            ignore_decode_errors=False,
            verify_checksum=False,
            optional_meta_data=True,
            enable_logging=False,
        ).event


def _image(row: dict[str, Any], which: str) -> Image:
    image: Image = row[f"{which}values"]
    for name, source in row[f"{which}none_sources"].items():
        if source == NONE_SOURCE.COLS_BITMAP:
            del image[name]
        elif source != NONE_SOURCE.NULL:
            image[name] = _UNKNOWN
    return image


def to_row(image: Image, columns: Mapping[str, Column]) -> Row:
    """Leaves out each value that is unknown, or of another type than the catalog says."""
    row: Row = {}
    for name, column in columns.items():
        value = image.get(name, _UNKNOWN)
        try:
            if value is not _UNKNOWN:
                row[name] = None if value is None else _text(value, column)
        except (ValueError, TypeError, AttributeError, LookupError):
            continue
    return row


def _text(value: Any, column: Column) -> str:
    match column.type:
        case "bool":
            return "t" if int(value) else "f"
        case "text":
            return str(value.encode(_RAW).decode(column.encoding))
        case "bytea":  # The log drops the trailing zeros of BINARY(n).
            return "\\x" + str(value.encode(_RAW).ljust(column.padded_bytes, b"\0").hex())
        case "uuid":
            return str(UUID(bytes=value.encode(_RAW).ljust(16, b"\0")))
        case "enum" if not value:
            raise ValueError("the library gives a label that is not UTF-8 as an empty one")
        case "enum":  # The library takes each label for UTF-8.
            return str(value.encode().decode(column.encoding))
        case "timestamp" | "timestamptz":
            if column.type == "timestamptz" and value <= datetime(1970, 1, 1):  # noqa: DTZ001
                raise ValueError("the zero timestamp, or one after 2038")
            text = value.isoformat(" ", "microseconds").rstrip("0").rstrip(".")
            return f"{text}+00" if column.type == "timestamptz" else str(text)
        case "numeric":
            return format(value, "f")
        case _ if column.declared.startswith("year") and value == 1900:
            return "0"
    return str(value)
