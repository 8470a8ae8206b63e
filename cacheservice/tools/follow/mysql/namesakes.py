"""Finds the databases that have a table of the name of a tenant's table.

The catalog omits those in which the follower has no rights. The log shows them with their first write.
"""

from collections.abc import Sequence
from typing import Final

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.mysql.catalog import is_missing
from cacheservice.tools.follow.mysql.database import Database
from cacheservice.tools.follow.mysql.statements import CHANGES_ROWS, Effect, Name
from cacheservice.tools.follow.mysql.views import name_folding
from cacheservice.tools.follow.roster import Roster

_SYSTEM: Final = {"mysql", "sys", "information_schema", "performance_schema"}
_QUERY: Final = "SELECT table_schema, table_type FROM information_schema.tables WHERE table_name = %s"


class Namesakes:
    def __init__(self, database: Database, mapped: Sequence[Table]) -> None:
        self._database = database
        self._fold = name_folding(database)
        self.roster = Roster(mapped, self._fold)
        self._names = {group.name.lower() for group in self.roster.groups}
        self._groups = {self._fold(group.name): group for group in self.roster.groups}
        self._listed: dict[Table, dict[str, bool]] = {}
        self._written: dict[Table, set[str]] = {group: set() for group in self.roster.groups}
        """The databases that only the log has shown."""
        self.update()

    def concerns(self, name: Name) -> bool:
        """Whether a name in the log may be that of a tenant's table. An empty one stands for all tables."""
        return name[1] in self._names if name[1] else bool(self._names)

    def note_write(self, schema: str, table: str) -> bool:
        """Returns whether the table is news, for `update`."""
        group = self._groups.get(self._fold(table))
        if not group or schema in _SYSTEM or schema in self._listed[group] or schema in self._written[group]:
            return False
        self._written[group].add(schema)
        return True

    def note_migration(self, effect: Effect) -> None:
        """Forgets the tables that it may have dropped or renamed, until their next write."""
        if effect.level == CHANGES_ROWS:
            for group, schemas in self._written.items():
                schemas -= {each for each in schemas if effect.covers((each.lower(), group.name.lower()))}

    def update(self) -> None:
        for group, written in self._written.items():
            rows = self._database.query(_QUERY, group.name)
            listed = {schema: "VIEW" not in kind for schema, kind in rows if schema not in _SYSTEM}
            written -= {
                each for each in written if each in listed or is_missing(self._database, each, group.name)
            }
            self._listed[group] = listed
            self.roster.update(group, listed | dict.fromkeys(written, True))
