"""Followers in threads, between a real MySQL or MariaDB and a real node."""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pymysql
import pytest
from typer.testing import CliRunner

from cacheservice import SyncClient
from cacheservice.cli.main import app
from cacheservice.testing import NodeProcess, wait_until
from cacheservice.testing.mysql import Mysql
from cacheservice.tools.follow.mapping import parse_mapping
from cacheservice.tools.follow.mysql.feed import MysqlFeed
from cacheservice.tools.follow.mysql.statements import MAX_LENGTH
from cacheservice.tools.follow.source import CannotFollow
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
    statements,
)

BOTH = "user:1 user:2"
TABLES = parse_mapping(USERS, "shop")
AS_STATEMENT = "SET binlog_format = STATEMENT;"


@pytest.fixture
def database(mysql_server: Mysql) -> Mysql:
    mysql_server.sql(
        "SET GLOBAL binlog_row_metadata = FULL; DROP DATABASE shop; CREATE DATABASE shop; USE shop;"
        "CREATE TABLE users (id int PRIMARY KEY, n int, doc json);"
        "INSERT INTO users VALUES (1, 0, '{\"a\": 1}')"
    )
    return mysql_server


@pytest.fixture
def follow(database: Mysql, node: NodeProcess, cache: SyncClient) -> Iterator[Follow]:  # noqa: ARG001
    yield from followers(database.url, node)


@contextmanager
def invisible_commit(database: Mysql, statement: str) -> Iterator[None]:
    """The commit waits for a semisynchronous replica."""
    if database.is_mariadb:
        name = "rpl_semi_sync_master"
    else:
        name = "rpl_semi_sync_source"
        if not database.sql(f"SHOW VARIABLES LIKE '{name}_enabled'"):
            database.sql(f"INSTALL PLUGIN {name} SONAME 'semisync_source.so'")
    database.sql(f"SET GLOBAL {name}_wait_point = AFTER_SYNC, GLOBAL {name}_timeout = 600000")
    database.sql(f"SET GLOBAL {name}_enabled = ON")
    with ThreadPoolExecutor(1) as thread:
        commit = thread.submit(database.sql, statement)
        try:
            wait_until(lambda: "semi-sync ACK" in str(database.sql("SHOW PROCESSLIST")), "the commit")
            yield
        finally:
            database.sql(f"SET GLOBAL {name}_enabled = OFF")
    commit.result()


def test_row_changes_and_statements_remove_their_entries(
    database: Mysql, cache: SyncClient, follow: Follow
) -> None:
    follower = follow()
    for statement, expected in {
        "UPDATE users SET n = 1": "user:1",
        "REPLACE INTO users (id, n) VALUES (1, 2)": "user:1",
        "ALTER TABLE users ADD UNIQUE (n), ALTER n SET DEFAULT 5; ANALYZE TABLE users; FLUSH LOGS": "",
        "REPLACE INTO users (id, n) VALUES (2, 2)": BOTH,
        "BEGIN; DELETE FROM users; ROLLBACK": "",
        "CREATE TABLE other LIKE users; INSERT INTO other (id) VALUES (1); TRUNCATE other": "",
        "CREATE TABLE plain (id int) ENGINE MyISAM; INSERT INTO plain VALUES (1)": "",
        "CREATE TABLE copied AS SELECT * FROM users": "",
        "SET binlog_row_image = MINIMAL; UPDATE users SET n = 3": "user:2",
        "SET binlog_format = STATEMENT; UPDATE users SET n = 4": BOTH,
        "USE mysql; /* note */ TRUNCATE `shop`.`users`": BOTH,
        "ALTER TABLE users ADD first int FIRST": BOTH,
        "INSERT INTO users (first, id) VALUES (2, 1)": "user:1",
        "RENAME TABLE users TO old, other TO users": BOTH,
        "INSERT INTO users (id) VALUES (2); DELETE FROM old": "user:2",
        "DROP TABLE users": BOTH,
    }.items():
        assert removed(cache, follower, database, statement, BOTH) == expected, statement
    assert follower.flushes().keys() == {"gap", "unknown_event", "truncate", "column_change", "schema_change"}


