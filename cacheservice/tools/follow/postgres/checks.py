"""Finds what keeps a database from being followed, and the statements that mend it.

PostgreSQL refuses UPDATE and DELETE on a published table whose replica identity is missing, or has a column
that is not published. No statement here leads to that state, even if the ones before it have failed.
"""

import re
import zlib
from collections.abc import Iterator
from typing import Final

from cacheservice.tools.follow.mapping import Field, Table
from cacheservice.tools.follow.postgres.catalog import Definition
from cacheservice.tools.follow.postgres.database import Database
from cacheservice.tools.follow.problems import Problem, brace_problems, collation_problems, fields_of, misfit
from cacheservice.tools.follow.source import INDIRECT

_CHECKS_GENERATED: Final = 180_000
"""From this version on, a generated column in the replica identity must be published."""
_GENERATED: Final = "(publish_generated_columns = stored)"
_GENERATED_HAZARD: Final = "other subscribers of the publication then get generated columns, too"
_FULL_HAZARD: Final = (
    "the WAL then holds each old row, and new partitions do not inherit the setting. From PostgreSQL 18 on, "
    "a generated column that is not published makes UPDATE and DELETE fail: go back to REPLICA IDENTITY "
    "DEFAULT before you add one, or upgrade with one"
)
_INDEX_HAZARD: Final = (
    "if a migration drops this index or one of its columns, UPDATE and DELETE fail: go back to REPLICA "
    "IDENTITY DEFAULT first"
)
_PUBLISH_HAZARD: Final = (
    "if a migration drops the primary key of a published table, UPDATE and DELETE can fail"
)
_OWN_PUBLICATION: Final = "name a new publication with --publication"
_LOCK_TIMEOUT: Final = "SET lock_timeout = '1s'"
"""While ALTER TABLE waits for its lock, all other statements on the table wait behind it."""
_SERVER: Final = """
SELECT current_setting('wal_level') AS wal_level, current_setting('application_name') AS name,
    current_setting('synchronous_standby_names') AS standbys,
    (SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate FROM pg_publication WHERE pubname = %s)
"""
_READ_ONLY: Final = """
SELECT name FROM pg_settings WHERE name = 'default_transaction_read_only' AND setting = 'on'
    AND source NOT IN ('user', 'database user', 'client')
"""
_CITEXT: Final = """
SELECT attname FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
JOIN pg_type base ON base.oid IN (t.oid, t.typbasetype)
WHERE attrelid = %s AND attname = %s AND base.typname = 'citext'
"""
_NONDETERMINISTIC: Final = """
SELECT attname FROM pg_attribute JOIN pg_collation c ON c.oid = attcollation
WHERE attrelid = %s AND attname = %s AND NOT collisdeterministic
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
_TRANSACTION: Final = """
SELECT NULL::int AS pid, gid, owner AS role, database, NULL AS application, NULL AS event
FROM pg_prepared_xacts WHERE transaction = %s::text::xid
UNION ALL
SELECT pid, NULL, usename, datname, application_name, wait_event
FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE transactionid = %s::text::xid AND granted
"""


def transaction_problem(database: Database, xid: int, waiter: str) -> Problem:
    """Says who runs a transaction, and how to end it."""
    text = f"{waiter} for transaction {xid}"
    for pid, gid, role, name, application, event in database.query(_TRANSACTION, xid, xid):
        if pid is None:
            literal = "'" + gid.replace("'", "''") + "'"
            return Problem(
                f"{text}, which {role} has prepared; end it in the database {name}",
                (f"ROLLBACK PREPARED {literal}",),
                "that discards its changes; its transaction manager may need COMMIT PREPARED instead",
            )
        state = ", which waits for a synchronous standby" if event == "SyncRep" else ""
        return Problem(
            f"{text} of process {pid} (role {role}, database {name}, application {application!r}){state}",
            (f"SELECT pg_terminate_backend({pid})",),
            "that rolls an open transaction back, and completes a waiting commit without its standby",
        )
    return Problem(text)


def access_problems(database: Database) -> Iterator[Problem]:
    """Yields what prevents another replication connection with a slot."""
    if database.query("SHOW search_path")[0][0] != "pg_catalog":
        yield Problem(f"the options of the connection do not reach the server: {INDIRECT}")
    for (role,) in database.query(_ROLE):
        yield Problem(f"the role {role} may not replicate", (f"ALTER ROLE {_quoted(role)} REPLICATION",))
    for name, value in database.query(_CAPACITY):
        text = f"{name} is used up; raise it, on standbys first, and restart"
        yield Problem(text, (f"ALTER SYSTEM SET {name} = {value + 3}",))


def write_problems(database: Database) -> Iterator[Problem]:
    if database.query(_READ_ONLY):
        yield Problem(
            "the server is read-only (default_transaction_read_only); connect to the one that takes writes"
        )


def spelling_problems(database: Database, table: Table, root: Definition) -> Iterator[Problem]:
    for field in fields_of(table):
        if (column := root.columns.get(field.column)) and not column.is_fixed_size:
            ignored = ["case"] if database.query(_CITEXT, root.oid, field.column) else []
            if database.query(_NONDETERMINISTIC, root.oid, field.column):
                ignored.append("some differences, such as accents or case")
            if column.type == "bpchar":
                ignored.append("trailing spaces")
            yield from collation_problems(table.group, field, ignored)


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
        options = f" WITH {_GENERATED}" if database.version >= _CHECKS_GENERATED else ""
        create = f"CREATE PUBLICATION {_quoted(publication)}{options}"
        yield Problem(f"there is no publication {publication}", (create,))
    elif not publishes_all:
        yield Problem(f"the publication {publication} omits some kinds of changes; {_OWN_PUBLICATION}")


def table_problems(table: Table, tree: list[Definition], publication: str, version: int) -> list[Problem]:
    """Returns the problems of the first step that has any: mapping, replica identity, publication."""
    if not tree:
        return [Problem(f"there is no table {table}")]
    if problems := [
        *map(Problem, _mapping_problems(table, tree)),
        *brace_problems(table, [*tree[0].columns]),
    ]:
        return problems
    leaves = [each for each in tree if each.kind == "r"]
    problems = [each for leaf in leaves for each in _identity_problems(table, leaf, publication, version)]
    if all(each.is_note for each in problems):
        problems += _publication_problems(tree, publication, version)
    return problems


def is_streamed(tree: list[Definition]) -> bool:
    """Whether each change of the table's rows leads to a message."""
    return not any(
        each.kind not in "rp"
        or not each.is_logged
        or each.has_row_filter
        or (each.kind == "r" and not each.published_by)
        or (each.is_via_root and each.is_partition)
        for each in tree
    )


