"""Random schemas, transactions and migrations, beside `cached` functions on the mapping's templates."""

from collections.abc import Callable
from contextlib import closing
from datetime import date
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import psycopg2
import pymysql

from cacheservice import SyncClient
from cacheservice.testing.mysql import Mysql
from cacheservice.testing.postgres import Postgres
from tests.e2e.follow.running import Follow
from tests.effort import SOAK


class KeyType(NamedTuple):
    postgres: str
    mysql: str
    values: list[Any]


KEY_TYPES = [
    KeyType("int", "int", [-1, 0, 7, 2**31 - 1]),
    KeyType("bigint", "int unsigned", [0, 1, 2**31, 3_000_000_000]),
    KeyType("text", "varchar(9) collate utf8mb4_bin", ["None", "a:b", "é%", "42"]),
    KeyType("text", "varchar(9) character set latin1", ["€", "ü", "x", ""]),
    KeyType("date", "date", [date(2026, 1, day) for day in (1, 2, 30, 31)]),
    KeyType("uuid", "binary(16)", [UUID(int=each) for each in (0, 1, 256, 2**127)]),
]
NUMBERS = [0, 1, 2, 3]
SEEDS = range(30 if SOAK else 1)


def check_history(seed: int, database: Postgres | Mysql, cache: SyncClient, follow: Follow, log: Any) -> None:
    """After each step no entry is stale, and one that has gone has changed or has a logged reason."""
    history = History(Random(seed), database)
    with closing(history.connection):
        history.create()
        follower = follow(history.mapping)
        functions = history.functions(cache)
        for _ in range(20):
            before = {
                cached.key(value): (cached(value), load, value)
                for cached, load, values in functions
                for value in values
            }
            log.clear()
            may_flush = history.step()
            follower.catch_up()
            kept, story = cache.get_many(before), "\n".join(history.statements)
            for key, (old, load, value) in before.items():
                assert key not in kept or old == load(value), f"{key} is stale after\n{story}"
                table = key.partition(":")[0].removesuffix("-of")
                is_explained = any(f".{table}" in line and "invalidated" in line for line in log.messages)
                assert not is_explained or may_flush, f"{table} was flushed after\n{story}"
                is_explained |= may_flush and "cascade" in follower.flushes()  # Logged once a minute.
                assert key in kept or is_explained or value in history.touched, f"{key} went after\n{story}"


