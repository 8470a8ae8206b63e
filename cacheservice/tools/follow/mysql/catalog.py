"""Reads the server's settings and the mapped tables' definitions, and finds their problems."""

import re
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from dataclasses import field as attribute
from functools import partial
from typing import Any, Final, NamedTuple

import pymysql

from cacheservice.tools.follow.kinds import ANYTHING, KINDS, ColumnKind, Kinds
from cacheservice.tools.follow.mapping import Field, Table
from cacheservice.tools.follow.mysql.columns import Definition
from cacheservice.tools.follow.mysql.database import Database
from cacheservice.tools.follow.mysql.statements import Name
from cacheservice.tools.follow.mysql.views import View, Views
from cacheservice.tools.follow.problems import Problem, brace_problems, collation_problems, fields_of, misfit
from cacheservice.tools.follow.source import CannotFollow

_TYPES: Final = {
    **dict.fromkeys(["tinyint", "smallint", "mediumint", "int", "bigint", "year"], "int8"),
    **dict.fromkeys(["char", "varchar", "tinytext", "text", "mediumtext", "longtext"], "text"),
    **dict.fromkeys(["binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob"], "bytea"),
    "uuid": "uuid",
    "enum": "enum",
    "decimal": "numeric",
    "date": "date",
    "datetime": "timestamp",
    "timestamp": "timestamptz",
}
"""Their counterparts in PostgreSQL. mysql-replication does not give the others as the server prints them."""
_LABEL: Final = re.compile(r"'((?:[^']|'')*)'")
_ENCODINGS: Final = {
    **dict.fromkeys(["utf8", "utf8mb3", "utf8mb4"], "utf-8"),
    "latin1": "cp1252",
    "ucs2": "utf-16-be",
    "utf16": "utf-16-be",
    "utf32": "utf-32-be",
}
_VARIANTS: Final = {"case": "E", "accents": "é", "trailing spaces": "e "}
"""What a collation may take for an e."""
ENGINES: Final = {"InnoDB", "MyISAM", "Aria", "MEMORY", "ROCKSDB"}
_MISSING: Final = {1049, 1146}
"""The errors for an unknown database and an unknown table."""
_COLUMNS: Final = View(
    "columns",
    "column_name, privileges, data_type, column_type, character_set_name, collation_name,"
    " character_octet_length, extra, is_nullable, generation_expression",
    "ORDER BY ordinal_position",
)
_TABLES: Final = View("tables", "table_type, engine")
_RULES: Final = View(
    "referential_constraints", "constraint_name, update_rule, delete_rule", schema_column="constraint_schema"
)
_KEY_COLUMNS: Final = View(
    "key_column_usage",
    "referenced_table_schema, referenced_table_name, lower(column_name), lower(referenced_column_name),"
    " constraint_name",
    "AND referenced_table_name IS NOT NULL",
)
_ROW_SETTINGS: Final = {"binlog_format": "ROW", "binlog_row_image": "FULL", "binlog_row_metadata": "FULL"}


class Column(NamedTuple):
    type: str
    """The counterpart in PostgreSQL; empty if there is none."""
    declared: str
    encoding: str
    padded_bytes: int
    collation: str
    is_virtual: bool
    is_nullable: bool

    @property
    def kind(self) -> ColumnKind:
        labels = [label.replace("''", "'").replace("\\\\", "\\") for label in _LABEL.findall(self.declared)]
        return ColumnKind(KINDS.get(self.type, "text"), self.is_nullable, labels)


class ForeignKey(NamedTuple):
    child: Name
    columns: frozenset[str]
    referenced: frozenset[str]
    on_update: str
    on_delete: str


def name_of(table: Table) -> Name:
    return table.schema.lower(), table.name.lower()


