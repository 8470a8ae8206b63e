"""The database of `fresh` and `fresh_race`. The key "TABLE:ID" stands for a row, which is OLD or NEW."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import psycopg2
from psycopg2.extensions import connection

from cacheservice.testing.postgres import Postgres

OLD, NEW = b"old", b"new"


def create_tables(server: Postgres, rows: Mapping[str, int]) -> None:
    for table, count in rows.items():
        server.sql(f"CREATE TABLE {table} (id int PRIMARY KEY, value text)")
        server.sql(f"INSERT INTO {table} SELECT generate_series(0, %s), 'old'", count - 1)
    server.sql("ANALYZE")


def publish(server: Postgres, tables: Sequence[str], folder: Path) -> Path:
    """Prepares the tables for `cacheservice follow`, and returns its mapping file."""
    server.sql(f"CREATE PUBLICATION cacheservice FOR TABLE {', '.join(tables)}")
    mapping = folder / "mapping.toml"
    sections = (f'[tables.{table}]\nkeys = ["{table}:{{id}}"]\n' for table in tables)
    mapping.write_text("gradual_flush_seconds = 0\n" + "".join(sections))
    return mapping


class Database:
    """One connection, whose statements wait up to a minute for a server that is down."""

    def __init__(self, server: Postgres) -> None:
        self._server = server
        self._connection: connection | None = None
        self._turn = asyncio.Lock()

    async def read(self, keys: Iterable[str]) -> dict[str, bytes]:
        return await self._by_table("SELECT id, value FROM {} WHERE id = ANY(%s)", keys)

    async def update(self, keys: Iterable[str]) -> None:
        """Commits one transaction for each table, in the order of the keys."""
        await self._by_table("UPDATE {} SET value = 'new' WHERE id = ANY(%s) RETURNING id, value", keys)

    async def _by_table(self, statement: str, keys: Iterable[str]) -> dict[str, bytes]:
        ids: dict[str, list[int]] = {}
        for key in keys:
            table, row = key.split(":")
            ids.setdefault(table, []).append(int(row))
        async with asyncio.timeout(60), self._turn:
            while True:
                try:
                    return await asyncio.to_thread(self._execute, statement, ids)
                except psycopg2.OperationalError:
                    self._connection = None
                    await asyncio.sleep(0.05)

    def _execute(self, statement: str, ids: Mapping[str, list[int]]) -> dict[str, bytes]:
        self._connection = self._connection or self._server.connect()
        found: dict[str, bytes] = {}
        with self._connection.cursor() as cursor:
            for table, rows in ids.items():
                cursor.execute(statement.format(table), (rows,))
                found |= {f"{table}:{row}": value.encode() for row, value in cursor}
        return found
