"""Reads how the mapped tables are defined and published.

The view pg_publication_tables and the function pg_partition_tree would be shorter, but they lock tables, so a
migration of one table would hold up the invalidations of all.
"""

from collections.abc import Sequence
from typing import NamedTuple

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.database import Database


class Column(NamedTuple):
    quoted: str
    type: str
    """The name of the type's output function without "out", which for a domain is that of its base type."""
    generated: str
    """pg_attribute.attgenerated: "s" is stored, "v" is virtual, and empty is not generated."""
    is_fixed_size: bool
    is_not_null: bool
    is_identity: bool
    """Whether it is part of the replica identity."""
    is_listed: bool
    """False if the publication has a column list without it."""
    version: str
    """Changes with the column's definition."""
    declared: str
    """The type's OID and modifier."""
    has_missing: bool
    """Whether old rows lack it, and take its default. Any rewrite ends that, and so changes the version."""
    origin: str
    """Changes if the name comes to stand for another column or expression."""
    labels: list[str]
    """Those of its enum, each with its OID."""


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
    publishes_generated: bool
    """Whether the publication has publish_generated_columns."""
    is_elsewhere_without_generated: bool
    """Whether another publication, which lacks that option, publishes its updates or deletes."""
    file: int
    attachment: str | None
    """Changes when it is detached and attached again."""
    was_created_as_partition: bool
    """If so, each of its rows went through the stream."""
    columns: dict[str, Column]


_QUERY = """
WITH RECURSIVE tree(number, oid, lineage, schemas, depth, attachment) AS (
    SELECT number, c.oid, ARRAY[c.oid], ARRAY[n.oid], 0, NULL::text
    FROM unnest(%s::name[], %s::name[]) WITH ORDINALITY mapped(schema, name, number)
    JOIN pg_namespace n ON nspname = schema
    JOIN pg_class c ON relnamespace = n.oid AND relname = name
  UNION ALL
    SELECT number, c.oid, CASE WHEN relispartition THEN lineage END || c.oid,
        CASE WHEN relispartition THEN schemas END || relnamespace, depth + 1, pg_inherits.xmin::text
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
    p.xmin::text, (to_jsonb(p) ->> 'pubgencols' = 's') IS TRUE AS publishes_generated,
    EXISTS (
        SELECT FROM pg_publication o
        WHERE o.oid IS DISTINCT FROM p.oid AND (o.pubupdate OR o.pubdelete)
        AND to_jsonb(o) ->> 'pubgencols' <> 's'
        AND (o.puballtables
            OR o.oid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid = ANY(lineage))
            OR o.oid IN (SELECT pnpubid FROM pg_publication_namespace WHERE pnnspid = ANY(schemas)))
    ) AS is_elsewhere,
    relfilenode, attachment,
    -- ATTACH PARTITION updates each column's row, but not those of the system columns.
    relispartition AND relfilenode IN (0, c.oid) AND EXISTS (
        SELECT FROM pg_attribute system JOIN pg_attribute own USING (attrelid)
        WHERE attrelid = c.oid AND system.attnum = -1 AND own.attnum > 0 AND NOT own.attisdropped
            AND own.xmin = system.xmin AND own.cmin = system.cmin
    ) AS was_created_as_partition,
    (
        SELECT json_object_agg(attname, json_build_array(
            quote_ident(attname), regexp_replace(typoutput::text, '_?out$', ''), attgenerated,
            attlen > 0, attnotnull, relreplident = 'f' OR (attnum = ANY(indkey[0:indnkeyatts - 1])) IS TRUE,
            r.prattrs IS NULL OR attnum = ANY(r.prattrs),
            a.xmin::text, concat(atttypid, ' ', atttypmod), atthasmissing,
            concat(attnum, ' ', CASE WHEN attgenerated <> '' THEN (
                SELECT oid FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum
            ) END),
            CASE WHEN depth = 0 THEN ARRAY(
                SELECT e.oid || ' ' || enumlabel FROM pg_enum e
                WHERE enumtypid IN (t.oid, typelem, typbasetype) ORDER BY 1
            ) ELSE '{}' END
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

_FINGERPRINTS = """
WITH RECURSIVE tree(number, oid, schema, has_children, version) AS (
    SELECT number, c.oid, n.oid, relhassubclass, concat_ws(' ', c.xmin, (
        SELECT string_agg(concat_ws(' ', a.xmin, ARRAY(
            SELECT e.xmin::text FROM pg_enum e WHERE enumtypid IN (t.oid, typelem, typbasetype) ORDER BY e.oid
        ), (SELECT oid FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum)), ' ' ORDER BY attnum)
        FROM pg_attribute a JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid AND attnum > 0
    ))
    FROM unnest(%s::name[], %s::name[]) WITH ORDINALITY mapped(schema, name, number)
    JOIN pg_namespace n ON nspname = schema
    JOIN pg_class c ON relnamespace = n.oid AND relname = name
  UNION ALL
    SELECT number, c.oid, relnamespace, relhassubclass, concat_ws(' ', c.xmin, i.xmin)
    FROM tree JOIN pg_inherits i ON inhparent = tree.oid JOIN pg_class c ON c.oid = inhrelid
    WHERE has_children
)
SELECT number, concat_ws(
    ' ', sum(hashtextextended(concat_ws(' ', tree.oid, version, x.xmin, ARRAY(
        SELECT concat(oid, ' ', xmin) FROM pg_publication_rel WHERE prrelid = tree.oid ORDER BY oid
    ), ARRAY(
        SELECT concat(oid, ' ', xmin) FROM pg_publication_namespace WHERE pnnspid = schema ORDER BY oid
    )), 0)),
    (SELECT sum(hashtextextended(concat(oid, ' ', xmin), 0)) FROM pg_publication)
)
FROM tree LEFT JOIN pg_index x ON indrelid = tree.oid AND (indisprimary OR indisreplident) GROUP BY number
"""

_NAMESAKES = """
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relname = %s AND relkind IN ('r', 'p', 'v', 'm', 'f') AND NOT relispartition
    AND NOT starts_with(nspname, 'pg_') AND nspname <> 'information_schema'
"""


class Namesake(NamedTuple):
    """A table or a view of a given name in some schema."""

    is_table: bool
    version: str
    """Changes with most migrations."""


def read_namesakes(database: Database, name: str) -> dict[str, Namesake]:
    """Returns them by schema."""
    columns = "nspname, relkind IN ('r', 'p') AS is_table, concat(c.oid, ' ', c.xmin)"
    return {
        schema: Namesake(*rest) for schema, *rest in database.query(f"SELECT {columns} {_NAMESAKES}", name)
    }


def digest_namesakes(database: Database, name: str) -> str:
    """Returns a text that changes with the result of `read_namesakes`."""
    digest = "sum(hashtextextended(concat_ws(' ', nspname, c.oid, c.xmin), 0))"
    return str(database.query(f"SELECT {digest} {_NAMESAKES}", name)[0][0])


def have_parents(database: Database, oids: list[int]) -> bool:
    """Whether one of the tables is a partition or a child."""
    return bool(
        database.query("SELECT 1 AS one FROM pg_inherits WHERE inhrelid = ANY(%s::oid[]) LIMIT 1", oids)
    )


def read_fingerprints(database: Database, tables: Sequence[Table]) -> dict[Table, str]:
    """Returns texts that change with the tables' definitions, without reading the columns of partitions."""
    rows = database.query(_FINGERPRINTS, [table.schema for table in tables], [table.name for table in tables])
    return dict.fromkeys(tables, "") | {tables[number - 1]: text for number, text in rows}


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