def server_problems(database: Database) -> Iterator[Problem]:
    """Yields the settings with which no table may be followed."""
    gtids = "'ON'" if database.is_mariadb else "@@gtid_mode"
    [(has_log, is_read_only, gtid_mode)] = database.query(f"SELECT @@log_bin, @@read_only, {gtids}")
    if not has_log:
        yield Problem("the binary log is off; set log_bin in the server's configuration, and restart")
    if is_read_only not in (0, "OFF"):
        yield Problem("the server is read-only; connect to the primary")
    if gtid_mode != "ON":
        modes = ["OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE", "ON"]
        steps = [f"SET PERSIST gtid_mode = {mode}" for mode in modes[modes.index(gtid_mode) + 1 :]]
        yield Problem(
            f"gtid_mode is {gtid_mode}, so the server does not tell when a commit is visible",
            ("SET PERSIST enforce_gtid_consistency = ON", *steps),
            "transactions that mix InnoDB with MyISAM then fail. With replicas, take each step on all "
            "servers, and let them catch up before the last",
        )


def write_problems(database: Database) -> Iterator[Problem]:
    """Finds a replica that is not read-only, and whose log lacks the writes of its primary."""
    if database.query("SELECT @@log_slave_updates")[0][0]:
        return
    with suppress(pymysql.OperationalError):  # The checks of the server name the missing right.
        if (
            database.query("SHOW GLOBAL STATUS WHERE variable_name = 'Slaves_running' AND value > 0")
            if database.is_mariadb
            else any("Yes" in row[10:12] for row in database.query("SHOW REPLICA STATUS"))  # Its threads run.
        ):
            yield Problem("the server is a replica that does not log what it applies; connect to the primary")


def setting_problems(database: Database) -> Iterator[Problem]:
    """Yields the settings with which changes lead to flushes."""
    [values] = database.query("SELECT " + ", ".join(f"@@global.{name}" for name in _ROW_SETTINGS))
    for (name, wanted), value in zip(_ROW_SETTINGS.items(), values, strict=True):
        if value != wanted:
            hazard = "the log grows" + ("" if "metadata" in name else "; open connections keep the old value")
            yield Problem(
                f"{name} is {value}, so the log does not tell which rows change",
                (f"SET {'GLOBAL' if database.is_mariadb else 'PERSIST'} {name} = '{wanted}'",),
                f"{hazard}. Put it into the configuration file, too" if database.is_mariadb else hazard,
            )


def grant(database: Database, rights: str, schema: str | None = None) -> str:
    user, _, host = database.query("SELECT CURRENT_USER()")[0][0].rpartition("@")
    return f"GRANT {rights} ON {_quoted(schema) if schema else '*'}.* TO {_quoted(user)}@{_quoted(host)}"


@dataclass
class _Reading:
    """What the catalog says of one mapped table."""

    definitions: dict[str, Definition] = attribute(default_factory=dict)
    columns: dict[str, Column] = attribute(default_factory=dict)
    kinds: dict[str, ColumnKind] = attribute(default_factory=dict)
    problems: list[Problem] = attribute(default_factory=list)
    foreign_keys: list[tuple[Name, ForeignKey]] = attribute(default_factory=list)
    versioned: set[Name] = attribute(default_factory=set)
    is_streamed: bool = True


