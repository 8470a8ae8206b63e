"""Finds what keeps a database from being followed, and the statements that mend it.

PostgreSQL refuses UPDATE and DELETE on a published table whose replica identity is missing, or has a column
that is not published. No statement here leads to that state, even if the ones before it have failed.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from cacheservice.tools.follow.mapping import Field, Table
from cacheservice.tools.follow.postgres.catalog import Definition
from cacheservice.tools.follow.postgres.database import Database

_TYPES: Final = {
    "": {"int2", "int4", "int8", "text", "varchar", "uuid", "date", "enum"},
    "hex": {"uuid", "bytea"},
    "date": {"date", "timestamp", "timestamptz"},
}
"""The types that a format accepts. Without a format, those that all languages print as PostgreSQL does."""
_OWN_PUBLICATION: Final = "name a new publication with --publication"
_LOCK_TIMEOUT: Final = "SET lock_timeout = '1s'"
"""While ALTER TABLE waits for its lock, all other statements on the table wait behind it."""
_SERVER: Final = """
SELECT current_setting('wal_level') AS wal_level, current_setting('application_name') AS name,
    current_setting('synchronous_standby_names') AS standbys,
    (SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate FROM pg_publication WHERE pubname = %s)
"""
_CAPACITY: Final = """
SELECT name, setting::int FROM pg_settings WHERE CASE name
    WHEN 'max_replication_slots' THEN setting::int <= (SELECT count(*) FROM pg_replication_slots)
    WHEN 'max_wal_senders' THEN setting::int <= (SELECT count(*) FROM pg_stat_replication) END
"""
_ROLE: Final = """
SELECT rolname FROM pg_roles WHERE rolname = session_user AND NOT rolsuper AND NOT rolreplication
    AND pg_has_role(to_regrole('rds_replication'), 'member') IS NOT TRUE
