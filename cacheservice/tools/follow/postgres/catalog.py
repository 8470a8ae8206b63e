"""Reads how the mapped tables are defined and published.

The view pg_publication_tables and the function pg_partition_tree would be shorter, but they lock tables, so a
migration of one table would hold up the invalidations of all.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.database import Database


class Column(NamedTuple):
    quoted: str
    type: str
    """The name of the type's output function without "out", which for a domain is that of its base type."""
    is_generated: bool
    is_fixed_size: bool
    is_not_null: bool
    is_identity: bool
    """Whether it is part of the replica identity."""
    is_listed: bool
    """False if the publication has a column list without it."""
    version: str
    """Changes with the column's definition, and with the labels of its enum."""


class Definition(NamedTuple):
    """A mapped table, or one of its partitions or children."""

    oid: int
    quoted: str
    kind: str
    """pg_class.relkind: "r" has rows, and "p" has partitions."""
    is_logged: bool
    is_partition: bool
    has_primary_key: bool
    has_row_filter: bool
    has_column_list: bool
    """In any publication."""
    is_via_root: bool
    published_by: list[str]
    """The catalog rows that publish it. They differ after it was removed and added again."""
    publication_version: str | None
    columns: dict[str, Column]


_QUERY = """
WITH RECURSIVE tree(number, oid, lineage, schemas, depth) AS (
    SELECT number, c.oid, ARRAY[c.oid], ARRAY[n.oid], 0
    FROM unnest(%s::name[], %s::name[]) WITH ORDINALITY mapped(schema, name, number)
    JOIN pg_namespace n ON nspname = schema
    JOIN pg_class c ON relnamespace = n.oid AND relname = name
  UNION ALL
    SELECT number, c.oid, CASE WHEN relispartition THEN lineage END || c.oid,
        CASE WHEN relispartition THEN schemas END || relnamespace, depth + 1
    FROM tree JOIN pg_inherits ON inhparent = tree.oid AND NOT inhdetachpending
    JOIN pg_class c ON c.oid = inhrelid
)
SELECT number, c.oid, relnamespace::regnamespace || '.' || quote_ident(relname) AS quoted, relkind,
    relpersistence = 'p' AS is_logged, relispartition,
    EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate) AS has_primary_key,
    r.prqual IS NOT NULL AS has_row_filter,
    EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = ANY(lineage) AND prattrs IS NOT NULL) AS has_list,
    pubviaroot IS TRUE AS is_via_root,
    ARRAY(
        SELECT oid::text FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = ANY(lineage)
        UNION SELECT oid::text FROM pg_publication_namespace WHERE pnpubid = p.oid AND pnnspid = ANY(schemas)
        UNION SELECT p.oid::text WHERE puballtables ORDER BY 1
    ) AS published_by,
    p.xmin::text,
    (
        SELECT json_object_agg(attname, json_build_array(
            quote_ident(attname), regexp_replace(typoutput::text, '_?out$', ''), attgenerated <> '',
            attlen > 0, attnotnull, relreplident = 'f' OR (attnum = ANY(indkey[0:indnkeyatts - 1])) IS TRUE,
            r.prattrs IS NULL OR attnum = ANY(r.prattrs),
            concat(a.xmin, (
                SELECT ' ' || sum(e.xmin::text::bigint) FROM pg_enum e
                WHERE enumtypid IN (t.oid, typelem, typbasetype)
            ))
        ) ORDER BY attnum)
        FROM pg_attribute a JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid AND attnum > 0
    ) AS columns
FROM tree JOIN pg_class c USING (oid)
LEFT JOIN pg_publication p ON pubname = %s
LEFT JOIN pg_publication_rel r ON prpubid = p.oid AND prrelid = c.oid
LEFT JOIN pg_index ON indrelid = c.oid AND indisvalid AND indimmediate
    AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END
ORDER BY depth, c.oid
"""


def read_catalog(
    database: Database, tables: Sequence[Table], publication: str
) -> dict[Table, list[Definition]]:
    """Returns each table's definition followed by those of its descendants; none if it does not exist."""
    found: dict[Table, list[Definition]] = {table: [] for table in tables}
    schemas, names = [table.schema for table in tables], [table.name for table in tables]
    for number, *fields, columns in database.query(_QUERY, schemas, names, publication):
        fields.append({name: Column(*values) for name, values in (columns or {}).items()})
        found[tables[number - 1]].append(Definition(*fields))
    return found
