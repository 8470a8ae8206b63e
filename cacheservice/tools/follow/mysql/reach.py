"""Finds the tables that a statement can change through triggers, views, routines and foreign keys.

A body counts as writing to everything whose name it contains, even in a string or a comment. That needs no
grammar, and the catalog does not even keep the quotes of a body intact.

Reading the definitions needs further rights. Without them, a logged statement flushes all tables gradually,
and the log names the missing one:

- `REFERENCES` on `*.*`;
- `SHOW_ROUTINE` on `*.*` for MySQL, or `SELECT` on `mysql.proc` for MariaDB;
- `TRIGGER` on the databases that are written to, which also allows creating and dropping triggers;
- `SELECT` and `SHOW VIEW` on any views that the statements use.

If a definition was created with `sql_log_bin = 0`, the first flush that it causes can come six seconds late.
"""

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final

from cacheservice.tools.follow.mysql.catalog import ENGINES
from cacheservice.tools.follow.mysql.database import Database, position_of
from cacheservice.tools.follow.mysql.statements import Name, Write
from cacheservice.tools.follow.transactions import MAX_BYTES

_WORD: Final = re.compile(r"(?:/\*m?!\d*)?([a-z0-9_$]+)")
_GRANT: Final = re.compile(r"GRANT ([A-Z_, ]+) ON (\S+) TO ")
_ACCENT: Final = re.compile("[\u0300-\u036f]")
_ROW_BYTES: Final = 256


class Unseen(Exception):
    """The follower cannot tell what a statement reaches. The message says why."""


class Index:
    """Names, to be found in texts. The server ignores the accents in that of a routine."""

    def __init__(self, names: Iterable[Name]) -> None:
        self._by_word: defaultdict[str, list[tuple[Name, str]]] = defaultdict(list)
        self._vocabulary: set[str] = set()
        """The words of all names. A long text has too many others to keep them."""
        for name in names:
            for spelling in {name[1], _unaccented(name[1])}:
                self._by_word[max(_words(spelling), key=len)].append((name, spelling))
                self._vocabulary |= _words(f"{name[0]} {spelling}")

    def find(self, schema: str, text: str) -> Iterator[Name]:
        found = _WORD.finditer((text if text.isascii() else f"{text} {_unaccented(text)}").lower())
        words = {"", *(match[1] for match in found if match[1] in self._vocabulary)}
        for word in words:
            for name, spelling in self._by_word.get(word, ()):
                if _words(spelling) <= words and (name[0] == schema or _words(name[0]) <= words):
                    yield name


