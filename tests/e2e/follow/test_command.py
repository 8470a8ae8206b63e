"""The command `follow`, and the advice of its --check."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from cacheservice import SyncClient
from cacheservice.cli.main import app
from cacheservice.testing import LocalCluster, NodeProcess, wait_until
from cacheservice.testing.follower import FollowerProcess
from cacheservice.testing.postgres import Postgres
from cacheservice.testing.processes import free_port
from tests.certificates import NAME, Authority, flags_of, settings_of
from tests.documents import ROOT, blocks_of
from tests.e2e.follow.running import statements

Check = Callable[..., Any]
PLAIN = "CREATE TABLE t (id int PRIMARY KEY, x int);"
GENERATED = "g int GENERATED ALWAYS AS (id + 1) STORED"
PARTITIONED = "PARTITION BY LIST (id); CREATE TABLE t1 PARTITION OF t DEFAULT;"
NOTE = "each UPDATE and DELETE invalidates all its keys under t:\nready"
PUBLISH = "ALTER PUBLICATION cacheservice"


@pytest.fixture
def check(database: Postgres, node: NodeProcess, tmp_path: Path) -> Check:
    def run(key: str = "t:{x}", url: str = database.url) -> Any:
        (tmp_path / "m.toml").write_text(f'tables.t.keys = ["{key}"]')
        arguments = ["follow", url, "--check", f"--mapping={tmp_path}/m.toml", f"--target={node.address}"]
        return CliRunner().invoke(app, arguments, catch_exceptions=False)

    return run


@pytest.mark.parametrize(
    ("schema", "end"),
    [
        (PLAIN + "DROP PUBLICATION cacheservice", "ready"),
        (PLAIN + "DROP PUBLICATION cacheservice; CREATE PUBLICATION cacheservice FOR ALL TABLES", "ready"),
        (PLAIN + f"{PUBLISH} SET TABLES IN SCHEMA public", "ready"),
        (PLAIN + "CREATE TABLE child () INHERITS (t)", "ready"),
        ("CREATE TABLE t (id int, x int)", "ready"),
        ("CREATE TABLE t (id int, x int PRIMARY KEY DEFERRABLE)", "ready"),
        (f"CREATE TABLE t (id int PRIMARY KEY, x int) {PARTITIONED}", "ready"),
        (f"CREATE TABLE t (id int PRIMARY KEY, x int NOT NULL, {GENERATED})", "ready"),
        (f"CREATE TABLE t (id int, x int, {GENERATED}, PRIMARY KEY (id) INCLUDE (x))", "ready"),
        (f"CREATE TABLE t (id int PRIMARY KEY, x int, {GENERATED}); {PUBLISH} ADD TABLE t", "ready"),
        (f"CREATE TABLE t (id int PRIMARY KEY, x int, {GENERATED}); DROP PUBLICATION cacheservice", "ready"),
        (
            f"CREATE TABLE t (id int PRIMARY KEY, x int, {GENERATED}); CREATE PUBLICATION other FOR TABLE t",
            NOTE,
        ),
        (f"CREATE TABLE t (id int PRIMARY KEY, x int, {GENERATED.replace('STORED', 'VIRTUAL')})", NOTE),
        (f"CREATE TABLE t (id int, x int, {GENERATED}, PRIMARY KEY (x, g))", "ready"),
        (f"CREATE TABLE t (id int, x int) {PARTITIONED}", "primary key first"),
        (f"CREATE TABLE t (id int, x int) {PARTITIONED} {PUBLISH} SET (publish_via_partition_root)", "hides"),
        (PLAIN + "CREATE PUBLICATION other FOR TABLE t (id)", NOTE),
        (PLAIN + f"{PUBLISH} ADD TABLE t (id)", "omits rows or mapped columns"),
        (PLAIN + f"{PUBLISH} ADD TABLE t WHERE (id > 5)", "omits rows or mapped columns"),
        (PLAIN + f"{PUBLISH} SET (publish = 'insert')", "omits some kinds"),
        (PLAIN + "ALTER TABLE t SET UNLOGGED", "not streamed"),
        (
            "CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level1', deterministic = false);"
            "CREATE TABLE t (id int, x text COLLATE loose)",
            "no other spelling\nready",
        ),
        ("CREATE EXTENSION citext; CREATE TABLE t (id int, x citext)", "{x:lower} for the case"),
        ("CREATE TABLE t (id int, x numeric)", "{x:text}"),
    ],
)
def test_the_advice_never_stops_writes(database: Postgres, check: Check, schema: str, end: str) -> None:
    database.sql(schema)
    for _ in range(3):
        done = check()
        assert "warning: " in done.output or not re.search("ALTER (TABLE|PUBLICATION)", done.output)
        for statement in statements(done.output):
            database.sql(statement)
            database.sql("INSERT INTO t VALUES (1, 1); UPDATE t SET x = 2; DELETE FROM t")
        if not statements(done.output):
            break
    assert end in done.output
    assert done.exit_code == (not end.endswith("ready"))


def test_mistakes_in_templates_are_found(database: Postgres, check: Check) -> None:
    assert "no table public.t" in check().output
    database.sql(f"CREATE TABLE t (id int, b bool, {GENERATED})")
    output = check("t:{{id}}{b}{g}{y}").output
    assert all(part in output for part in ("{{{id}}}", "{b:True/False}", "g is generated", "no column y"))


def test_entries_that_no_row_invalidates_are_found(
    database: Postgres, check: Check, cache: SyncClient
) -> None:
    database.sql("CREATE TYPE plan AS ENUM ('PRO'); CREATE TABLE t (id int, x plan, PRIMARY KEY (id, x))")
    database.sql(f"{PUBLISH} ADD TABLE t")
    cache.set_many(dict.fromkeys(["t:1:PRO", "t:'2':PRO", "t:3:pro"], b""))
    done = check("t:{id}:{x}")
    assert done.exit_code == 1
    assert all(part in done.output for part in ("2 of 3 sampled", "t:'2':PRO", "t:3:pro"))
    cache.delete_many(["t:'2':PRO", "t:3:pro"])
    assert check("t:{id}:{x}").exit_code == 0


def test_settings_of_the_server_are_checked(check: Check) -> None:
    with Postgres(
        wal_level="replica", max_replication_slots=0, synchronous_standby_names="ANY 1 (*)"
    ) as other:
        other.sql("SET synchronous_commit = off; CREATE USER plain")
        output = check(url=other.url + "?user=plain").output
    assert "would count the follower as a standby" in output
    assert statements(output) == [
        'ALTER ROLE "plain" REPLICATION',
        "ALTER SYSTEM SET max_replication_slots = 3",
        "ALTER SYSTEM SET wal_level = logical",
        'CREATE PUBLICATION "cacheservice" WITH (publish_generated_columns = stored)',
    ]


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("pgbouncer"), reason="needs pgbouncer")
@pytest.mark.parametrize("ignored", ["extra_float_digits", "options,replication"])
def test_a_pooler_is_named(database: Postgres, check: Check, tmp_path: Path, ignored: str) -> None:
    port, settings = free_port(), tmp_path / "pgbouncer.ini"
    settings.write_text(
        f"[databases]\npostgres = host=127.0.0.1 port={database.port} user=postgres\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        f"ignore_startup_parameters = {ignored}\n{'' if os.geteuid() else 'user = nobody'}\n"
    )
    with subprocess.Popen(["pgbouncer", settings]) as pooler:
        try:
            url = f"postgres://postgres@127.0.0.1:{port}/postgres"
            wait_until(lambda: "a pooler or proxy" in check(url=url).output, "the explanation")
        finally:
            pooler.kill()


def test_no_message_has_the_password(check: Check) -> None:
    passwords = ("secret", "a@secret", "secret/a", "1/secret", "secret%", "a?secret", "a secret")
    urls = [f"postgres://u:{password}@127.0.0.1:1/d" for password in passwords]
    urls += [url.replace("postgres", "mysql") for url in urls]
    urls.append("host=postgres://u:secret@h/d")
    for url in (*urls, "postgres://u:secret/d", "password=a secret", "postgresql+x://u:secret@h/d?a=b"):
        done = check(url=url)
        assert done.exit_code in (1, 2)
        assert "secret" not in done.output


def test_the_guide_works_for_a_role_without_rights_on_tables(
    database: Postgres, node: NodeProcess, cache: SyncClient, tmp_path: Path
) -> None:
    guide, mapping = ROOT / "docs/guides/follow.md", tmp_path / "follow.toml"
    text = next(block.code for block in blocks_of(guide) if block.file == mapping.name)
    mapping.write_text(f"gradual_flush_seconds = 0\n{text}")
    database.sql("CREATE USER follower REPLICATION; CREATE TABLE orders (id int PRIMARY KEY, user_id int)")
    database.sql(f"ALTER TABLE orders REPLICA IDENTITY FULL; {PUBLISH} ADD TABLE orders")
    with FollowerProcess(
        database.url + "?user=follower&password=secret", mapping, node.address, "--repeat-after=0.1"
    ) as follower:
        follower.wait_ready()
        cache.set("page:1", b"old", tags=["orders-of:7"])
        database.sql("INSERT INTO orders VALUES (1, 7)")
        wait_until(lambda: cache.get("page:1") is None, "the invalidation")
        assert follower.get("/healthz")[0] == 200
        alerts = ROOT / "deploy/helm/cacheservice/monitoring/follow-alerts.yaml"
        metric = re.compile(r"cacheservice_follow_\w+")
        named = metric.findall(guide.read_text() + alerts.read_text())
        assert set(named) <= set(metric.findall(follower.get("/metrics")[1]))
        follower.process.terminate()
        assert follower.process.wait() == 0
    assert "invalidated all entries of public.users" in follower.log.read_text()
    assert "secret" not in follower.log.read_text()


def test_a_table_that_the_cache_refuses_stops_no_other(database: Postgres, tmp_path: Path) -> None:
    access, mapping, authority = tmp_path / "access.toml", tmp_path / "m.toml", Authority()
    rights = "\n".join(
        f"{right} = ['cacheservice-follow:', 'user:']" for right in ("read", "write", "invalidate")
    )
    access.write_text(
        f"nodes.certificates = ['{NAME}']\n[applications.a]\ncertificates = ['a.test']\n{rights}"
    )
    mapping.write_text(
        "gradual_flush_seconds = 0\ntables.users.keys = ['user:{id}']\ntables.t.keys = ['t:{id}']"
    )
    database.sql(f"{PLAIN} {PUBLISH} ADD TABLE t")
    flags = flags_of(authority.issue(tmp_path / "client", "a.test"))
    with (
        LocalCluster(1, access_file=access, **settings_of(authority.issue(tmp_path))) as cluster,
        FollowerProcess(database.url, mapping, cluster.addresses[0], "--repeat-after=0", *flags) as follower,
    ):
        wait_until(lambda: "refuses to invalidate public.t" in follower.log.read_text(), "the refusal", 60)
        database.sql("INSERT INTO t VALUES (1); INSERT INTO users VALUES (1)")
        wait_until(
            lambda: "cacheservice_follow_keys_total 1.0" in follower.get("/metrics")[1], "the other key"
        )
        assert follower.get("/readyz")[0] == 503
        assert "cacheservice_follow_lag_seconds +Inf" in follower.get("/metrics")[1]


def test_each_right_in_the_cache_is_checked(database: Postgres, tmp_path: Path) -> None:
    own = "cacheservice-follow:"
    needed = {"read": [own], "write": [own, "u:"], "invalidate": ["u:", "tag:", "page:"]}
    omissions = [None, *((right, prefix) for right, prefixes in needed.items() for prefix in prefixes)]
    lines = [f"nodes.certificates = ['{NAME}']"]
    for number, omitted in enumerate(omissions):
        lines += [f"[applications.a{number}]", f"certificates = ['a{number}.test']"]
        lines += [f"{right} = {[p for p in needed[right] if (right, p) != omitted]}" for right in needed]
    access, mapping, authority = tmp_path / "access.toml", tmp_path / "m.toml", Authority()
    access.write_text("\n".join(lines))
    mapping.write_text("tables.users = {keys = ['u:{id}'], tags = ['tag:{id}'], tagged_prefixes = ['page:']}")
    with LocalCluster(1, access_file=access, **settings_of(authority.issue(tmp_path))) as cluster:
        command = ["follow", database.url, "--check", f"--mapping={mapping}", "--target", *cluster.addresses]
        for number, omitted in enumerate(omissions):
            tls = authority.issue(tmp_path / "client", f"a{number}.test")
            done = CliRunner().invoke(app, [*command, *flags_of(tls)])
            assert ("the cache refuses" if omitted else "ready") in done.output, omitted