"""


class Problem(NamedTuple):
    text: str
    statements: tuple[str, ...] = ()

    def __str__(self) -> str:
        return self.text + "".join(f"\n    {statement};" for statement in self.statements)


def access_problems(database: Database) -> Iterator[Problem]:
    """Yields what prevents another replication connection with a slot."""
    for (role,) in database.query(_ROLE):
        yield Problem(f"the role {role} may not replicate", (f"ALTER ROLE {_quoted(role)} REPLICATION",))
    for name, value in database.query(_CAPACITY):
        text = f"{name} is used up; raise it, on standbys first, and restart"
        yield Problem(text, (f"ALTER SYSTEM SET {name} = {value + 3}",))


def server_problems(database: Database, publication: str) -> Iterator[Problem]:
    """Yields the settings with which no table may be followed."""
    [(wal_level, name, standbys, publishes_all)] = database.query(_SERVER, publication)
    if wal_level != "logical":
        text = f"wal_level is {wal_level}; change it, and restart"
        yield Problem(text, ("ALTER SYSTEM SET wal_level = logical",))
    names = {each.strip('"') for each in re.findall(r'"[^"]*"|[^\s,()]+', standbys.lower())}
    if names & {"*", name.lower()}:
        yield Problem("synchronous_standby_names would count the follower as a standby; list yours by name")
    if publishes_all is None:
        yield Problem(
            f"there is no publication {publication}", (f"CREATE PUBLICATION {_quoted(publication)}",)
        )
    elif not publishes_all:
        yield Problem(f"the publication {publication} omits some kinds of changes; {_OWN_PUBLICATION}")


def table_problems(table: Table, tree: list[Definition], publication: str) -> list[Problem]:
    """Returns the problems of the first step that has any: mapping, replica identity, publication."""
    if not tree:
        return [Problem(f"there is no table {table}")]
    leaves = [each for each in tree if each.kind == "r"]
    return (
        [Problem(text) for text in _mapping_problems(table, tree)]
        or [problem for leaf in leaves for problem in _identity_problems(table, leaf)]
        or list(_publication_problems(tree, publication))
    )


def _mapping_problems(table: Table, tree: list[Definition]) -> Iterator[str]:
    root = tree[0]
    if root.is_partition:
        yield f"{table} is a partition; map the partitioned table"
    if root.kind == "p" and root.is_via_root:
        yield f"publish_via_partition_root hides TRUNCATE of the partitions of {table}; {_OWN_PUBLICATION}"
    for each in tree:
        if each.kind not in "rp" or not each.is_logged:
            yield f"{each.quoted} is not an ordinary, logged table, so its changes are not streamed"
        if each.has_row_filter or any(not c.is_listed for n, c in each.columns.items() if n in table.columns):
            yield f"the publication omits rows or mapped columns of {each.quoted}; {_OWN_PUBLICATION}"
    for template in table.templates:
        for field in template.fields:
            yield from _field_problems(field, root)
        for name in root.columns:
            if any("{" + name + "}" in literal for literal in template.literals):
                yield f"{table}: " + "{{NAME}} is fixed text; a hash tag is {{{NAME}}}".replace("NAME", name)


def _field_problems(field: Field, table: Definition) -> Iterator[str]:
    column = table.columns.get(field.column)
    types = {"bool"} if "/" in field.format else _TYPES.get(field.format)
    if column is None:
        yield f"{table.quoted} has no column {field.column}"
    elif column.is_generated:
        yield f"{table.quoted}.{column.quoted} is generated; use the columns that it is computed from"
    elif types and column.type not in types:
        example = f"{{{field.column}:{'True/False' if column.type == 'bool' else 'text'}}}"
        yield f"{table.quoted}.{column.quoted} is {column.type}; say how your keys spell it, as in {example}"


def _identity_problems(table: Table, leaf: Definition) -> Iterator[Problem]:
    identity = {name for name, column in leaf.columns.items() if column.is_identity}
    missing = table.columns - identity
    if identity and not missing:
        return
    lack = f"lacks {', '.join(sorted(missing))}" if identity else "is missing"
    text = f"the replica identity of {leaf.quoted} {lack}"
    alter = f"ALTER TABLE {leaf.quoted} REPLICA IDENTITY"
    needed = [column for name, column in leaf.columns.items() if name in identity | missing]
    if leaf.has_column_list:
        yield Problem(f"{text}; widening it can stop writes, because a publication has a column list")
    elif not any(column.is_generated for column in leaf.columns.values()):
        yield Problem(text, (_LOCK_TIMEOUT, f"{alter} FULL"))
    # A long value would not fit into the index, and could no longer be written.
    elif identity and all(c.is_not_null and not c.is_generated and c.is_fixed_size for c in needed):
        columns = ", ".join(column.quoted for column in needed)
        index = f"replica_identity_{zlib.crc32(f'{leaf.quoted} {columns}'.encode()):08x}"
        create = f"CREATE UNIQUE INDEX CONCURRENTLY {index} ON {leaf.quoted} ({columns})"
        yield Problem(text, ("RESET lock_timeout", create, _LOCK_TIMEOUT, f"{alter} USING INDEX {index}"))
    else:
        yield Problem(f"{text}; FULL can stop writes because of a generated column, so use a unique index")


def _publication_problems(tree: list[Definition], publication: str) -> Iterator[Problem]:
    if all(each.published_by for each in tree if each.kind == "r"):
        return
    root = tree[0]
    text = f"{root.quoted} is not in the publication {publication}"
    if any(column.is_identity and column.is_generated for each in tree for column in each.columns.values()):
        yield Problem(f"{text}; adding it can stop writes, as its replica identity has a generated column")
    elif root.kind == "p" and not root.has_primary_key:
        yield Problem(f"{text}; give it a primary key first, or new partitions will refuse updates")
    else:
        names = ", ".join(f"ONLY {t.quoted}" for t in tree if not t.published_by and not t.is_partition)
        yield Problem(text, (f"ALTER PUBLICATION {_quoted(publication)} ADD TABLE {names}",))


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
