"""The keys of a Redis server while its AOF is replayed. They are kept in a temporary file, not in memory."""

from __future__ import annotations

import pickle
import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

_CACHED_KEYS: Final = 10_000
_CACHED_BYTES: Final = 32 * 1024 * 1024
"""Size of the values and commands after which the values in memory are written to the file."""


class InBase(NamedTuple):
    """A value that is still as the RDB file has it."""

    value_type: int
    position: int


class LeftOut(NamedTuple):
    """A value that cannot be imported, or that is not known."""

    reason: str


@dataclass(slots=True)
class StoredKey:
    value: Any
    """A bytearray, one of the Elements of rdb_collections.py, InBase or LeftOut."""
    expires_ms: int = 0
    """In milliseconds since 1970; 0 for never."""


class Keyspace:
    """All databases. Methods raise sqlite3.Error."""

    def __init__(self, load: Callable[[InBase], Any]) -> None:
        """`load` reads a value from the RDB file."""
        self._load = load
        self._file = sqlite3.connect("", check_same_thread=False)
        self._file.execute("PRAGMA journal_mode = OFF")
        self._file.execute("CREATE TABLE keys (space INTEGER, name BLOB, stored BLOB, UNIQUE (space, name))")
        self._spaces: dict[int, int] = {}
        """The number under which the keys of a database are stored, where SWAPDB has changed it."""
        self._cached: dict[tuple[int, bytes], StoredKey | None] = {}
        self._bytes = 0

    def peek(self, database: int, name: bytes) -> StoredKey | None:
        """Returns the key, whose value may be InBase. It can be changed in place until `settle`."""
        place = self._space(database), name
        if place not in self._cached:
            row = self._file.execute("SELECT stored FROM keys WHERE space = ? AND name = ?", place).fetchone()
            self._cached[place] = StoredKey(*pickle.loads(row[0])) if row else None
            self._bytes += len(row[0]) if row else 0
        return self._cached[place]

    def get(self, database: int, name: bytes) -> StoredKey | None:
        """As `peek`, but reads the value if it is InBase."""
        stored = self.peek(database, name)
        if stored and isinstance(stored.value, InBase):
            stored.value = self._load(stored.value)
            self._bytes += len(pickle.dumps(stored.value))
        return stored

    def put(self, database: int, name: bytes, stored: StoredKey | None) -> None:
        """None removes the key."""
        self._cached[self._space(database), name] = stored

    def settle(self, added_bytes: int) -> None:
        """Is called between commands, to keep memory within its bound."""
        self._bytes += added_bytes
        if len(self._cached) >= _CACHED_KEYS or self._bytes >= _CACHED_BYTES:
            self._write()

    def flush(self, database: int | None) -> None:
        """Removes the keys of a database; of all with None."""
        self._write()
        if database is None:
            self._file.execute("DELETE FROM keys")
        else:
            self._file.execute("DELETE FROM keys WHERE space = ?", (self._space(database),))

    def swap(self, first: int, second: int) -> None:
        self._spaces |= {first: self._space(second), second: self._space(first)}

    def count(self) -> int:
        self._write()
        return int(self._file.execute("SELECT count(*) FROM keys").fetchone()[0])

    def items(self) -> Iterator[tuple[int, bytes, StoredKey]]:
        """Yields database, name and key. The same commands give the same order."""
        self._write()
        databases = {space: database for database, space in self._spaces.items()}
        for space, name, stored in self._file.execute("SELECT * FROM keys ORDER BY rowid"):
            yield databases.get(space, space), name, StoredKey(*pickle.loads(stored))

    def close(self) -> None:
        self._file.close()

    def _space(self, database: int) -> int:
        return self._spaces.get(database, database)

    def _write(self) -> None:
        cached = self._cached.items()
        self._file.executemany(
            "DELETE FROM keys WHERE space = ? AND name = ?", (place for place, stored in cached if not stored)
        )
        self._file.executemany(
            "REPLACE INTO keys VALUES (?, ?, ?)",
            ((*place, pickle.dumps((stored.value, stored.expires_ms))) for place, stored in cached if stored),
        )
        self._cached, self._bytes = {}, 0
