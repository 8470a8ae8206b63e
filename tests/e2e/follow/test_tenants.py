"""Tenants that come and go while a follower runs, with each kind of database."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from cacheservice import Client, SyncClient
from cacheservice.cli.main import app
from cacheservice.client.keys.tenants import Scope
from cacheservice.testing import NodeProcess, wait_until
from cacheservice.testing.mysql import Mysql
from cacheservice.testing.postgres import Postgres
from cacheservice.tools.follow.sampler import CHECKED_PAGES
from cacheservice.v1.cache_pb2 import ScanRequest
from tests.e2e.follow.conftest import require_mysql, require_postgres
from tests.e2e.follow.running import Follow, Running, followers, removed

Database = Postgres | Mysql
USERS = '[tables.users]\nkeys = ["user:{id}"]\n'
MATCHED = USERS + 'tenant_schemas = "t_*"\n'
INVOICES = '[tables.invoices]\nkeys = ["invoice:{id}"]\n'
A, B, C = (Scope(tenant).key("user:1") for tenant in "abc")
ALL = f"{A} {B} {C}"


@pytest.fixture(scope="module", params=["postgres", "mysql-9", "mariadb"])
def any_server(request: pytest.FixtureRequest) -> Iterator[Database]:
    if request.param == "postgres":
        require_postgres()
        with Postgres() as postgres:
            postgres.sql("CREATE PUBLICATION cacheservice FOR ALL TABLES")
            yield postgres
    else:
        require_mysql(request.param)
        with Mysql(request.param) as mysql:
            mysql.sql("SET GLOBAL binlog_row_metadata = FULL")
            yield mysql


@pytest.fixture
def database(any_server: Database) -> Database:
    for (schema,) in any_server.sql("SELECT schema_name FROM information_schema.schemata"):
        if schema.startswith(("t_", "other")):
            any_server.sql(drop(any_server, schema))
    any_server.sql(
        "DROP TABLE IF EXISTS invoices; CREATE TABLE invoices (id int PRIMARY KEY, org char(4), n int);"
        + sign_up("t_a")
        + ("ALTER TABLE invoices REPLICA IDENTITY FULL" if isinstance(any_server, Postgres) else "")
    )
    return any_server


@pytest.fixture
def follow(database: Database, node: NodeProcess, cache: SyncClient) -> Iterator[Follow]:  # noqa: ARG001
    yield from followers(database.url, node)


def sign_up(schema: str) -> str:
    return (
        f"CREATE SCHEMA {schema}; CREATE TABLE {schema}.users (id int PRIMARY KEY, n int);"
        f"INSERT INTO {schema}.users VALUES (1, 0);"
    )


def drop(database: Database, schema: str) -> str:
    return f"DROP SCHEMA {schema}{' CASCADE' * isinstance(database, Postgres)}"


def rename(database: Database, old: str, new: str) -> str:
    if isinstance(database, Postgres):
        return f"ALTER SCHEMA {old} RENAME TO {new}"
    return f"CREATE SCHEMA {new}; RENAME TABLE {old}.users TO {new}.users; DROP SCHEMA {old}"


def problems(follower: Running) -> float | None:
    """Returns their number once the database and the cache have been looked at anew."""
    follower.catch_up()
    rounds = follower.watch.rounds
    wait_until(lambda: follower.watch.rounds > rounds + 1, "a sample")
    follower.tick()
    return follower.metric("problems")


def check(url: str, node: NodeProcess, folder: Path, mapping: str) -> Any:
    (folder / "m.toml").write_text(mapping)
    arguments = ["follow", url, "--check", f"--mapping={folder}/m.toml", f"--target={node.address}"]
    return CliRunner().invoke(app, arguments, catch_exceptions=False)


def test_a_pattern_follows_schemas_as_they_come_and_go(
    database: Database, cache: SyncClient, follow: Follow
) -> None:
    follower = follow(MATCHED + 'exclude_schemas = ["other*"]')
    for statement, expected in [
        ("UPDATE t_a.users SET n = 1", A),
        (sign_up("t_b"), B),
        ("UPDATE t_b.users SET n = 1", B),
        (rename(database, "t_b", "t_c"), f"{B} {C}"),
        ("UPDATE t_c.users SET n = 2", C),
        ("TRUNCATE t_c.users", C),
        (drop(database, "t_c"), C),
        (sign_up("other"), ""),
        (rename(database, "other", "t_b"), B),
        ("UPDATE t_b.users SET n = 3", B),
        ("ALTER TABLE t_a.users RENAME COLUMN n TO m", A),
    ]:
        assert removed(cache, follower, database, statement, ALL) == expected, statement
    assert problems(follower) == 0
    assert "schema_change" not in follower.flushes()


def test_a_gap_covers_tenants_that_left_during_it(cache: SyncClient, follow: Follow) -> None:
    cache.set_many(dict.fromkeys([A, B, other := Scope("b").key("user:1:cart")], b"old"))
    follow(MATCHED)
    assert list(cache.get_many([A, B, other])) == [other]


def test_a_second_follower_flushes_nothing(database: Database, cache: SyncClient, follow: Follow) -> None:
    first = follow(MATCHED, checkpoint_ttl=60)
    database.sql(sign_up("t_b"))
    first.catch_up()
    first.tick()
    cache.set(B, b"kept")
    assert follow(MATCHED).flushes() == {}
    assert cache.get(B) == b"kept"
    assert len(list(cache.scan("cacheservice-follow:"))) <= 4


def test_a_schema_that_is_not_followed_is_a_problem(
    database: Database, follow: Follow, node: NodeProcess, tmp_path: Path, cache: SyncClient
) -> None:
    mapping = USERS + 'tenant_schemas = { t_a = "a" }\n'
    follower = follow(mapping)
    assert problems(follower) == 0
    database.sql(sign_up("t_b"))
    cache.set(B, b"old")
    assert problems(follower) == 1
    done = check(database.url, node, tmp_path, mapping)
    assert (done.exit_code, "not followed in 't_b'" in done.output) == (1, True)
    for mended in (mapping + 'exclude_schemas = ["t_b"]', MATCHED):
        assert check(database.url, node, tmp_path, mended).exit_code == 0
    database.sql(drop(database, "t_b"))
    assert problems(follower) == 0


def test_a_database_without_rights_shows_in_the_log(
    database: Database, cache: SyncClient, follow: Follow
) -> None:
    if isinstance(database, Postgres):
        pytest.skip("PostgreSQL shows its catalog to all")
    database.sql(
        "DROP USER IF EXISTS narrow; CREATE USER narrow; GRANT REFERENCES ON t_a.* TO narrow;"
        "GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO narrow"
    )
    follower = follow(MATCHED, url=f"mysql://narrow@127.0.0.1:{database.port}/")
    assert removed(cache, follower, database, sign_up("t_b"), ALL) == B
    assert problems(follower) == 1
    database.sql("GRANT REFERENCES ON t_b.* TO narrow; " + sign_up("other"))
    assert problems(follower) == 1
    database.sql(drop(database, "other"))
    assert problems(follower) == 0


@pytest.mark.parametrize(
    ("mapping", "key", "tags", "advice"),
    [
        (INVOICES, Scope("a").key("invoice:7"), [], "without tenants"),
        (INVOICES, Scope("a").key("invoice:7:draft"), [], ""),
        (f'shared = ["invoice:"]\n{INVOICES}tenant_column = "org"', "invoice:@t=a:7", [], "as shared"),
        (INVOICES + 'tenant_column = "org"', Scope("a").key("invoice:7"), [], ""),
        (INVOICES + 'tenant_column = "n"', Scope("a").key("invoice:7"), [], "cannot hold"),
        (MATCHED, Scope("t_a").key("user:1"), [], "no followed schema"),
        (MATCHED, Scope("left").key("user:1"), [], ""),
        (INVOICES + 'tags = ["of:{id}"]\ntagged_prefixes = ["p:"]', "p:@t=a:1", ["of:1@t=a"], "tenant's tag"),
        (INVOICES + 'tags = ["of:{id}"]\ntagged_prefixes = ["p:"]', "p:@t=a:1", ["of:1"], ""),
    ],
)
@pytest.mark.parametrize("any_server", ["postgres"], indirect=True)
def test_entries_that_the_mapping_cannot_name_are_a_problem(
    database: Database,
    cache: SyncClient,
    follow: Follow,
    node: NodeProcess,
    tmp_path: Path,
    mapping: str,
    key: str,
    tags: list[str],
    advice: str,
) -> None:
    follower = follow(mapping)
    cache.set(key, b"old", tags=tags)
    assert problems(follower) == bool(advice)
    if advice:
        done = check(database.url, node, tmp_path, mapping)
        assert (done.exit_code, advice in done.output) == (1, True), done.output
    cache.delete(key)
    assert problems(follower) == 0


@pytest.mark.parametrize("any_server", ["postgres"], indirect=True)
def test_one_tenant_that_is_spelt_otherwise_is_a_problem(
    database: Database, cache: SyncClient, follow: Follow
) -> None:
    database.sql(sign_up("t_big_shop"))
    follower = follow(MATCHED)
    cache.set_many(dict.fromkeys([A, Scope("shop").key("user:1")], b"old"))
    assert problems(follower) == 0
    cache.set(Scope("Big-Shop").key("user:1"), b"old")
    assert problems(follower) == 1


@pytest.mark.parametrize("any_server", ["postgres"], indirect=True)
def test_the_check_takes_a_bounded_sample(
    database: Database, cache: SyncClient, node: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, scan_page = list[ScanRequest](), Client.scan_page

    def record(client: Client, request: ScanRequest) -> Any:
        requests.append(request)
        return scan_page(client, request)

    monkeypatch.setattr(Client, "scan_page", record)
    for start in range(0, 10_000, 1_000):
        cache.set_many({f"invoice:'{start + number}'": b"" for number in range(1_000)})
    cache.set("p:1", b"", tags=["of:1"])
    cache.set("p:2", b"", tags=["of:two"])
    mapping = INVOICES + '[tables."t_a.users"]\ntags = ["of:{id}"]\ntagged_prefixes = ["p:"]'
    output = check(database.url, node, tmp_path, mapping).output
    assert "sampled entries under 'invoice:'" in output
    assert all(each.patterns and each.read_only for each in requests)
    assert 0 < sum(each.prefix == "invoice:" for each in requests) <= CHECKED_PAGES
    cache.invalidate_prefix("invoice:")
    assert "1 of 2 sampled entries under 'p:'" in check(database.url, node, tmp_path, mapping).output


@pytest.mark.parametrize("nobody", ["NULL", "''", "' '"])
def test_a_row_without_a_tenant_invalidates_for_all(
    database: Database, cache: SyncClient, follow: Follow, nobody: str
) -> None:
    follower = follow(INVOICES + 'tenant_column = "{org}"')
    a, b = (Scope(tenant).key("invoice:7") for tenant in "ab")
    assert removed(cache, follower, database, "INSERT INTO invoices VALUES (7, 'a', 0)", f"{a} {b}") == a
    assert removed(cache, follower, database, f"UPDATE invoices SET org = {nobody}", f"{a} {b}") == f"{a} {b}"


def test_many_tenants_are_read_together(database: Database, cache: SyncClient, follow: Follow) -> None:
    database.sql(
        "".join(
            f"{sign_up(f't_{n}')} CREATE TABLE t_{n}.teams (id int PRIMARY KEY);"
            f"INSERT INTO t_{n}.teams VALUES (0);"
            f"ALTER TABLE t_{n}.users ADD FOREIGN KEY (n) REFERENCES t_{n}.teams (id) ON DELETE CASCADE;"
            for n in range(23)
        )
    )
    follower = follow(MATCHED)
    keys = [Scope(number).key("user:1") for number in range(23)]
    for number, key in enumerate(keys):
        assert removed(cache, follower, database, f"DELETE FROM t_{number}.teams", " ".join(keys)) == key
    assert problems(follower) == 0


@pytest.mark.parametrize("any_server", ["postgres"], indirect=True)
def test_many_tenants_share_a_flush(database: Database, cache: SyncClient, follow: Follow) -> None:
    schemas = [f"t_{number}" for number in range(20)]
    database.sql("".join(map(sign_up, schemas)))
    follower = follow(MATCHED + "gradual_flush_seconds = 1")
    migration = "".join(f"ALTER TABLE {each}.users ADD m int;" for each in schemas)
    keys = " ".join(Scope(number).key("user:1") for number in range(20))
    assert removed(cache, follower, database, migration, keys) == keys
    assert follower.flushes() == {"gap": 1, "column_change": 1}