def spellable_columns(table: Table, tree: list[Definition]) -> set[str]:
    """Returns the mapped columns, except those whose types do not fit their formats."""
    columns = tree[0].columns if tree else {}
    fields = [field for field in fields_of(table) if field.column in columns]
    return table.columns - {field.column for field in fields if misfit(field, columns[field.column].type)}


def _mapping_problems(table: Table, tree: list[Definition]) -> Iterator[str]:
    root, mapped = tree[0], table.columns
    if root.is_partition:
        yield f"{table} is a partition; map the partitioned table"
    if root.kind == "p" and root.is_via_root:
        yield f"publish_via_partition_root hides TRUNCATE of the partitions of {table}; {_OWN_PUBLICATION}"
    for each in tree:
        if each.kind not in "rp" or not each.is_logged:
            yield f"{each.quoted} is not an ordinary, logged table, so its changes are not streamed"
        if each.has_row_filter or any(not c.is_listed for n, c in each.columns.items() if n in mapped):
            yield f"the publication omits rows or mapped columns of {each.quoted}; {_OWN_PUBLICATION}"
    for field in fields_of(table):
        yield from _field_problems(field, root)


def _field_problems(field: Field, table: Definition) -> Iterator[str]:
    column = table.columns.get(field.column)
    if column is None:
        yield f"{table.quoted} has no column {field.column}"
    elif column.generated:
        yield f"{table.quoted}.{column.quoted} is generated; use the columns that it is computed from"
    elif advice := misfit(field, column.type):
        yield f"{table.quoted}.{column.quoted} is {column.type}; {advice}"