class Catalog:
    """What the follower knows of the mapped tables at one time.

    Only the tables that are `stale`, or not in the `earlier` catalog, are read.
    """

    def __init__(
        self,
        database: Database,
        tables: Sequence[Table],
        earlier: Catalog | None = None,
        stale: Container[Table] = (),
    ) -> None:
        self._database = database
        self._views = Views(database)
        self._collations: dict[str, list[str]] = {}
        self._included = self._ignored = ""
        with suppress(pymysql.OperationalError, CannotFollow):  # The checks of the server say why.
            _, _, self._included, self._ignored = database.log_status()
        native = database.query("SHOW GLOBAL VARIABLES LIKE 'innodb_native_foreign_keys'")
        self.logs_cascades = [value for _, value in native] == ["OFF"]
        kept = earlier._readings if earlier else {}
        self._readings: dict[Table, _Reading] = {
            table: kept[table] if table in kept and table not in stale else self._read(table)
            for table in tables
        }
        del self._views
        readings = self._readings.items()
        self.columns = {table: each.columns for table, each in readings}
        """The mapped columns whose values can be spelled."""
        self.definitions = {table: each.definitions for table, each in readings}
        self.kinds: Kinds = {table: each.kinds for table, each in readings}
        self.unstreamed = {table for table, each in readings if not each.is_streamed}
        self.problems = list(dict.fromkeys(problem for _, each in readings for problem in each.problems))
        self.versioned = {name for _, each in readings for name in each.versioned}
        """MariaDB logs a DELETE from these as an update."""
        self.tables: dict[Name, list[Table]] = {}
        self.children: dict[Name, set[ForeignKey]] = {}
        """By parent, the foreign keys through which mapped tables change without an event."""
        for table, each in readings:
            self.tables.setdefault(name_of(table), []).append(table)
            for parent, key in each.foreign_keys:
                self.children.setdefault(parent, set()).add(key)

    def descendants(self, parents: Container[Name]) -> list[Table]:
        """Returns the mapped tables with a chain of foreign keys to one of the parents."""
        readings = self._readings.items()
        return [table for table, each in readings if any(name in parents for name, _ in each.foreign_keys)]

    def cascade(self, parent: Name, changed: frozenset[str] | None) -> set[Table]:
        """Returns the mapped tables that an update of these columns can reach. None is a delete."""
        reached, pending = set[tuple[Name, frozenset[str] | None]](), [(parent, changed)]
        while pending:
            name, columns = pending.pop()
            for key in self.children.get(name, ()):
                rule = key.on_delete if columns is None else key.on_update if columns & key.referenced else ""
                step = key.child, None if columns is None and rule == "CASCADE" else key.columns
                if _acts(rule) and step not in reached:
                    reached.add(step)
                    pending.append(step)
        return {table for name, _ in reached for table in self.tables.get(name, ())}

    def _read(self, table: Table) -> _Reading:
        found = _Reading()
        rows = self._columns(table, found, table.schema, table.name)
        if not rows:
            return found
        found.definitions = {name: Definition(*fields) for name, _, *fields in rows}
        found.kinds = dict.fromkeys(found.definitions, ANYTHING)
        columns = {name: _column(each) for name, each in found.definitions.items()}
        found.problems += brace_problems(table, list(columns))
        for name in sorted(table.columns):
            fields = [field for field in fields_of(table) if field.column == name]
            if name not in columns:
                found.problems.append(Problem(f"{table} has no column {name}"))
                continue
            column = columns[name]
            # BOOLEAN is TINYINT(1), which some use for small numbers.
            if column.declared.startswith(("tinyint(1)", "bit(1)")) and any(
                f.format != "text" for f in fields
            ):
                column = column._replace(type="bool")
            problems = [each for field in fields for each in _field_problems(table, field, column)]
            found.problems += problems
            if not problems:
                found.columns[name], found.kinds[name] = column, column.kind
            if column.type == "text":
                ignored = self._ignored_by(column.collation)
                found.problems += [p for f in fields for p in collation_problems(table.group, f, ignored)]
        if not self.logs_cascades:
            self._read_parents(table, found)
        return found

    def _ignored_by(self, collation: str) -> list[str]:
        if collation not in self._collations:
            text = f"CONVERT(%s USING {collation.partition('_')[0]}) COLLATE {collation}"
            equals = partial(self._database.query, f"SELECT {text} = {text}", "e")
            self._collations[collation] = [what for what, each in _VARIANTS.items() if equals(each)[0][0]]
        return self._collations[collation]

    def _columns(self, table: Table, found: _Reading, schema: str, name: str) -> list[Any]:
        """Reads a table on which the mapped one depends, and reports if its changes would be missed."""
        rows, kinds = (self._views.rows(view, schema, name) for view in (_COLUMNS, _TABLES))
        if not (rows and kinds) and is_missing(self._database, schema, name):
            if (schema, name) == (table.schema, table.name):
                found.problems.append(Problem(f"there is no table {table}"))
            return []
        # With SELECT alone, MariaDB shows a table without its foreign keys.
        if not (rows and kinds and all("references" in row[1] for row in rows)):
            statement = grant(self._database, "REFERENCES", schema)
            problem = Problem(
                f"the follower may not see the definitions of the tables in {schema}", (statement,)
            )
        elif kinds[0][1] not in ENGINES:
            problem = Problem(f"{schema}.{name} has no rows of its own; map the tables that hold them")
        elif any(row[3].endswith(") /* mariadb-5.3 */") for row in rows):  # The log lacks their sizes.
            problem = Problem(
                f"{schema}.{name} has fractions of seconds in an old format, so its rows cannot be read",
                (
                    "SET GLOBAL mysql56_temporal_format = ON",
                    f"ALTER TABLE {_quoted(schema)}.{_quoted(name)} FORCE",
                ),
                "this copies the table, and blocks writes to it meanwhile",
            )
        elif schema in self._ignored.split(",") or (
            self._included and schema not in self._included.split(",")
        ):
            problem = Problem(f"binlog-do-db or binlog-ignore-db keeps {schema} out of the binary log")
        else:
            if kinds[0][0] == "SYSTEM VERSIONED":
                found.versioned.add((schema.lower(), name.lower()))
            return rows
        found.problems.append(problem)
        found.is_streamed = False
        return []

    def _read_parents(self, table: Table, found: _Reading) -> None:
        pending, seen = [(table.schema, table.name)], set[Name]()
        while pending:
            schema, name = pending.pop()
            for constraint, on_update, on_delete in self._views.rows(_RULES, schema, name):
                if not (_acts(on_update) or _acts(on_delete)):
                    continue
                parts = [
                    each for each in self._views.rows(_KEY_COLUMNS, schema, name) if each[4] == constraint
                ]
                columns, referenced = (frozenset(part[index] for part in parts) for index in (2, 3))
                key = ForeignKey((schema.lower(), name.lower()), columns, referenced, on_update, on_delete)
                for parent in {part[:2] for part in parts}:
                    found.foreign_keys.append(((parent[0].lower(), parent[1].lower()), key))
                    if parent not in seen and self._columns(table, found, *parent):
                        pending.append(parent)
                    seen.add(parent)
        if seen:
            parents = ", ".join(sorted(".".join(each) for each in seen))
            text = (
                f"the server does not log cascades, so {table} is flushed when one can start from {parents}"
            )
            found.problems.append(Problem(text, is_note=True))