def test_a_flush_removes_only_what_the_templates_can_spell(
    database: Mysql, cache: SyncClient, follow: Follow
) -> None:
    cache.set("user:42:cart", b"kept")
    follower = follow()
    assert cache.get("user:42:cart") == b"kept"
    for statement, expected in {
        "TRUNCATE users": "user:42",
        "ALTER TABLE users MODIFY id enum('ann')": "user:42 user:ann",
    }.items():
        assert removed(cache, follower, database, statement, "user:42 user:42:cart user:ann") == expected


def test_a_migration_flushes_what_it_may_have_changed(database: Mysql) -> None:
    database.sql("ALTER TABLE users ADD s varchar(9) DEFAULT 'abc', ADD e enum('a'), ADD d decimal(5, 2)")
    alter = "ALTER TABLE users"
    with source_of(database.url).open(TABLES) as feed:
        for statement, expected in {
            rf"{alter} MODIFY s varchar(99) COMMENT 'it\'s', MODIFY e enum('a', 'b')": "",
            f"{alter} CHANGE n `n` bigint, MODIFY s text": "",
            "CREATE TABLE IF NOT EXISTS users (id int);" * 2: "",
            f"{alter} MODIFY s varchar(5) NOT NULL": "gradually",
            f"{alter} CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin": "gradually",
            f"{alter} CHANGE n m bigint": "gradually",
            f"SET sql_mode = ''; {alter} MODIFY s varchar(1)": "at once",
            f"{alter} MODIFY d decimal(5, 0); {alter} MODIFY d decimal(5, 2)": "gradually",
            f"{alter} MODIFY d decimal(5, 1)": "at once",
            "CREATE TABLE copy LIKE users; RENAME TABLE users TO old, copy TO users": "gradually",
            "RENAME TABLE users TO gone": "at once",
        }.items():
            assert flush_after(feed, database, statement) == expected, statement


def test_a_logged_statement_flushes_what_it_can_reach(database: Mysql) -> None:
    database.sql(
        "".join(f"CREATE TABLE {name} (id int UNIQUE);" for name in ("sums", "audited", "`a-b`", "parent"))
        + "ALTER TABLE users ADD p int, ADD FOREIGN KEY (p) REFERENCES parent (id) ON DELETE CASCADE;"
        "CREATE VIEW v AS SELECT * FROM users; CREATE PROCEDURE touch() UPDATE v SET n = n + 1;"
        "CREATE FUNCTION f() RETURNS int DETERMINISTIC BEGIN CALL touch; RETURN NULL; END;"
        "CREATE FUNCTION café() RETURNS int DETERMINISTIC RETURN f();"
        "CREATE VIEW calling AS SELECT f() AS id;"
        "CREATE TRIGGER harmless AFTER INSERT ON audited FOR EACH ROW DELETE FROM sums;"
        "CREATE TRIGGER harmful AFTER INSERT ON `a-b` FOR EACH ROW CALL touch()"
    )
    with source_of(database.url).open(TABLES) as feed:
        for statement, expected in {
            "REPLACE INTO sums SELECT COUNT(*) FROM users JOIN v USING (id)": "",
            "INSERT audited VALUES (1); INSERT INTO parent VALUES (1)": "",
            "UPDATE audited, sums SET audited.id = 2": "",
            "UPDATE audited /*!50000, users */ SET n = 7": "at once",
            "USE mysql; UPDATE IGNORE shop.v SET n = 8": "at once",
            "INSERT INTO `a-b` VALUES (1)": "at once",
            "INSERT INTO sums SELECT * FROM calling": "at once",
            "DO f()": "at once",
            "INSERT INTO sums VALUES (cafe())": "at once",
            "INSERT INTO sums VALUES (càfe())": "at once",
            **({"CREATE TABLE made AS SELECT f() AS id": "at once"} if database.is_mariadb else {}),
            "DELETE FROM parent": "at once",
            "INSERT INTO `a-b` VALUES (2); DROP TRIGGER harmful": "at once",
            "INSERT INTO `a-b` VALUES (3)": "",
            "CREATE TRIGGER brief AFTER INSERT ON sums FOR EACH ROW CALL touch();"
            "INSERT INTO sums VALUES (9); DROP TRIGGER brief": "gradually",
        }.items():
            assert flush_after(feed, database, AS_STATEMENT + statement) == expected, statement