def _identity_problems(table: Table, leaf: Definition, publication: str, version: int) -> Iterator[Problem]:
    identity = {name for name, column in leaf.columns.items() if column.is_identity}
    missing = table.columns - identity
    if identity and not missing:
        return
    lack = f"lacks {', '.join(sorted(missing))}" if identity else "is missing"
    text = f"the replica identity of {leaf.quoted} {lack}"
    alter = f"ALTER TABLE {leaf.quoted} REPLICA IDENTITY"
    generated = {column.generated for column in leaf.columns.values() if column.generated}
    full = Problem(text, (_LOCK_TIMEOUT, f"{alter} FULL"), _FULL_HAZARD)
    if leaf.has_column_list:
        yield _narrow_identity(table, text, identity, "a publication has a column list")
    elif not generated:
        yield full
    elif identity and (by_index := _identity_by_index(leaf, identity | missing, text)):
        yield by_index
    elif version >= _CHECKS_GENERATED and ("v" in generated or leaf.is_elsewhere_without_generated):
        yield _narrow_identity(table, text, identity, "a generated column cannot be published")
    elif version < _CHECKS_GENERATED or leaf.publishes_generated or leaf.publication_version is None:
        yield full
    else:
        both = f"DO $$ BEGIN ALTER PUBLICATION {_quoted(publication)} SET {_GENERATED}; {alter} FULL; END $$"
        yield Problem(text, (_LOCK_TIMEOUT, both), f"{_GENERATED_HAZARD}; {_FULL_HAZARD}")


def _identity_by_index(leaf: Definition, names: set[str], text: str) -> Problem | None:
    """Returns the problem with a unique index on these columns as its remedy, if they can have one."""
    needed = [column for name, column in leaf.columns.items() if name in names]
    # A long value would not fit into the index, and could no longer be written.
    if not all(column.is_not_null and not column.generated and column.is_fixed_size for column in needed):
        return None
    columns = ", ".join(column.quoted for column in needed)
    index = f"replica_identity_{zlib.crc32(f'{leaf.quoted} {columns}'.encode()):08x}"
    create = f"CREATE UNIQUE INDEX CONCURRENTLY {index} ON {leaf.quoted} ({columns})"
    alter = f"ALTER TABLE {leaf.quoted} REPLICA IDENTITY USING INDEX {index}"
    return Problem(text, ("RESET lock_timeout", create, _LOCK_TIMEOUT, alter), _INDEX_HAZARD)


def _narrow_identity(table: Table, text: str, identity: set[str], obstacle: str) -> Problem:
    text = f"{text}, and FULL would stop writes, because {obstacle}"
    if not identity:
        return Problem(f"{text}; give it a primary key")
    inexact = [each for each in table.templates if any(field.column not in identity for field in each.inputs)]
    prefixes = " ".join(sorted({prefix for each in inexact for prefix in table.prefixes_of(each)}))
    return Problem(
        f"{text}. So each UPDATE and DELETE invalidates all its keys under {prefixes}", is_note=True
    )


def _publication_problems(tree: list[Definition], publication: str, version: int) -> Iterator[Problem]:
    if all(each.published_by for each in tree if each.kind == "r"):
        return
    root, alter = tree[0], f"ALTER PUBLICATION {_quoted(publication)}"
    text = f"{root.quoted} is not in the publication {publication}"
    generated = {c.generated for each in tree for c in each.columns.values() if c.is_identity}
    if version < _CHECKS_GENERATED:
        generated.clear()
    if "v" in generated:
        text += "; adding it would stop writes, as its replica identity has a virtual column"
        yield Problem(f"{text}. Give it a primary key, and REPLICA IDENTITY DEFAULT")
    elif "s" in generated and root.publication_version and not root.publishes_generated:
        text += ", which must first publish the generated column of its replica identity"
        yield Problem(text, (f"{alter} SET {_GENERATED}",), _GENERATED_HAZARD)
    elif root.kind == "p" and not root.has_primary_key:
        yield Problem(f"{text}; give it a primary key first, or new partitions will refuse updates")
    else:
        names = ", ".join(f"ONLY {t.quoted}" for t in tree if not t.published_by and not t.is_partition)
        yield Problem(text, (f"{alter} ADD TABLE {names}",), _PUBLISH_HAZARD)


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
