"""CPU time that a backfill of a table with 40 columns costs the follower, beside the database's.

python -m benchmarks follow_backfill [--database mysql-9] [--rows 1000000]

Each transaction updates 1,000 rows. Both times include sending the log, and repeating the invalidations.
"""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.servers import cpu_seconds, peak_mib
from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.testing.follower import FollowerProcess
from cacheservice.testing.mysql import Mysql
from cacheservice.testing.postgres import Postgres

DATABASES = ["postgres", "mysql-9", "mysql-8.4", "mariadb"]
MAPPING = "gradual_flush_seconds = 0\ntables.orders.keys = ['order:{id}']\ntables.marks.keys = ['mark:{id}']"
COLUMNS = [
    "int DEFAULT 7",
    "varchar(80) DEFAULT 'some words of text'",
    "decimal(10, 2) DEFAULT 19.99",
    "timestamp(6) DEFAULT '2026-01-02 03:04:05'",
]
BATCH = 1_000
STORED_ROWS = 100_000
"""Further updates begin again with the first row, so that the table stays in the database's memory."""


def start_database(kind: str) -> Postgres | Mysql:
    return Postgres(autovacuum="off") if kind == "postgres" else Mysql(kind)


@contextmanager
def followed(database: Postgres | Mysql, mapping: str) -> Iterator[tuple[SyncClient, FollowerProcess]]:
    if isinstance(database, Postgres):
        database.sql("CREATE PUBLICATION cacheservice FOR ALL TABLES")
    with (
        TemporaryDirectory() as folder,
        ProcessCluster(1, folder=Path(folder), max_memory="1GiB") as cluster,
        SyncClient(cluster.addresses, timeout=20) as cache,
    ):
        (path := Path(folder, "follow.toml")).write_text(mapping)
        with FollowerProcess(database.url, path, cluster.addresses[0]) as follower:
            follower.wait_ready()
            yield cache, follower


def flushes_of(follower: FollowerProcess) -> dict[str, int]:
    found = re.findall(r'flushes_total{reason="(\w+)"} ([1-9]\d*)', follower.get("/metrics")[1])
    return {reason: int(count) for reason, count in found}


def processes_of(database: Postgres | Mysql) -> list[int]:
    if isinstance(database, Mysql):
        return [int(Path(database.sql("SELECT @@pid_file")[0][0]).read_text())]
    return [pid for (pid,) in database.sql("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", default="postgres", choices=DATABASES)
    parser.add_argument("--rows", type=int, default=1_000_000)
    given = parser.parse_args()
    with start_database(given.database) as database, closing(database.connect()) as connection:
        execute = connection.cursor().execute
        execute("CREATE TABLE marks (id int PRIMARY KEY)")
        columns = ", ".join(f"c{number} {COLUMNS[number % 4]}" for number in range(39))
        execute(f"CREATE TABLE orders (id int PRIMARY KEY, {columns})")
        execute("INSERT INTO orders (id) VALUES " + ",".join(f"({row})" for row in range(STORED_ROWS)))
        with followed(database, MAPPING) as (cache, follower):
            cache.set_many({"mark:1": b"", "mark:2": b""})
            sides = [follower.process.pid], processes_of(database)
            before = [cpu_seconds(each) for each in sides]
            for done in range(0, given.rows, BATCH):
                first = done % STORED_ROWS
                execute(f"UPDATE orders SET c0 = c0 + 1 WHERE id >= {first} AND id < {first + BATCH}")
            execute("INSERT INTO marks VALUES (1)")
            ended = time.monotonic()
            wait_until(lambda: cache.get("mark:1") is None, "the follower", 120)
            lag = time.monotonic() - ended
            cache.set("mark:1", b"")
            wait_until(lambda: cache.get("mark:1") is None, "the repetition", 120)
            ours, theirs = (
                (cpu_seconds(s) - b) * 1e6 / given.rows for s, b in zip(sides, before, strict=True)
            )
            print(
                f"a row: follower {ours:.1f} µs, {given.database} {theirs:.1f} µs, {ours / theirs:.2f} times"
            )
            print(f"lag at the end {lag:.1f} s, peak memory {peak_mib(follower.process.pid):.0f} MiB")
            print(f"flushes with those of the start: {flushes_of(follower)}")
            assert cache.get("mark:2") is not None, "the other table was flushed"


if __name__ == "__main__":
    main()
