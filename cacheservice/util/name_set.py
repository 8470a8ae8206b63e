"""A set for the keys or tags that a database transaction collects, of which a migration may have millions."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterable, Iterator, MutableSet
from itertools import islice
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sqlite3 import Connection

MAX_BYTES: Final = 16 * 1024 * 1024
"""Memory for the names of one set: about 100,000 short ones."""
_SLOT_BYTES: Final = 64


class NameSet(MutableSet[str]):
    """Beyond MAX_BYTES it moves to a temporary file, since dropping a name would leave an old value."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._bytes = 0
        self._file: Connection | None = None

    def __contains__(self, name: object) -> bool:
        if self._file is None:
            return name in self._names
        return self._file.execute("SELECT 1 FROM names WHERE name = ?", [name]).fetchone() is not None

    def __iter__(self) -> Iterator[str]:
        if self._file is None:
            return iter(self._names)
        return (name for (name,) in self._file.execute("SELECT name FROM names"))

    def __len__(self) -> int:
        if self._file is None:
            return len(self._names)
        return int(self._file.execute("SELECT count(*) FROM names").fetchone()[0])

    def __bool__(self) -> bool:
        return next(iter(self), None) is not None

    def add(self, value: str) -> None:
        if self._file is not None:
            self._file.execute("INSERT OR IGNORE INTO names VALUES (?)", [value])
        elif value not in self._names:
            self._names.add(value)
            self._bytes += _size(value)
            if self._bytes > MAX_BYTES:
                self._move_to_file()

    def discard(self, value: str) -> None:
        if self._file is not None:
            self._file.execute("DELETE FROM names WHERE name = ?", [value])
        elif value in self._names:
            self._names.remove(value)
            self._bytes -= _size(value)

    def update(self, names: Iterable[str]) -> None:
        for name in names:
            self.add(name)

    def parts(self, size: int) -> Iterator[list[str]]:
        """Yields the names in lists of at most `size`."""
        names = iter(self)
        while part := list(islice(names, size)):
            yield part

    def _move_to_file(self) -> None:
        import sqlite3  # Some builds of Python lack it.

        file = sqlite3.connect("", check_same_thread=False)  # SQLite removes the file when it is closed.
        weakref.finalize(self, file.close)
        file.execute("CREATE TABLE names (name TEXT PRIMARY KEY) WITHOUT ROWID")
        file.executemany("INSERT INTO names VALUES (?)", zip(self._names))
        self._file, self._names = file, set()


def _size(name: str) -> int:
    return sys.getsizeof(name) + _SLOT_BYTES