def test_the_log_names_the_rights_with_which_a_statement_flushes_nothing(
    database: Mysql, caplog: pytest.LogCaptureFixture
) -> None:
    user, insert = "blind@'127.0.0.1'", AS_STATEMENT + "INSERT INTO sums SELECT id FROM users"
    database.sql(
        f"CREATE TABLE sums (id int); CREATE USER {user}; GRANT REFERENCES ON shop.* TO {user};"
        f"GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO {user};"
        "CREATE VIEW v AS SELECT * FROM users;"
        "CREATE FUNCTION f() RETURNS int DETERMINISTIC BEGIN DELETE FROM users; RETURN 1; END"
    )
    with source_of(database.url.replace("root", "blind")).open(TABLES) as feed:
        for _ in range(3):
            assert flush_after(feed, database, insert) == "gradually"
            database.sql(re.findall(r"GRANT [^)]*", caplog.text)[-1] + f" TO {user}")
        assert flush_after(feed, database, insert) == ""
        checksum = "REPLACE INTO sums SELECT COUNT(user) FROM mysql.db"
        assert flush_after(feed, database, AS_STATEMENT + checksum) == ""
        assert flush_after(feed, database, AS_STATEMENT + "UPDATE v SET n = 5") == "gradually"
        assert flush_after(feed, database, AS_STATEMENT + "DO f()") == "at once"


