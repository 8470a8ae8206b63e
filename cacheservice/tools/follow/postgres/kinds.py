"""Reads which values the mapped columns can have, for flushes and the sample of the cache's keys."""

from collections.abc import Container, Sequence
from typing import Final

from cacheservice.tools.follow.kinds import ANYTHING, KINDS, ColumnKind, Kinds
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.catalog import Definition
from cacheservice.tools.follow.postgres.database import Database

_QUERY: Final = """
SELECT number, attname, regexp_replace(typoutput::text, '_?out$', ''), NOT attnotnull AS is_nullable,
    ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid IN (t.oid, typbasetype)) AS labels
FROM unnest(%s::name[], %s::name[]) WITH ORDINALITY mapped(schema, name, number)
JOIN pg_namespace n ON nspname = schema JOIN pg_class c ON relnamespace = n.oid AND relname = name
JOIN pg_attribute ON attrelid = c.oid AND attname = ANY(%s::name[]) JOIN pg_type t ON t.oid = atttypid
"""
"""A type is named after its output function, which for a domain is that of its base type."""


def kinds_in(tree: list[Definition], spellable: Container[str]) -> dict[str, ColumnKind]:
    """Applications spell a column that does not fit its placeholder in some unknown way."""
    kinds = {}
    for name, column in tree[0].columns.items() if tree else ():
        labels = [each.partition(" ")[2] for each in column.labels if column.type == "enum"]
        kind = ColumnKind(KINDS.get(column.type, "text"), not column.is_not_null, labels)
        kinds[name] = kind if name in spellable else ANYTHING
    return kinds


def read_kinds(database: Database, tables: Sequence[Table]) -> Kinds:
    kinds: dict[Table, dict[str, ColumnKind]] = {table: {} for table in tables}
    schemas, names = [table.schema for table in tables], [table.name for table in tables]
    columns = sorted({column for table in tables for column in table.columns})
    for number, name, type_name, is_nullable, labels in database.query(_QUERY, schemas, names, columns):
        kinds[tables[number - 1]][name] = ColumnKind(KINDS.get(type_name, "text"), is_nullable, labels)
    return kinds
