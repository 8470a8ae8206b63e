"""Reads which values the mapped columns can have, for the sample of the cache's keys."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.database import Database
from cacheservice.tools.follow.sample import KINDS, ColumnKind, Kinds

_QUERY: Final = """
SELECT attname, regexp_replace(typoutput::text, '_?out$', ''), NOT attnotnull AS is_nullable,
    ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid IN (t.oid, typbasetype)) AS labels
FROM pg_namespace n JOIN pg_class c ON relnamespace = n.oid
JOIN pg_attribute ON attrelid = c.oid JOIN pg_type t ON t.oid = atttypid
WHERE nspname = %s AND relname = %s
"""
"""A type is named after its output function, which for a domain is that of its base type."""


def read_kinds(database: Database, tables: Iterable[Table]) -> Kinds:
    return {
        table: {
            name: ColumnKind(KINDS.get(type_name, "text"), is_nullable, labels)
            for name, type_name, is_nullable, labels in database.query(_QUERY, table.schema, table.name)
        }
        for table in tables
    }
