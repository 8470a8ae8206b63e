"""The statements that reach the database, by the server's own log or by SQLite's trace."""

import re
import sqlite3
from collections import defaultdict
from contextlib import contextmanager
from itertools import count
from pathlib import Path

POSTGRES_OPTIONS = "-c log_statement=all"
_RECORDS = {
    "postgresql": r"^\S+ \S+ \S+ \[(\d+)\] LOG:  (?:statement|execute [^:]*): (.*(?:\n\t.*)*)",
    "mysql": r"^[^\t\n]*\t+ *(\d+) (?:Query|Prepare|Execute)\t(.*(?:\n(?![^\t\n]*\t+ *\d+ \w+).+)*)",
}
"""They match a connection's number, and a statement with its further lines."""
_traced = []
_numbers = count()


class TracedConnection(sqlite3.Connection):
    def __init__(self, *arguments, **keywords):
        super().__init__(*arguments, **keywords)
        number = next(_numbers)
        self.set_trace_callback(lambda statement: _traced.append((number, statement)))


class Statements:
    """A connection is the application's once it has named one of its tables. All that it gets then counts."""

    def __init__(self, vendor, log):
        self._vendor, self._log = vendor, Path(log)
        self._unreported = defaultdict(list)
        self._own = set()

    @contextmanager
    def recording(self):
        """Gives a list, which afterwards has a list of statements for each connection of the application."""
        recorded, start = [], 0 if self._vendor == "sqlite" else self._log.stat().st_size
        _traced.clear()
        yield recorded
        for connection, statement in self._since(start):
            # Django names its savepoints after their thread.
            self._unreported[connection].append(re.sub(r"s\d+_x", "s_x", statement))
            if "random_" in statement:
                self._own.add(connection)
        recorded += sorted(self._unreported.pop(each) for each in self._own & self._unreported.keys())

    def _since(self, start):
        if self._vendor == "sqlite":
            return list(_traced)
        with self._log.open("rb") as file:
            file.seek(start)
            return re.findall(_RECORDS[self._vendor], file.read().decode(errors="replace"), re.MULTILINE)