class History:
    """Three tables: `owners`, `items` with a foreign key to it, and `events` with partitions."""

    def __init__(self, random: Random, database: Postgres | Mysql) -> None:
        self.connection = database.connect()
        self.statements: list[str] = []
        self.touched: set[Any] = set()
        """The values that the last step may have had in a key."""
        self._random = random
        self._is_postgres = isinstance(database, Postgres)
        self._logs_cascades = isinstance(database, Postgres) or database.logs_cascades
        self._key = random.choice(KEY_TYPES)
        self._partitions = [0, 1]
        self._has_extra = False
        spelling = ":uuid" if self._key.postgres == "uuid" else ""
        self.mapping = (
            f'tables.owners.keys = ["owners:{{id{spelling}}}"]\n'
            f'tables.items.keys = ["items:{{id}}", "items-of:{{owner{spelling}}}"]\n'
            'tables.events.keys = ["events:{id}"]'
        )

    def create(self) -> None:
        kind = self._key.postgres if self._is_postgres else self._key.mysql
        on_delete, on_update = self._random.choices(["CASCADE", "SET NULL"], k=2)
        self._run(f"CREATE TABLE owners (id {kind} PRIMARY KEY, n int)")
        self._run(
            f"CREATE TABLE items (id int PRIMARY KEY, owner {kind}, n int,"
            f" FOREIGN KEY (owner) REFERENCES owners (id) ON DELETE {on_delete} ON UPDATE {on_update})"
        )
        events = "CREATE TABLE events (id int PRIMARY KEY, n int) PARTITION BY LIST (id)"
        if self._is_postgres:
            self._run(f"{events}; ALTER TABLE items REPLICA IDENTITY FULL")
            self._run("ALTER PUBLICATION cacheservice ADD TABLE owners, items, events")
            for number in self._partitions:
                self._add_partition(number)
        else:
            self._run(f"{events} (PARTITION p0 VALUES IN (0), PARTITION p1 VALUES IN (1))")
        for number, value in enumerate(self._key.values[:3]):
            self._run("INSERT INTO owners VALUES (%s, 0)", value)
            self._run("INSERT INTO items VALUES (%s, %s, 0)", number, value)
        self._run("INSERT INTO events VALUES (0, 0), (1, 0)")

    def functions(self, cache: SyncClient) -> list[tuple[Any, Callable[[Any], bytes], list[Any]]]:
        """Returns each cached function with its plain one, and with its arguments."""

        def function(prefix: str, column: str, values: list[Any]) -> Any:
            def load(value: Any) -> bytes:
                query = f"SELECT * FROM {prefix.removesuffix('-of')} WHERE {column} = %s ORDER BY id"
                return repr(self._query(query, value)).encode()

            load.__annotations__ = {"value": type(values[0]), "return": bytes}
            return cache.cached(prefix + ":{value}", ttl=3_600)(load), load, values

        return [
            function("owners", "id", self._key.values),
            function("items", "id", NUMBERS),
            function("items-of", "owner", self._key.values),
            function("events", "id", NUMBERS),
        ]

    def step(self) -> bool:
        """Returns whether the step is a reason for a flush."""
        self.touched = set()
        return self._transaction() if self._random.random() < 0.65 else self._migration()

    def _transaction(self) -> bool:
        random, may_cascade = self._random, False
        self._run("BEGIN")
        for _ in range(random.randint(1, 4)):
            table = random.choice(["owners", "items", "events"])
            one, other = random.sample(self._key.values if table == "owners" else NUMBERS, 2)
            owner = random.choice(self._key.values)
            choices: list[tuple[Any, ...]] = [
                (f"INSERT INTO {table} (id, n) VALUES (%s, 0)", one),
                (f"UPDATE {table} SET n = n + 1 WHERE id = %s", one),
                (f"UPDATE {table} SET id = %s WHERE id = %s", other, one),
                (f"DELETE FROM {table} WHERE id = %s", one),
                ("UPDATE items SET owner = %s WHERE id = %s", owner, random.choice(NUMBERS)),
            ]
            statement, *values = random.choice(choices)
            self.touched.update(values)
            for item, its_owner in self._query("SELECT id, owner FROM items"):
                known = next((v for v in self._key.values if self._literal(v) == its_owner), None)
                if "events" not in statement and (item in values or known in values):
                    self.touched.update((item, known))
            may_cascade |= statement.startswith(("DELETE FROM owners", "UPDATE owners SET id"))
            self._run("SAVEPOINT s")
            try:
                self._run(statement, *values)
            except psycopg2.IntegrityError, pymysql.IntegrityError, pymysql.OperationalError:
                self._run("ROLLBACK TO SAVEPOINT s")
        self._run("COMMIT" if random.random() < 0.9 else "ROLLBACK")
        return may_cascade and not self._logs_cascades

    def _migration(self) -> bool:
        number, table = self._random.choice(NUMBERS), self._random.choice(["owners", "items", "events"])
        match self._random.choice(["partition", "partition", "index", "default", "column", "truncate"]):
            case "partition" if number not in self._partitions:
                self._partitions.append(number)
                self._add_partition(number)
                self._run("INSERT INTO events (id, n) VALUES (%s, 0)", number)
                self.touched.add(number)
                return False
            case "partition" if len(self._partitions) > 1:
                self._partitions.remove(number)
                self._run(
                    f"DROP TABLE p{number}"
                    if self._is_postgres
                    else f"ALTER TABLE events DROP PARTITION p{number}"
                )
            case "index":
                self._run(f"CREATE INDEX i{len(self.statements)} ON {table} (n)")
                return False
            case "default":
                self._run(f"ALTER TABLE {table} ALTER COLUMN n SET DEFAULT {number}")
                return False
            case "column":
                place = "" if self._is_postgres else " FIRST"
                self._run(f"ALTER TABLE items {'DROP extra' if self._has_extra else f'ADD extra int{place}'}")
                self._has_extra = not self._has_extra
            case _:
                self._run(f"TRUNCATE {'events' if table == 'owners' else table}")
        return True

    def _add_partition(self, number: int) -> None:
        if self._is_postgres:
            self._run(f"CREATE TABLE p{number} PARTITION OF events FOR VALUES IN ({number})")
        else:
            self._run(f"ALTER TABLE events ADD PARTITION (PARTITION p{number} VALUES IN ({number}))")

    def _literal(self, value: Any) -> Any:
        return (str(value) if self._is_postgres else value.bytes) if isinstance(value, UUID) else value

    def _run(self, statement: str, *values: Any) -> None:
        self.statements.append(f"{statement} {values or ''}")
        self._query(statement, *values)

    def _query(self, statement: str, *values: Any) -> list[Any]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, tuple(map(self._literal, values)) or None)
            return list(cursor.fetchall()) if cursor.description else []
