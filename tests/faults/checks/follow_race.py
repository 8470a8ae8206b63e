"""Races updates in MySQL with loads, while the follower, a node and the database are killed.

python -m tests.faults.checks.follow_race [--database mysql-9] [--updates 100000]

Each row is updated once, so that no later update hides a stale entry, and is loaded around its commit. The
entries are checked whenever the follower reports no lag, so that the flush after a kill hides few of them.
"""

import argparse
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pymysql

from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.testing.follower import FollowerProcess
from cacheservice.testing.mysql import Mysql

ROWS_PER_ROUND = 100
STAGES = ["nothing", "the follower", "a node", "the database"]


def execute(database: Mysql, statement: str) -> list[tuple[int, int]]:
    """Waits up to two minutes for a server that is down."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(pymysql.OperationalError), closing(database.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(statement)
            return list(cursor.fetchall())
        time.sleep(0.1)
    raise TimeoutError("the database is down")


def race(database: Mysql, cache: SyncClient, thread: ThreadPoolExecutor, first: int) -> int:
    """Returns how many old rows were loaded."""
    where = f"WHERE id BETWEEN {first} AND {first + ROWS_PER_ROUND - 1}"

    def load(_: list[str]) -> dict[str, bytes]:
        return {f"row:{row}": b"%d" % n for row, n in execute(database, f"SELECT id, n FROM t {where}")}

    update = thread.submit(execute, database, f"UPDATE t SET n = 1 {where}")
    loaded = cache.get_or_load_many([f"row:{first + n}" for n in range(ROWS_PER_ROUND)], load, ttl=3_600)
    update.result()
    return list(loaded.values()).count(b"0")


def catch_up(follower: FollowerProcess) -> None:
    began = time.monotonic()

    def has_caught_up() -> bool:
        waited = time.monotonic() - began
        return float(re.findall(r"(?m)^\w+_lag_seconds (.*)", follower.get("/metrics")[1])[0]) < waited

    wait_until(has_caught_up, "no lag", 120)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", default="mysql-9", choices=["mysql-9", "mysql-8.4", "mariadb"])
    parser.add_argument("--updates", type=int, default=100_000)
    given = parser.parse_args()
    per_stage, all_stale = max(2, given.updates // ROWS_PER_ROUND // len(STAGES)) * ROWS_PER_ROUND, 0
    with ExitStack() as stack:
        database = stack.enter_context(Mysql(given.database, sync_binlog=1, innodb_flush_log_at_trx_commit=1))
        rows = ",".join(f"({row},0)" for row in range(per_stage * len(STAGES)))
        database.sql(f"CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES {rows}")
        mapping = Path(stack.enter_context(TemporaryDirectory()), "follow.toml")
        mapping.write_text('tables.t = {keys = ["row:{id}"], gradual_flush_seconds = 2}')
        cluster = stack.enter_context(ProcessCluster(3))
        cache = stack.enter_context(SyncClient(cluster.addresses, timeout=30))
        threads = stack.enter_context(ThreadPoolExecutor(2))
        # A repetition would hide a lost race.
        follow = partial(FollowerProcess, database.url, mapping, cluster["n1"].address, "--repeat-after=0")
        followers = [stack.enter_context(follow())]
        followers[0].wait_ready()
        catch_up(followers[0])
        outages = [
            lambda: None,
            lambda: (followers[0].kill(), followers.append(stack.enter_context(follow()))),
            lambda: (cluster["n2"].kill(), cluster["n2"].restart()),
            lambda: (database.kill(), database.start()),
        ]
        for stage, name in enumerate(STAGES):
            firsts = range(stage * per_stage, (stage + 1) * per_stage, ROWS_PER_ROUND)
            old = sum(race(database, cache, threads, first) for first in firsts[: len(firsts) // 2])
            outage = threads.submit(outages[stage])
            old += sum(race(database, cache, threads, first) for first in firsts[len(firsts) // 2 :])
            outage.result()
            followers[-1].wait_ready()
            catch_up(followers[-1])
            batches = ([f"row:{first + n}" for n in range(ROWS_PER_ROUND)] for first in firsts)
            stale = sum(list(cache.get_many(keys).values()).count(b"0") for keys in batches)
            print(
                f"killed {name:13}{per_stage:8,} updates{old:8,} old rows loaded{stale:6,} stale", flush=True
            )
            all_stale += stale
    sys.exit(bool(all_stale))


if __name__ == "__main__":
    main()
