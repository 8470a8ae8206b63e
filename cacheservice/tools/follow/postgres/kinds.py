"""Reads which values the mapped columns can have, for the sample of the cache's keys."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.database import Database
from cacheservice.tools.follow.sample import ColumnKind, Kind, Kinds

_KINDS: Final[dict[str, Kind]] = {
    "int2out": "integer",
    "int4out": "integer",
    "int8out": "integer",
    "numeric_out": "decimal",
    "boolout": "boolean",
    "uuid_out": "uuid",
    "byteaout": "bytes",
    "date_out": "date",
    "timestamp_out": "timestamp",
    "timestamptz_out": "timestamp",
    "enum_out": "enum",
}
"""By the type's output function, which for a domain is that of its base type."""
_QUERY: Final = """
SELECT attname, typoutput::text, NOT attnotnull AS is_nullable,
    ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid IN (t.oid, typbasetype)) AS labels
FROM pg_namespace n JOIN pg_class c ON relnamespace = n.oid
JOIN pg_attribute ON attrelid = c.oid JOIN pg_type t ON t.oid = atttypid
WHERE nspname = %s AND relname = %s
"""


def read_kinds(database: Database, tables: Iterable[Table]) -> Kinds:
    return {
        table: {
            name: ColumnKind(_KINDS.get(output, "text"), is_nullable, labels)
            for name, output, is_nullable, labels in database.query(_QUERY, table.schema, table.name)
        }
        for table in tables
    }
