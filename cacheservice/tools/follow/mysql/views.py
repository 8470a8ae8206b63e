"""Reads the rows of information_schema for one table after another, with few queries for many tenants."""

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from cacheservice.tools.follow.mysql.database import Database

_MAX_SINGLE_QUERIES: Final = 20
"""After so many databases, one query reads the tables of that name in all of them."""


class View(NamedTuple):
    name: str
    columns: str
    rest: str = ""
    """What follows the conditions on the table."""
    schema_column: str = "table_schema"


class Views:
    """Serves one reading of the catalog, because it keeps what it has read."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._fold = name_folding(database)
        self._asked: Counter[tuple[View, str]] = Counter()
        self._all: dict[tuple[View, str], dict[str, list[Any]]] = {}

    def rows(self, view: View, schema: str, table: str) -> list[Any]:
        source = f"{view.columns} FROM information_schema.{view.name} WHERE table_name = %s"
        self._asked[view, table] += 1
        if self._asked[view, table] <= _MAX_SINGLE_QUERIES:
            return self._database.query(
                f"SELECT {source} AND {view.schema_column} = %s {view.rest}", table, schema
            )
        if (view, table) not in self._all:
            found = self._all[view, table] = defaultdict(list)
            for row in self._database.query(f"SELECT {view.schema_column}, {source} {view.rest}", table):
                found[self._fold(row[0])].append(row[1:])
        return self._all[view, table].get(self._fold(schema), [])


def name_folding(database: Database) -> Callable[[str], str]:
    """Returns a function that gives one text for the spellings of a database's or table's name."""
    return str.lower if database.query("SELECT @@lower_case_table_names")[0][0] else str
