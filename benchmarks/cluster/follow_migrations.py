"""The database's busiest second while real tools work on mapped tables, beside that after a plain flush.

python -m benchmarks follow_migrations [--database mysql-8.4]

Each tool has a table of its own, with steady reads and two updates a second. At the end, each entry is
compared with its row. MySQL and MariaDB need Debian's percona-toolkit.
"""

from __future__ import annotations

import argparse
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import count
from random import Random
from threading import Event
from typing import Any

import django
import pymysql
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.conf import settings
from django.db import connection, migrations, models
from django.db.migrations.state import ProjectState

from benchmarks.cluster.follow_backfill import DATABASES, flushes_of, followed, start_database
from cacheservice import SyncClient
from cacheservice.testing.mysql import Mysql
from cacheservice.testing.postgres import Postgres

ROWS = 1_000
READS_PER_ROUND = 100
ROUND_SECONDS = 0.1
SETTLE_SECONDS = 85
"""A gradual flush and its repetitions."""


def run_django(database: Postgres | Mysql) -> None:
    pymysql.install_as_MySQLdb()
    engine, user, name = (
        ("mysql", "root", "shop") if isinstance(database, Mysql) else ("postgresql", "postgres", "postgres")
    )
    place = {"HOST": "127.0.0.1", "PORT": database.port, "USER": user, "NAME": name}
    settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{engine}", **place}})
    django.setup()
    state, migration = ProjectState(), migrations.Migration("changes", "shop")
    fields: list[Any] = [("name", models.CharField(max_length=50)), ("n", models.IntegerField(null=True))]
    migrations.CreateModel("T", fields, {"db_table": "django"}).state_forwards("shop", state)
    migration.operations = [
        migrations.AlterField("T", "name", models.CharField(max_length=200, db_comment="the user's")),
        migrations.AddField("T", "active", models.BooleanField(default=True)),
        migrations.AlterField("T", "n", models.BigIntegerField()),
        migrations.AddIndex("T", models.Index(fields=["name"], name="by_name")),
        migrations.RenameField("T", "name", "title"),
    ]
    with connection.schema_editor() as editor:
        migration.apply(state, editor)


def run_alembic(database: Postgres | Mysql) -> None:
    url = database.url.replace("mysql:", "mysql+pymysql:").replace("postgres:", "postgresql+psycopg2:")
    with sqlalchemy.create_engine(url).begin() as opened:
        operations, text = Operations(MigrationContext.configure(opened)), sqlalchemy.String(200)
        operations.alter_column("alembic", "name", type_=text, comment="the user's")
        operations.add_column("alembic", sqlalchemy.Column("plan", text, server_default="free"))
        operations.alter_column("alembic", "n", type_=sqlalchemy.BigInteger(), nullable=False)
        operations.create_index("by_plan", "alembic", ["plan"])
        operations.alter_column("alembic", "name", new_column_name="title", existing_type=text)


def run_percona(database: Mysql, program: str, table: str, *flags: str) -> None:
    source = f"h=127.0.0.1,P={database.port},u=root{table}"
    command = [program, source, "--recursion-method=none", "--no-version-check", *flags]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def serve(database: Postgres | Mysql, cache: SyncClient, table: str, stop: Event) -> tuple[int, int]:
    """Returns the queries of the busiest second, and the entries that are stale at the end."""
    keys, random, queries = [f"{table}:{row}" for row in range(ROWS)], Random(0), Counter[int]()
    with closing(database.connect()) as opened, opened.cursor() as cursor:

        def load(key: str) -> bytes:
            cursor.execute(f"SELECT * FROM {table} WHERE id = {key.partition(':')[2]}")
            return repr((cursor.fetchall(), [each[0] for each in cursor.description or ()])).encode()

        cache.set_many({key: load(key) for key in keys})
        for number in count():
            if stop.wait(-time.monotonic() % ROUND_SECONDS):
                break
            wanted = set(random.choices(keys, k=READS_PER_ROUND))
            for key in wanted.difference(cache.get_many(wanted)):
                cache.get_or_load(key, load, ttl=3_600)
                queries[int(time.monotonic() * 10)] += 1
            if number % 5 == 0:
                cursor.execute(f"UPDATE {table} SET n = n + 1 WHERE id = {random.randrange(ROWS)}")
        time.sleep(1)
        stale = sum(value != load(key) for key, value in cache.get_many(keys).items())
    return max(sum(queries[start + tenth] for tenth in range(10)) for start in queries), stale


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", default="postgres", choices=DATABASES)
    with start_database(parser.parse_args().database) as database:
        tools: dict[str, Callable[[], object]] = {
            "plain_flush": lambda: cache.invalidate_prefix("plain_flush:"),
            "django": partial(run_django, database),
            "alembic": partial(run_alembic, database),
        }
        if isinstance(database, Mysql):
            run = partial(run_percona, database)
            tools["pt_osc"] = partial(
                run, "pt-online-schema-change", ",D=shop,t=pt_osc", "--alter=ADD z int", "--execute"
            )
            tools["pt_checksum"] = partial(
                run, "pt-table-checksum", "", "--databases=shop", "--chunk-size=100"
            )
        for table in tools:
            database.sql(f"CREATE TABLE {table} (id int PRIMARY KEY, name varchar(50) NOT NULL, n int)")
            database.sql(
                f"INSERT INTO {table} VALUES " + ",".join(f"({row}, 'Ada', 0)" for row in range(ROWS))
            )
        mapping, stop = "\n".join(f"tables.{table}.keys = ['{table}:{{id}}']" for table in tools), Event()
        with followed(database, mapping) as (cache, follower), ThreadPoolExecutor(len(tools)) as threads:
            results = {table: threads.submit(serve, database, cache, table, stop) for table in tools}
            try:
                for tool in tools.values():
                    time.sleep(5)
                    tool()
                time.sleep(SETTLE_SECONDS)
            finally:
                stop.set()
            plain, _ = results["plain_flush"].result()
            for table, result in results.items():
                busiest, stale = result.result()
                print(
                    f"{table:12}{busiest:5} queries, {busiest / plain:.2f} times a plain flush, {stale} stale"
                )
            print(f"flushes with those of the start: {flushes_of(follower)}")


if __name__ == "__main__":
    main()