def is_missing(database: Database, schema: str, name: str) -> bool:
    """False also if the user has no right to know."""
    try:
        database.query(f"SHOW CREATE TABLE {_quoted(schema)}.{_quoted(name)}")
    except pymysql.Error as error:
        return error.args[0] in _MISSING
    return False


def _column(definition: Definition) -> Column:
    kind, declared, charset, collation, size, extra, nullable, _ = definition
    return Column(
        _TYPES.get(kind, ""),
        declared,
        _ENCODINGS.get(charset or "", charset or ""),
        size if kind == "binary" else 0,
        collation or "",
        "VIRTUAL" in (extra or ""),
        nullable == "YES",
    )


def _field_problems(table: Table, field: Field, column: Column) -> Iterator[Problem]:
    subject = f"{table}.{field.column}"
    if column.is_virtual:
        yield Problem(f"{subject} is generated; use the columns that it is computed from")
    elif not column.type:
        yield Problem(f"{subject} is {column.declared}, which has no exact spelling; use another column")
    elif column.type == "bool" and "/" not in field.format:
        yield Problem(
            f"{subject} is {column.declared}; say how your keys spell it, as in {{{field.column}:1/0}}"
        )
    elif advice := misfit(field, column.type):
        yield Problem(f"{subject} is {column.declared}; {advice}")


def _acts(rule: str) -> bool:
    return rule in ("CASCADE", "SET NULL")


def _quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"