class Reach:
    """The definitions in all of a server's databases at one time."""

    def __init__(self, database: Database) -> None:
        """Takes a new connection, because an older one lacks the global rights that were granted since."""
        self._views: defaultdict[Name, list[str]] = defaultdict(list)
        self._routines: defaultdict[Name, list[str]] = defaultdict(list)
        self._triggers: defaultdict[Name, list[str]] = defaultdict(list)
        self._children: defaultdict[Name, list[Name]] = defaultdict(list)
        self._obstacles: dict[Name, str] = {}
        """By table, why a write to it may go anywhere; empty if it does not."""
        self._obstacle, self._room = "", MAX_BYTES
        try:
            self._read(database)
        except Unseen as error:
            self._obstacle = str(error)
        self._tables = Index(self._obstacles)
        self._programs = Index({*self._views, *self._routines})
        self.position = position_of(*database.log_status()[:2])
        """The definitions may already show any statement before it."""

    def changed_by(self, write: Write, schema: str, statement: str) -> set[Name]:
        """Returns the tables that the statement may change. Raises Unseen."""
        if self._obstacle:
            raise Unseen(self._obstacle)
        written = [write.table] if write.table else self._tables.find(schema, write.among)
        pending = [(name, "insert" if write.only_inserts else "write") for name in written]
        pending += [(name, "read") for name in self._programs.find(schema, statement)]
        reached = set(pending)
        while pending:
            new = set(self._next(*pending.pop())) - reached
            reached |= new
            pending += new
        return {name for name, use in reached if use != "read"}

    def _next(self, name: Name, use: str) -> Iterator[tuple[Name, str]]:
        views = self._views.get(name, [])
        if use == "read":
            writers = self._routines.get(name, [])
        elif obstacle := self._obstacles.get(name):
            raise Unseen(obstacle)
        else:
            writers = views + self._triggers.get(name, [])
        if use == "write":
            yield from ((child, "write") for child in self._children.get(name, ()))
        for body in views + writers:
            if not body:
                raise Unseen(f"the follower may not see the definition of {'.'.join(name)}")
            yield from ((each, "read") for each in self._programs.find(name[0], body))
        for body in writers:
            yield from ((each, "write") for each in self._tables.find(name[0], body))

    def _read(self, database: Database) -> None:
        lines = [line for (line,) in database.query("SHOW GRANTS")]
        rights = {
            (right.strip(), re.sub(r'[`"\\]', "", match[2]))
            for match in filter(None, map(_GRANT.match, lines))
            for right in match[1].split(",")
        }

        def has(right: str, *places: str) -> bool:
            return any((r, place) in rights for r in (right, "ALL PRIVILEGES") for place in ("*.*", *places))

        # The catalog silently omits what the user has no right to see.
        sees_routines = has("SELECT", "mysql.*", "mysql.proc") if database.is_mariadb else has("SELECT")
        if not has("REFERENCES") or any(line.startswith("REVOKE") for line in lines):
            raise Unseen("the follower needs GRANT REFERENCES ON *.*")
        if not (sees_routines or has("SHOW_ROUTINE")):
            right = "SELECT ON mysql.proc" if database.is_mariadb else "SHOW_ROUTINE ON *.*"
            raise Unseen(f"the follower needs GRANT {right}")
        for name, schema, engine in self._rows(database, "tables", "table_schema, table_name, engine"):
            self._obstacles.setdefault(name, "")
            if engine and engine not in ENGINES:
                self._obstacles[name] = f"the engine {engine} may write to other tables"
            elif not has("TRIGGER", f"{schema}.*"):
                self._obstacles[name] = f"the follower needs GRANT TRIGGER ON `{schema}`.*"
        for bodies, source, columns in [
            (self._views, "views", "table_schema, table_name, view_definition"),
            (self._routines, "routines", "routine_schema, routine_name, routine_definition"),
            (self._triggers, "triggers", "event_object_schema, event_object_table, action_statement"),
        ]:
            for name, _, body in self._rows(database, source, columns):
                bodies[name].append(body)
        # MariaDB's own view calls nothing, and the right to see it would reveal the passwords' hashes.
        self._views.pop(("mysql", "user"), None)
        for name, _, schema, child in self._rows(
            database,
            "referential_constraints WHERE CONCAT(update_rule, delete_rule) REGEXP 'CASCADE|SET'",
            "unique_constraint_schema, referenced_table_name, constraint_schema, table_name",
        ):
            self._children[name].append((schema.lower(), child.lower()))

    def _rows(self, database: Database, source: str, columns: str) -> Iterator[Any]:
        """The columns begin with a schema and a name. Yields both as a Name, the schema, and the rest."""
        for row in database.stream(f"SELECT {columns} FROM information_schema.{source}"):
            self._room -= _ROW_BYTES + len(row[-1] or "")
            if self._room >= 0:
                yield (row[0].lower(), row[1].lower()), row[0], *row[2:]
        if self._room < 0:
            raise Unseen(f"the server's definitions exceed {MAX_BYTES:,} bytes")


def _unaccented(text: str) -> str:
    return _ACCENT.sub("", unicodedata.normalize("NFD", text))


def _words(text: str) -> set[str]:
    """Returns the ASCII words, which all character sets share, and "" to match names without any."""
    return {"", *_WORD.findall(text.lower())}
