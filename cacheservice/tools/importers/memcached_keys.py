"""The keys of several memcached servers, and which servers have each of them."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class ListedKey(NamedTuple):
    key: bytes
    size: int
    """Size of its largest entry in bytes."""
    servers: tuple[int, ...]
    """The numbers of those that have it."""


class ListedKeys:
    """Keeps them in temporary files, so that memory does not depend on their number.

    First `add` all servers, then `merge`, then ask. Methods raise sqlite3.Error, as when the disk is full.
    """

    def __init__(self) -> None:
        # Without a name, it is a file that is removed with the connection. Any thread may close it.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.execute("CREATE TABLE listed (key BLOB, size INT, server INT, turn INT)")

    def add(self, server: int, keys: Iterable[tuple[bytes, int]], *, is_done: bool) -> None:
        """Takes keys with their sizes. A server that `is_done` gets no turn."""
        turn = None if is_done else server
        rows = ((key, size, server, turn) for key, size in keys)
        self._database.executemany("INSERT INTO listed VALUES (?, ?, ?, ?)", rows)

    def merge(self) -> None:
        """Gives each key to the turn of the first server that has it."""
        self._database.executescript("""
            CREATE TABLE merged AS
                SELECT key, max(size) AS size, group_concat(DISTINCT server) AS servers, min(turn) AS turn
                FROM listed GROUP BY key;
            CREATE INDEX turns ON merged (turn);
        """)

    def count(self, turn: int) -> int:
        return int(
            self._database.execute("SELECT count(*) FROM merged WHERE turn = ?", (turn,)).fetchone()[0]
        )

    def of(self, turn: int) -> Iterator[ListedKey]:
        rows = self._database.execute("SELECT key, size, servers FROM merged WHERE turn = ?", (turn,))
        for key, size, servers in rows:
            yield ListedKey(key, size, tuple(map(int, servers.split(","))))

    def close(self) -> None:
        self._database.close()
