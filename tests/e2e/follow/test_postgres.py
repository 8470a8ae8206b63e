"""Followers in threads, between a real PostgreSQL and a real node."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from copy import copy
from types import SimpleNamespace
from typing import Any

import pytest

from cacheservice import SyncClient
from cacheservice.testing import NodeProcess, ProcessRegions, wait_until
from cacheservice.testing.postgres import Postgres
from cacheservice.tools.follow import follower as follower_module
from cacheservice.tools.follow.invalidator import CHECKPOINT_PREFIX
from cacheservice.tools.follow.mapping import parse_mapping
from cacheservice.tools.follow.postgres.database import Stream, connection_parameters
from tests.e2e.follow.histories import SEEDS, check_history
from tests.e2e.follow.running import (
    USERS,
    Follow,
    Running,
    flush_after,
    followers,
    relay_to,
    removed,
    source_of,
)

ALL_OF_T = "t:1 t:2 x:1 x:2"
SLOTS = "SELECT slot_name FROM pg_replication_slots"


@pytest.fixture
def follow(database: Postgres, node: NodeProcess, cache: SyncClient) -> Iterator[Follow]:  # noqa: ARG001
    yield from followers(database.url, node)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """That of the sessions, `ahead` by some seconds. Name it before `follow`, which must end first."""
    made = SimpleNamespace(ahead=0, sleep=time.sleep)
    made.monotonic = lambda: time.monotonic() + made.ahead
    monkeypatch.setattr(follower_module, "time", made)
    return made


@contextmanager
def invisible_commit(database: Postgres, statement: str) -> Iterator[None]:
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    with ThreadPoolExecutor(1) as thread:
        thread.submit(database.sql, f"SET synchronous_commit = on; {statement}")
        wait_until(lambda: database.sql(f"SELECT pid {waiting}"), "the commit")
        try:
            yield
        finally:
            database.sql(f"SELECT pg_cancel_backend(pid) {waiting}")


def test_old_and_new_rows_invalidate_exactly_their_entries(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    database.sql("ALTER TABLE users REPLICA IDENTITY FULL")
    follower = follow(
        '[tables.users]\nkeys = ["u:{id}", "all"]\ntags = ["of:p:{org}"]\ntagged_prefixes = ["p:"]'
    )
    for statement, expected in {
        "INSERT INTO users VALUES (1, NULL)": "u:1 all",
        "UPDATE users SET org = 7": "u:1 p:7 all",
        "UPDATE users SET org = 8": "u:1 p:7 p:8 all",
        "UPDATE users SET id = 2": "u:1 u:2 p:8 all",
        "BEGIN; DELETE FROM users; ROLLBACK": "",
        "VACUUM FULL ANALYZE users": "",
        "CREATE INDEX ON users (org)": "",
        "BEGIN; SAVEPOINT s; DELETE FROM users; COMMIT": "u:2 p:8 all",
        "INSERT INTO users SELECT n, n FROM generate_series(100, 17000) n": "u:1 u:2 p:7 p:8 all",
        "TRUNCATE users": "u:1 u:2 p:7 p:8 all",
    }.items():
        assert removed(cache, follower, database, statement, "u:1 u:2 p:7 p:8 all allow") == expected, (
            statement
        )
    assert follower.metric("flushes_total", reason="large_transaction") == 1


def test_a_flush_removes_only_what_the_templates_can_spell(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    database.sql("CREATE TYPE plan AS ENUM ('free'); ALTER TABLE users ADD plan plan, REPLICA IDENTITY FULL")
    cache.set("user:42:cart", b"kept")
    follower = follow('tables.users.keys = ["user:{id}", "plan:{plan}"]')
    assert cache.get("user:42:cart") == b"kept"
    keys = "user:42 user:42:cart user:2026-01-02 plan:pro plan:lock"
    for statement, expected in {
        "TRUNCATE users": "user:42",
        "ALTER TYPE plan ADD VALUE 'pro'; TRUNCATE users": "user:42 plan:pro",
        "ALTER TABLE users ALTER id TYPE date USING NULL": "user:42 user:2026-01-02 plan:pro",
    }.items():
        assert removed(cache, follower, database, statement, keys) == expected, statement


def test_values_do_not_depend_on_the_settings_of_the_role(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    database.sql(
        "ALTER TABLE users ADD b bool, ADD t timestamptz, ADD u uuid, ADD é text, REPLICA IDENTITY FULL"
    )
    mapping = (
        '[tables.users]\nnull = "None"\nkeys = ["k:{{{id}}}:{org}:{b:True/False}:{t:date}:{u:hex}:{é:lower}"]'
    )
    follower = follow(mapping, url=database.url + "?options=-cDateStyle%3DGerman%20-cTimeZone%3DAsia/Tokyo")
    key = f"k:{{1}}:None:True:2026-01-02:{'a' * 32}:ü"
    insert = f"INSERT INTO users VALUES (1, NULL, true, '2026-01-02 23:00Z', '{'A' * 32}', 'Ü')"
    assert removed(cache, follower, database, insert, f"{key} k:{{2}}") == key


def test_an_unchanged_toasted_key_is_known(database: Postgres, cache: SyncClient, follow: Follow) -> None:
    database.sql(
        "CREATE TABLE t (k text PRIMARY KEY, pad text, n int); ALTER PUBLICATION cacheservice ADD TABLE t;"
        "ALTER TABLE t ALTER k SET STORAGE EXTERNAL, ALTER pad SET STORAGE PLAIN;"
        "INSERT INTO t VALUES (repeat('k', 500), repeat('p', 3000))"
    )
    follower, key = follow('tables.t.keys = ["t:{k}"]'), "t:" + "k" * 500
    assert removed(cache, follower, database, "UPDATE t SET n = 1", f"{key} t:other") == key


def test_partitions_and_changes_of_the_schema(database: Postgres, cache: SyncClient, follow: Follow) -> None:
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY LIST (id);"
        "CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1); CREATE TABLE t2 (n int, id int NOT NULL);"
        "ALTER PUBLICATION cacheservice ADD TABLE t"
    )
    follower, everything = follow(USERS + 'tables.t.keys = ["t:{id}"]'), "t:1 t:2 t:3"
    for statement, expected in {
        "INSERT INTO t VALUES (1)": "t:1",
        "ALTER TABLE t ATTACH PARTITION t2 FOR VALUES IN (2)": "",
        "UPDATE t SET id = 2": "t:1 t:2",
        "CREATE TABLE t3 PARTITION OF t FOR VALUES IN (3); INSERT INTO t VALUES (3)": "t:3",
        "CREATE TABLE t4 (LIKE t); INSERT INTO t4 VALUES (4);"
        "ALTER TABLE t ATTACH PARTITION t4 DEFAULT": everything,
        "ALTER TABLE t DETACH PARTITION t4": everything,
        "ALTER TABLE t ALTER n SET DEFAULT 1, ALTER n SET STATISTICS 5, REPLICA IDENTITY FULL": "",
        "VACUUM FULL t": "",
        "TRUNCATE t1": everything,
        "ALTER TABLE t ALTER n TYPE int USING 5": everything,
        "DROP TABLE t1": everything,
        "ALTER PUBLICATION cacheservice DROP TABLE t; ALTER PUBLICATION cacheservice ADD TABLE t": everything,
        "ALTER TABLE t RENAME id TO number": everything,
        "UPDATE t SET n = 6": everything,
        "DROP TABLE t": everything,
        "INSERT INTO users VALUES (1)": "user:1",
    }.items():
        assert removed(cache, follower, database, statement, f"{everything} user:1") == expected, statement
    assert follower.metric("problems") == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_an_invalidation_is_repeated(
    database: Postgres, cache: SyncClient, clock: SimpleNamespace, follow: Follow, restarts: bool
) -> None:
    def start() -> Running:
        started = follow(wait=False, repeat_after=1_000, max_lag=9_000)
        for _ in range(3):
            started.tick()
        assert not started.status.is_ready
        return started

    follower = start()
    clock.ahead += 1_000
    follower.wait_ready()
    database.sql("INSERT INTO users VALUES (1)")
    wait_until(lambda: follower.metric("keys_total"), "the first invalidation")
    cache.set_many({"user:1": b"from an old snapshot", "user:2": b""})
    if restarts:
        start()
        follower.close()
    clock.ahead += 1_000
    wait_until(lambda: cache.get("user:1") is None, "the repetition")
    assert restarts or cache.get("user:2") == b""


def test_lag_flushes_the_busiest_table_alone(
    database: Postgres, cache: SyncClient, clock: SimpleNamespace, follow: Follow
) -> None:
    database.sql("CREATE TABLE t (id int PRIMARY KEY); ALTER PUBLICATION cacheservice ADD TABLE t")
    follower = follow(USERS + 'tables.t.keys = ["t:{id}"]', max_lag=1_000)
    cache.set_many({"t:0": b"", "user:2": b""})

    def backfill() -> bool:
        database.sql("INSERT INTO t SELECT generate_series(1, 50); DELETE FROM t")
        return "overload" in follower.flushes()

    with invisible_commit(database, "INSERT INTO users VALUES (1)"):
        follower.tick()
        follower.tick()
        clock.ahead += 600
        wait_until(backfill, "the flush")
    assert cache.get_many(["t:0", "user:2"]) == {"user:2": b""}


def test_ready_means_following_the_server_that_takes_the_writes(
    database: Postgres, node: NodeProcess, cache: SyncClient
) -> None:
    with Postgres() as old, relay_to(old.port) as relay:
        old.sql("CREATE TABLE users (id int PRIMARY KEY); CREATE PUBLICATION cacheservice FOR TABLE users")
        with closing(Running(f"host=127.0.0.1 port={relay.port} user=postgres", node.address)) as follower:
            follower.catch_up()
            old.sql("ALTER DATABASE postgres SET default_transaction_read_only = on")
            wait_until(lambda: not follower.status.is_ready, "the old server to be doubted")
            relay.to = database.port
            follower.wait_ready()
            assert (
                removed(cache, follower, database, "INSERT INTO users VALUES (1)", "user:1 user:2")
                == "user:1"
            )
        both = source_of(f"host=127.0.0.1,127.0.0.1 port={old.port},{database.port} user=postgres")
        assert both.locate() == source_of(database.url).locate()


def test_a_migration_flushes_what_it_may_have_changed(database: Postgres) -> None:
    with source_of(database.url).open(parse_mapping(USERS)) as feed:
        for statement, expected in {
            "INSERT INTO users VALUES (1, 1)": "",
            "ALTER TABLE users ADD s varchar(5) DEFAULT 'a'": "gradually",
            "ALTER TABLE users ALTER s TYPE varchar(9)": "",
            "ALTER TABLE users ALTER id TYPE bigint": "gradually",
            "ALTER TABLE users ALTER org TYPE int USING 5": "at once",
            "CREATE TABLE copy (LIKE users INCLUDING ALL); INSERT INTO copy TABLE users; DROP TABLE users;"
            "ALTER TABLE copy RENAME TO users; ALTER PUBLICATION cacheservice ADD TABLE users": "gradually",
        }.items():
            assert flush_after(feed, database, statement) == expected, statement


def test_a_renamed_enum_label_flushes(database: Postgres, cache: SyncClient, follow: Follow) -> None:
    database.sql("CREATE TYPE plan AS ENUM ('free'); ALTER TABLE users ADD plan plan")
    follower = follow()
    assert not removed(cache, follower, database, "ALTER TYPE plan ADD VALUE 'pro'", "user:1")
    assert removed(cache, follower, database, "ALTER TYPE plan RENAME VALUE 'free' TO 'basic'", "user:1")


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        (
            "CREATE TABLE t (id int PRIMARY KEY, x int); ALTER PUBLICATION cacheservice ADD TABLE t",
            "t:1 x:1 x:2",
        ),
        ("CREATE TABLE t (id int, x bool PRIMARY KEY); ALTER PUBLICATION cacheservice ADD TABLE t", ALL_OF_T),
        ("CREATE TABLE t (id int PRIMARY KEY, x int)", ALL_OF_T),
        ("CREATE UNLOGGED TABLE t (id int PRIMARY KEY, x int)", ALL_OF_T),
    ],
)
def test_a_table_with_a_problem_is_invalidated_more_and_stops_no_other(
    database: Postgres, cache: SyncClient, follow: Follow, schema: str, expected: str
) -> None:
    database.sql(f"{schema}; INSERT INTO t VALUES (1, '1')")
    follower = follow(USERS + 'tables.t.keys = ["t:{id}", "x:{x}"]')
    statement = "DELETE FROM t; INSERT INTO users VALUES (1)"
    assert removed(cache, follower, database, statement, f"{ALL_OF_T} user:1 user:2") == f"{expected} user:1"
    assert follower.metric("problems") == 1


def test_a_gap_is_flushed_gradually_and_counts_as_lag_for_all_followers(
    cache: SyncClient, follow: Follow
) -> None:
    keys = dict.fromkeys((f"slow:{number}" for number in range(100)), b"old")
    cache.set_many(keys)
    for expected_flushes in (1, 0):
        mapping = 'tables.users = {keys = ["slow:{id}"], gradual_flush_seconds = 3600}'
        follower = follow(mapping, wait=False, checkpoint_ttl=60)
        follower.wait_ready()
        follower.tick()
        follower.tick()
        assert follower.metric("flushes_total", reason="gap") == expected_flushes
        assert follower.metric("lag_seconds") == float("inf")
    assert cache.get_many(keys)


def test_the_wait_for_a_slot_names_the_process(
    database: Postgres, follow: Follow, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(database.connect()) as forgotten:
        forgotten.cursor().execute("BEGIN; INSERT INTO users VALUES (1)")
        follower = follow(wait=False)
        statement = f"pg_terminate_backend({forgotten.get_backend_pid()})"
        wait_until(lambda: statement in caplog.text, "the explanation")
        assert statement in str(source_of(database.url).other_problems([])[0])
    follower.catch_up()


def test_a_write_that_precedes_the_publication_and_commits_later(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    follower = follow()
    database.sql("ALTER PUBLICATION cacheservice DROP TABLE users")
    with closing(database.connect()) as connection, connection.cursor() as cursor:
        cursor.execute("BEGIN; INSERT INTO users VALUES (1)")
        database.sql("ALTER PUBLICATION cacheservice ADD TABLE users")
        follower.catch_up()
        cache.set("user:1", b"old")
        cursor.execute("COMMIT")
    follower.catch_up()
    assert cache.get("user:1") is None


def test_no_function_of_a_user_is_called(database: Postgres, follow: Follow) -> None:
    database.sql(
        "CREATE FUNCTION quote_ident(name) RETURNS text LANGUAGE sql"
        " AS 'INSERT INTO public.users VALUES (1) ON CONFLICT DO NOTHING; SELECT $1::text'"
    )
    follow()
    assert database.sql("TABLE users") == []


def test_bytes_that_are_not_utf8_do_not_end_the_stream(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    database.sql("CREATE DATABASE legacy ENCODING SQL_ASCII TEMPLATE template0")
    legacy = copy(database)
    legacy.url += "?dbname=legacy"
    legacy.sql("CREATE TABLE users (id text PRIMARY KEY, name text)")
    legacy.sql("CREATE PUBLICATION cacheservice FOR TABLE users")
    follower, keys = follow(url=legacy.url), "user:é user:2"
    assert (
        removed(cache, follower, legacy, r"INSERT INTO users VALUES (E'\xc3\xa9', E'\xe9')", keys) == "user:é"
    )
    assert removed(cache, follower, legacy, "UPDATE users SET id = name", keys) == keys
    assert follower.metric("flushes_total", reason="gap") == 1


def test_a_commit_waits_until_it_is_visible_and_holds_up_no_other(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    follower = follow()
    cache.set("user:2", b"old")
    with invisible_commit(database, "INSERT INTO users VALUES (1)"):
        committed_at = time.monotonic()
        database.sql("INSERT INTO users VALUES (2)")
        wait_until(lambda: cache.get("user:2") is None, "the later commit")
        assert database.sql("SELECT id FROM users") == [(2,)]
        cache.set("user:1", b"no such row")
        follower.tick()
        follower.tick()
        assert follower.status.fresh_at < committed_at
    follower.catch_up()
    assert cache.get("user:1") is None


def test_the_first_flush_waits_for_an_invisible_commit_before_the_slot(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    """The creation of a slot waits for two generations of transactions, and not for a third."""

    def begin(connection: Any) -> str:
        with connection.cursor() as cursor:
            cursor.execute("BEGIN; SELECT pg_current_xact_id()")
            return str(cursor.fetchone()[0])

    def wait_until_awaited(xid: str) -> None:
        query = "SELECT pid FROM pg_locks WHERE NOT granted AND transactionid = %s"
        wait_until(lambda: database.sql(query, xid), "the slot to wait")

    with closing(database.connect()) as first, closing(database.connect()) as second:
        xid = begin(first)
        follower = follow(wait=False)
        wait_until_awaited(xid)
        xid = begin(second)
        first.close()
        wait_until_awaited(xid)
        with invisible_commit(database, "INSERT INTO users VALUES (1)"):
            second.close()
            follower.tick()
            follower.tick()
            cache.set("user:1", b"no such row")
    follower.catch_up()
    assert cache.get("user:1") is None


def test_a_rolling_update_flushes_only_newly_mapped_tables(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    old = follow(checkpoint_ttl=60)
    database.sql("CREATE TABLE t (id int PRIMARY KEY); ALTER PUBLICATION cacheservice ADD TABLE t")
    cache.set_many({"user:1": b"fresh", "t:1": b"unknown"})
    for _ in range(2):
        new = follow(USERS + 'tables.t.keys = ["t:{id}"]', checkpoint_ttl=60)
        old.close()
        old = new
    assert cache.get_many(["user:1", "t:1"]) == {"user:1": b"fresh"}
    follow('tables.users.keys = ["user:{id}", "user:{id}:name"]')
    assert cache.get("user:1") is None


def test_neither_an_old_checkpoint_nor_another_newcomer_closes_a_gap(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    follow(checkpoint_ttl=60).close()
    cache.set("user:1", b"old")
    database.sql("INSERT INTO users VALUES (1)")
    newcomers = [follow(wait=False), follow(wait=False)]
    for follower in newcomers * 5:
        follower.tick()
        assert not follower.status.is_ready
    cache.invalidate_prefix(CHECKPOINT_PREFIX)
    newcomers[0].catch_up()
    assert cache.get("user:1") is None


def test_a_failover_flushes_what_the_standby_never_got(
    database: Postgres, cache: SyncClient, follow: Follow
) -> None:
    with database.standby() as standby:
        url = f"host=127.0.0.1,127.0.0.1 port={standby.port},{database.port} user=postgres"
        follower = follow(url=url, checkpoint_ttl=60)
        standby.kill()
        database.sql("INSERT INTO users SELECT generate_series(1, 1000)")
        follower.catch_up()
        follower.catch_up()  # The checkpoint is now ahead of the standby's WAL.
        cache.set("user:1", b"a row that will be lost")
        database.kill()
        try:
            standby.start()
            standby.sql("SELECT pg_promote()")
            follower.catch_up()
            assert cache.get("user:1") is None
            assert (
                removed(cache, follower, standby, "INSERT INTO users VALUES (2)", "user:1 user:2") == "user:2"
            )
        finally:
            database.start()


def test_the_slot_advances_over_the_wal_of_other_tables_and_past_locks(
    database: Postgres, follow: Follow
) -> None:
    follow()
    with closing(database.connect()) as migration:
        migration.cursor().execute("BEGIN; LOCK users")
        [(lsn,)] = database.sql("CREATE TABLE t AS SELECT 1; SELECT pg_current_wal_insert_lsn()")
        wait_until(lambda: database.sql(f"{SLOTS} WHERE confirmed_flush_lsn >= %s", lsn), "a confirmation")


def test_the_slot_is_given_up_while_the_cache_hangs(
    database: Postgres, node: NodeProcess, cache: SyncClient, follow: Follow
) -> None:
    follower = follow(max_lag=1)
    cache.set("user:2", b"old")
    node.pause()
    try:
        database.sql("INSERT INTO users VALUES (1)")
        wait_until(lambda: not database.sql(SLOTS) and not follower.status.is_ready, "the slot to be dropped")
        database.sql("INSERT INTO users VALUES (2)")
    finally:
        node.resume()
    follower.catch_up()
    assert cache.get("user:2") is None


def test_the_server_drops_the_slot_of_a_follower_that_hangs(database: Postgres) -> None:
    with closing(Stream(connection_parameters(database.url, 1))) as stream:
        stream.start("cacheservice")
        wait_until(lambda: not database.sql(SLOTS), "the slot to be dropped")


def test_an_open_transaction_cannot_make_the_slot_fill_the_disk(database: Postgres, follow: Follow) -> None:
    follower = follow(max_wal=100_000)
    [slot] = database.sql(SLOTS)
    with closing(database.connect()) as forgotten:
        forgotten.cursor().execute("BEGIN; INSERT INTO users VALUES (1)")
        database.sql("CREATE TABLE t AS SELECT generate_series(1, 10000)")
        wait_until(lambda: slot not in database.sql(SLOTS), "the slot to be dropped")
    follower.catch_up()


def test_a_follower_in_another_region_closes_no_gap(database: Postgres) -> None:
    local = {"user": {"regions": "local"}}
    with (
        ProcessRegions(["eu", "us"], cluster_id="same", regions_default="copy", namespaces=local) as regions,
        SyncClient(regions["eu"].addresses, timeout=30) as eu,
        SyncClient(regions["us"].addresses, timeout=30) as us,
        closing(Running(database.url, regions["us"].addresses[0])) as distant,
    ):
        eu.set("user:1", b"old")
        database.sql("INSERT INTO users VALUES (1, 7)")
        distant.catch_up()
        us.set("marker", b"1")
        wait_until(lambda: eu.get("marker"), "the regions to be in contact")
        with closing(Running(database.url, regions["eu"].addresses[0])) as nearby:
            nearby.catch_up()
        assert eu.get("user:1") is None


@pytest.mark.parametrize("seed", SEEDS)
def test_random_histories_leave_no_stale_entry(
    database: Postgres, cache: SyncClient, follow: Follow, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    check_history(seed, database, cache, follow, caplog)
