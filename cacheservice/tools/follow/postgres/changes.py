"""Finds the tables that have appeared, or whose definitions have changed, at a cost that has a bound."""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.catalog import (
    Namesake,
    digest_namesakes,
    read_fingerprints,
    read_namesakes,
)
from cacheservice.tools.follow.postgres.database import Database
from cacheservice.tools.follow.roster import Roster

_TENANTS_PER_POLL: Final = 1_000
"""Beyond so many tables of tenants, they take turns. Only a change that spares pg_class waits for that."""


class CatalogChanges:
    def __init__(self, database: Database, mapped: Sequence[Table]) -> None:
        self.roster = Roster(mapped)
        self._database = database
        self._digests: dict[Table, str] = {}
        self._namesakes: dict[Table, dict[str, Namesake]] = {}
        self._fingerprints: dict[Table, str] = {}
        self._waiting: deque[Table] = deque()
        self._needs_round = False
        self._update_roster()

    def take_turn(self, *, has_commits: bool) -> list[Table]:
        """Returns the tenants' tables that a poll should look at."""
        self._needs_round |= has_commits
        if self._needs_round and not self._waiting:
            self._needs_round = False
            self._waiting.extend(table for table in self.roster.tables if table.parent)
        return [self._waiting.popleft() for _ in range(min(len(self._waiting), _TENANTS_PER_POLL))]

    def find(self, suspects: Iterable[Table]) -> list[Table]:
        """Updates the roster, and returns new and changed tables. It may miss a tenant's unsuspected one."""
        suspected = self._update_roster().union(suspects)
        known = {table: self._fingerprints.get(table) for table in self.roster.tables}
        chosen = [
            table for table, text in known.items() if text is None or not table.parent or table in suspected
        ]
        found = read_fingerprints(self._database, chosen)
        self._fingerprints = {table: text for table, text in known.items() if text is not None} | found
        return [table for table, text in found.items() if known[table] != text]

    def _update_roster(self) -> set[Table]:
        """Returns the tenants' tables whose rows in pg_class have changed."""
        changed = set[Table]()
        for group in self.roster.groups:
            if (digest := digest_namesakes(self._database, group.name)) != self._digests.get(group):
                old, new = self._namesakes.get(group, {}), read_namesakes(self._database, group.name)
                self._digests[group], self._namesakes[group] = digest, new
                self.roster.update(group, {schema: each.is_table for schema, each in new.items()})
                own = (table for table in self.roster.tables if table.parent is group)
                changed.update(table for table in own if old.get(table.schema) != new.get(table.schema))
        return changed