def test_an_unlogged_trigger_is_noticed(database: Mysql, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.tools.follow.mysql.backlog._RECHECK_SECONDS", 600)
    database.sql("CREATE TABLE t (id int)")
    insert = AS_STATEMENT + "INSERT INTO t VALUES (1)"
    with source_of(database.url).open(TABLES) as feed:
        assert isinstance(feed, MysqlFeed)
        for _ in range(2):
            assert flush_after(feed, database, insert) == ""
        database.sql("SET sql_log_bin = 0; CREATE TRIGGER g AFTER INSERT ON t FOR EACH ROW DELETE FROM users")
        assert flush_after(feed, database, insert) == ""
        assert feed.final_position < feed.position
        feed._backlog._rechecks_at = 0
        assert list(feed.poll().flushes) == list(TABLES)
        assert feed.final_position == feed.position
        assert flush_after(feed, database, insert) == "at once"
        feed._backlog._rechecks_at = 0
        assert not feed.poll().flushes
        database.sql("SET sql_log_bin = 0; CREATE TABLE u (id int)")
        assert flush_after(feed, database, AS_STATEMENT + "INSERT INTO u VALUES (1)") == ""
        assert flush_after(feed, database, "ALTER TABLE u ADD n int") == ""
        assert flush_after(feed, database, "DROP TABLE u") == "gradually", "it may have had a trigger"


def test_a_statement_beyond_the_limit_flushes_unread(database: Mysql) -> None:
    database.sql("CREATE TABLE t (s longtext)")
    with source_of(database.url).open(TABLES) as feed:
        for length, expected in ((MAX_LENGTH // 100, ""), (MAX_LENGTH, "gradually")):
            insert = f"INSERT INTO t VALUES ('{'x' * length}')"
            assert flush_after(feed, database, AS_STATEMENT + insert) == expected


def test_old_fractions_of_seconds_flush_until_they_are_converted(database: Mysql) -> None:
    if not database.is_mariadb:
        pytest.skip("only MariaDB has this format")
    database.sql(
        "SET GLOBAL mysql56_temporal_format = OFF; ALTER TABLE users ADD t time(6) FIRST;"
        "SET GLOBAL mysql56_temporal_format = ON"
    )
    with source_of(database.url).open(TABLES) as feed:
        assert feed.poll().flushes
        assert "FORCE" in str(feed.problems)
        flush_after(feed, database, "ALTER TABLE users FORCE")
        assert flush_after(feed, database, "UPDATE users SET n = 1") == ""


def test_the_check_names_collations_and_proxies(database: Mysql) -> None:
    database.sql("CREATE TABLE t (a char(9) COLLATE utf8mb4_general_ci, b varchar(9) COLLATE utf8mb4_bin)")
    tables = parse_mapping("tables.t.keys = ['a:{a:lower}', 'b:{b}']", "shop")
    notes = str(source_of(database.url).other_problems(tables))
    assert re.findall("ignores (.*?),", notes) == ["accents and trailing spaces", "trailing spaces"]
    with relay_to(database.port) as relay:
        relay.cuts, relay.cuts_at = 1, b"@master_binlog_checksum"
        with pytest.raises(CannotFollow, match="proxy"):
            source_of(f"mysql://root@127.0.0.1:{relay.port}/shop?ssl-mode=disabled").server_problems()


@pytest.mark.soak
def test_the_follower_moves_with_the_address(database: Mysql, node: NodeProcess, cache: SyncClient) -> None:
    with (
        Mysql(database.kind, server_id=2, log_slave_updates="OFF") as new,
        relay_to(database.port) as relay,
        closing(Running(f"mysql://root@127.0.0.1:{relay.port}/shop", node.address)) as follower,
    ):
        new.sql("CREATE TABLE users (id int)")
        follower.catch_up()
        relay.to = new.port
        wait_until(lambda: follower.flushes()["gap"] == 2, "a new session")
        assert removed(cache, follower, new, "INSERT INTO users VALUES (1)", BOTH) == "user:1"
        change, word = ("MASTER", "MASTER") if new.is_mariadb else ("REPLICATION SOURCE", "SOURCE")
        new.sql(
            f"CHANGE {change} TO {word}_HOST = '127.0.0.1', {word}_PORT = 1, {word}_USER = 'a'; START REPLICA"
        )
        wait_until(lambda: not follower.status.is_ready, "the replica to be noticed")


def test_changes_of_partitions_remove_their_entries(
    database: Mysql, cache: SyncClient, follow: Follow
) -> None:
    database.sql("ALTER TABLE users PARTITION BY RANGE (id) (PARTITION a VALUES LESS THAN (2))")
    follower = follow()
    for statement, expected in {
        "ALTER TABLE users ADD PARTITION (PARTITION b VALUES LESS THAN (3))": "",
        "INSERT INTO users (id) VALUES (2)": "user:2",
        "ALTER TABLE users TRUNCATE PARTITION a": BOTH,
        "ALTER TABLE users DROP PARTITION b": BOTH,
    }.items():
        assert removed(cache, follower, database, statement, BOTH) == expected, statement


def test_values_are_spelled_as_those_of_postgresql(
    database: Mysql, cache: SyncClient, follow: Follow
) -> None:
    one, four = "0b9e4c1e-7a55-1f0e-9d52-3c1f6f0a0000", "0b9e4c00-7a55-4f0e-9d52-3c1f6f0a8d00"
    columns = [
        ("year", "0", "", "0"),
        ("int unsigned", "3000000000", "", "3000000000"),
        ("int", "-5", "", "-5"),
        ("binary(16)", f"x'{one.replace('-', '')}'", ":uuid", one),
        ("binary(2)", "x'0000'", ":hex", "0000"),
        ("varbinary(4)", "x'ff00'", ":hex", "ff00"),
        ("enum('free', 'pro')", "'pro'", "", "pro"),
        ("enum('free', 'pro') character set utf16", "'pro'", "", "pro"),
        ("varchar(4) character set latin1", "'€'", "", "€"),
        ("char(4) character set utf16", "'é'", "", "é"),
        ("boolean", "true", ":True/False", "True"),
        ("bit(1)", "0", ":1/0", "0"),
        ("decimal(20, 2)", "-1.5", ":text", "-1.50"),
        ("decimal(30, 12)", "-100000000002.000000000304", ":text", "-100000000002.000000000304"),
        ("decimal(3, 3)", "0.012", ":text", "0.012"),
        ("decimal(9)", "100", ":text", "100"),
        ("mediumint", "-8388608", "", "-8388608"),
        ("int", "NULL", "", "None"),
        ("char(100)", "'wide'", "", "wide"),
        ("mediumtext", "'text'", "", "text"),
        ("date", "'0999-12-31'", "", "0999-12-31"),
        ("datetime(3)", "'2026-01-02 23:00:00.5'", ":date", "2026-01-02"),
        ("timestamp", "'2026-01-03 01:00:00'", ":date", "2026-01-02"),
        *([("uuid", f"'{each}'", "", each) for each in (one, four)] if database.is_mariadb else []),
    ]
    others = {
        "json": "'null'",
        "set('a')": "''",
        "time(2)": "'-00:00:00.25'",
        "float": "1.1",
        "point": "NULL",
    }
    others |= {
        "blob": "x'ff'",
        "bit(9)": "257",
        "double": "1",
        "geometry": "POINT(1, 2)",
        "varchar(300)": "REPEAT('x', 300)",
        **({"vector(2)": "TO_VECTOR('[1, 2]')"} if database.kind == "mysql-9" else {}),
    }
    types, values = (
        [*others, *(each[0] for each in columns)],
        [*others.values(), *(each[1] for each in columns)],
    )
    database.sql(f"CREATE TABLE t ({', '.join(f'c{number} {kind}' for number, kind in enumerate(types))})")
    numbered = list(enumerate(columns, len(others)))
    follower = follow(f"tables.t.keys = {[f'c{n}:{{c{n}{each[2]}}}' for n, each in numbered]}")
    keys = " ".join(f"c{n}:{each[3]}" for n, each in numbered)
    insert = f"SET time_zone = '+02:00'; INSERT INTO t VALUES ({', '.join(values)})"
    assert removed(cache, follower, database, insert, keys) == keys
    assert follower.flushes() == {"gap": 1}
    inexact = follow("tables.t.keys = ['a:{c4:text}', 'b:{c1:text}', 'c:{c2:text}', 'd:{c3:text}']")
    assert removed(cache, inexact, database, "DELETE FROM t", "a:? b:? c:? d:?") == "a:? b:? c:? d:?"
    assert inexact.metric("problems") == 4


def test_fractional_seconds_match_their_keys(database: Mysql, cache: SyncClient, follow: Follow) -> None:
    database.sql("CREATE TABLE t (a datetime, b datetime(3), c timestamp(6))")
    follower = follow("tables.t.keys = ['t:{a:text}/{b:text}/{c:text}']")
    times = [f"2026-12-31 23:59:50{fraction}" for fraction in ("", ".05", ".000001")]
    entries = {f"t:{'/'.join(times)}+00": b"", "t:other": b""}
    cache.set_many(entries)
    database.sql("SET time_zone = '+00:00'; INSERT INTO t VALUES (%s, %s, %s)", *times)
    follower.catch_up()
    assert cache.get_many(entries) == {"t:other": b""}


def test_without_row_metadata_changes_flush(database: Mysql, cache: SyncClient, follow: Follow) -> None:
    follower = follow()
    statement = "SET GLOBAL binlog_row_metadata = MINIMAL; UPDATE users SET n = 1"
    assert removed(cache, follower, database, statement, BOTH) == BOTH
    assert follower.metric("problems") == 1


def test_the_settings_of_a_writer_hide_nothing(database: Mysql, cache: SyncClient, follow: Follow) -> None:
    follower, long = follow(), "UPDATE users SET doc = JSON_OBJECT('a', 2, 'b', REPEAT('x', 20000))"
    if database.is_mariadb:
        expectations = {
            f"SET GLOBAL log_bin_compress = ON; {long}": "user:1",
            f"TRUNCATE /* {'x' * 300} */ users; SET GLOBAL log_bin_compress = OFF": BOTH,
        }
    else:
        expectations = {
            f"SET binlog_transaction_compression = ON; {long}": "user:1",
            "SET binlog_row_value_options = PARTIAL_JSON;"
            "UPDATE users SET doc = JSON_SET(doc, '$.a', 3)": "user:1",
            "SET binlog_row_value_options = PARTIAL_JSON, binlog_row_image = MINIMAL;"
            "UPDATE users SET doc = JSON_SET(doc, '$.a', 4)": "user:1",
            "SET gtid_next = 'AUTOMATIC:tagged'; UPDATE users SET n = 1": "user:1",
        }
    expectations["SET GLOBAL binlog_checksum = NONE; INSERT INTO users (id) VALUES (2)"] = "user:2"
    expectations["SET GLOBAL binlog_checksum = CRC32; DELETE FROM users WHERE id = 2"] = "user:2"
    for statement, expected in expectations.items():
        assert removed(cache, follower, database, statement, BOTH) == expected, statement
    assert follower.flushes()["gap"] == 1


def test_cascading_changes_remove_their_entries(database: Mysql, cache: SyncClient, follow: Follow) -> None:
    database.sql(
        "CREATE TABLE carts (id int PRIMARY KEY, user int,"
        " FOREIGN KEY (user) REFERENCES users (id) ON DELETE CASCADE ON UPDATE CASCADE);"
        "CREATE TABLE items (id int PRIMARY KEY, cart int,"
        " FOREIGN KEY (cart) REFERENCES carts (id) ON DELETE SET NULL);"
        "INSERT INTO carts VALUES (1, 1); INSERT INTO items VALUES (1, 1)"
    )
    follower = follow("tables.carts.keys = ['cart:{id}']\ntables.items.keys = ['item:{id}']")
    keys = "cart:1 cart:2 item:1 item:2"
    for statement, expected in {
        "UPDATE users SET n = 1": "",
        "UPDATE users SET id = 2": "cart:1" if database.logs_cascades else "cart:1 cart:2",
        "DELETE FROM users": "cart:1 item:1" if database.logs_cascades else keys,
    }.items():
        assert removed(cache, follower, database, statement, keys) == expected, statement


@pytest.mark.soak
def test_a_restart_with_native_foreign_keys(database: Mysql, cache: SyncClient, follow: Follow) -> None:
    follower = follow()
    cache.set("user:2", b"old")
    database.kill()
    if database.kind == "mysql-9":
        database.settings["innodb_native_foreign_keys"] = "ON"
    database.start()
    follower.catch_up()
    assert cache.get("user:2") is None
    test_cascading_changes_remove_their_entries(database, cache, follow)


def test_a_delete_from_a_versioned_table(database: Mysql, cache: SyncClient, follow: Follow) -> None:
    if database.is_mariadb:
        database.sql("ALTER TABLE users ADD SYSTEM VERSIONING")
    assert removed(cache, follow(), database, "DELETE FROM users", BOTH) == "user:1"


def test_a_lost_connection_loses_no_part_of_a_statement(
    database: Mysql, cache: SyncClient, follow: Follow
) -> None:
    follower = follow()
    kills = "".join(
        f"KILL {row[0]};" for row in database.sql("SHOW PROCESSLIST")[::-1] if row[4] == "Binlog Dump"
    )
    rows = ", ".join(f"({number}, 0, JSON_QUOTE(REPEAT('x', 200)))" for number in range(2, 1_002))
    cache.set("user:1001", b"old")
    database.sql(f"INSERT INTO users VALUES {rows}")
    with suppress(pymysql.OperationalError):  # The threads of earlier followers may have ended.
        database.sql(kills)
    follower.catch_up()
    assert cache.get("user:1001") is None


@pytest.mark.parametrize("is_tagged", [False, True])
def test_a_commit_waits_until_it_is_visible(
    database: Mysql, cache: SyncClient, follow: Follow, caplog: pytest.LogCaptureFixture, is_tagged: bool
) -> None:
    follower = follow()
    tag = "SET gtid_next = 'AUTOMATIC:tagged';" if is_tagged and not database.is_mariadb else ""
    with invisible_commit(database, f"{tag} UPDATE users SET n = 1"):
        committed_at = time.monotonic()
        newcomer = follow('tables.users.keys = ["new:{id}"]', wait=False)
        wait_until(lambda: caplog.text.count("_enabled = OFF") == 2, "both to explain their waits")
        assert database.sql("SELECT n FROM users") == [(0,)]
        cache.set_many({"user:1": b"old", "new:1": b"old"})
        assert follower.status.fresh_at < committed_at
    follower.catch_up()
    newcomer.catch_up()
    assert cache.get_many(["user:1", "new:1"]) == {}


def test_xa_transactions_count_at_their_commit(database: Mysql, cache: SyncClient, follow: Follow) -> None:
    def xa(name: str, number: int) -> str:
        return f"XA START '{name}', 'b'; REPLACE INTO users (id) VALUES ({number}); XA END '{name}', 'b';"

    def prepare(name: str, number: int) -> Any:
        connection = stack.enter_context(closing(database.connect()))
        for statement in f"{xa(name, number)} XA PREPARE '{name}', 'b'".split(";"):
            connection.query(statement)
        return connection

    with ExitStack() as stack:
        early = prepare("early", 3)
        follower = follow()
        for name, end, expected in [
            ("a", "COMMIT", "user:2"),
            ("b", "ROLLBACK", ""),
            ("early", "COMMIT", BOTH),
        ]:
            connection = early if name == "early" else prepare(name, 2)
            follower.catch_up()
            cache.set_many(dict.fromkeys(BOTH.split(), b"old"))
            connection.query(f"XA {end} '{name}', 'b'")
            follower.catch_up()
            assert " ".join(key for key in BOTH.split() if cache.get(key) is None) == expected, name
    assert removed(cache, follower, database, f"{xa('c', 1)} XA COMMIT 'c', 'b' ONE PHASE", BOTH) == "user:1"


def test_xa_transactions_with_the_same_characters_are_told_apart(
    database: Mysql, cache: SyncClient, follow: Follow
) -> None:
    follower = follow()
    with closing(database.connect()) as first, closing(database.connect()) as second:
        for connection, xid, number in [(first, "'1', '11'", 2), (second, "'11', '1'", 3)]:
            insert = f"INSERT INTO users (id) VALUES ({number})"
            for statement in (f"XA START {xid}", insert, f"XA END {xid}", f"XA PREPARE {xid}"):
                connection.query(statement)
        cache.set_many({"user:2": b"old", "user:3": b"old"})
        first.query("XA COMMIT '1', '11'")
        follower.catch_up()
        second.query("XA ROLLBACK '11', '1'")
    assert cache.get_many(["user:2", "user:3"]) == {"user:3": b"old"}


def test_a_rolling_update_flushes_nothing(database: Mysql, follow: Follow) -> None:
    follow(checkpoint_ttl=60)
    database.sql("UPDATE users SET n = 1; FLUSH LOGS")
    assert follow().flushes() == {}


def test_the_advice_leads_to_a_follower_that_cannot_read_tables(
    database: Mysql, node: NodeProcess, cache: SyncClient, follow: Follow, tmp_path: Path
) -> None:
    database.sql(
        "CREATE USER follower@'127.0.0.1' IDENTIFIED BY 'a@b'; SET GLOBAL binlog_row_metadata = MINIMAL"
    )
    if database.is_mariadb:
        database.sql("SET GLOBAL binlog_format = MIXED")
    else:
        database.sql("SET GLOBAL gtid_mode = ON_PERMISSIVE; SET GLOBAL gtid_mode = OFF_PERMISSIVE")
    url = f"mysql+pymysql://follower:a%40b@127.0.0.1:{database.port}/shop?charset=utf8mb4"
    (tmp_path / "m.toml").write_text(USERS)
    command = ["follow", url, "--check", f"--mapping={tmp_path}/m.toml", f"--target={node.address}"]
    for statement in statements(CliRunner().invoke(app, command, catch_exceptions=False).output):
        database.sql(statement.replace("PERSIST", "GLOBAL"))
    assert CliRunner().invoke(app, command).output == "ready to follow 1 table\n"
    assert removed(cache, follow(url=url), database, "UPDATE users SET n = 1", BOTH) == "user:1"


def test_entries_that_no_row_invalidates_are_found(
    database: Mysql, node: NodeProcess, cache: SyncClient, tmp_path: Path
) -> None:
    database.sql("CREATE TABLE t (id INT PRIMARY KEY, x ENUM('PRO', 'it''s'), b BOOLEAN NOT NULL)")
    (tmp_path / "m.toml").write_text("tables.t.keys = ['t:{id}:{x}:{b:y/n}']")
    command = ["follow", database.url, "--check", f"--mapping={tmp_path}/m.toml", f"--target={node.address}"]
    missed = ["t:'2':PRO:y", "t:3:pro:y", "t:4:PRO:None"]
    cache.set_many(dict.fromkeys(["t:1:PRO:y", "t:1:it's:n", "t:1:None:y", *missed], b""))
    done = CliRunner().invoke(app, command)
    assert done.exit_code == 1
    assert all(part in done.output for part in ("3 of 6 sampled", *missed))
    cache.delete_many(missed)
    assert CliRunner().invoke(app, command).exit_code == 0


def test_a_view_is_invalidated_more_and_stops_no_table(
    database: Mysql, cache: SyncClient, follow: Follow
) -> None:
    database.sql("CREATE VIEW v AS SELECT * FROM users")
    follower = follow(USERS + "tables.v.keys = ['v:{id}']\ntables.absent.keys = ['a:{id}']")
    assert removed(cache, follower, database, "UPDATE users SET n = 1", f"{BOTH} v:1 a:1") == "user:1 v:1"
    assert follower.metric("problems") == 2
    database.sql("CREATE VIEW absent AS SELECT * FROM users")
    follower.catch_up()
    assert removed(cache, follower, database, "UPDATE users SET n = 2", "a:1") == "a:1"


@pytest.mark.parametrize("seed", SEEDS)
def test_random_histories_leave_no_stale_entry(
    database: Mysql, cache: SyncClient, follow: Follow, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    check_history(seed + 100, database, cache, follow, caplog)
