"""SQL and tables, on real nodes. test_docs.py runs the recipes for Polars, pandas and Dask."""

import asyncio
import io
import json
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import uuid4

import pydantic
import pytest
import redis
from typer.testing import CliRunner

from cacheservice import Client, JsonCodec, MsgspecCodec, SyncClient
from cacheservice.cli.main import app
from cacheservice.errors import EntriesLost, InvalidArgument, Unavailable, UndecodableValue
from cacheservice.testing import ProcessCluster, wait_until

duckdb = pytest.importorskip("duckdb")


@pytest.fixture(scope="module")
def node() -> Iterator[ProcessCluster]:
    with ProcessCluster(1, redis_listen="127.0.0.1:0") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cache(node: ProcessCluster) -> Iterator[SyncClient]:
    with SyncClient(node.addresses, timeout=60) as client:
        yield client


def stored(cache: SyncClient[Any], *values: Any) -> str:
    prefix = f"t:{uuid4().hex}:"
    cache.set_many({f"{prefix}{n}": value for n, value in enumerate(values)})
    return prefix


def contents(cache: SyncClient[Any], prefix: str, **options: Any) -> list[tuple[Any, ...]]:
    result = cache.sql("FROM t ORDER BY ALL", tables={"t": cache.table(prefix, **options)})
    return [row[1:] for row in result.rows()]


def is_exporting() -> bool:
    return any(thread.name == "cacheservice-export" for thread in threading.enumerate())


def after_each_batch(monkeypatch: pytest.MonkeyPatch, action: Callable[[Any], object]) -> None:
    from cacheservice.client.sql.source import _Export

    take = _Export.take

    def observed(export: _Export) -> Any:
        if (batch := take(export)) is not None:
            action(batch)
        return batch

    monkeypatch.setattr(_Export, "take", observed)


@pytest.mark.parametrize(
    ("kind", "good", "expected", "bad"),
    [
        ("BIGINT", "7", 7, f'19.99 1.0 "1" true {2**63} [1] NaN 1,"a":2 1,"\\u0061":2 1,"a":null 1}}{{'),
        ("DOUBLE", '7,"b":{"a":1},"A":2', 7.0, f'{2**53 + 1} "1.5" true 1e999'),
        ("VARCHAR", '"a"', "a", '1 {} "\\ud800"'),
        ("BOOLEAN", "true", True, '1 "true"'),
        ("DATE", '"2020-02-29"', date(2020, 2, 29), '"1-2-3" "epoch" "2021-02-29" 5 "2020-01-01T01:00"'),
        (
            "TIMESTAMPTZ",
            '"2020-01-01T01:00+01:00"',
            datetime(2020, 1, 1, tzinfo=UTC),
            '"2020-01-01T01:00" "2020-01-01T01:00:00.0000001Z"',
        ),
        (
            "DECIMAL(4,2)",
            "19.990",
            Decimal("19.99"),
            f'19.999 100 19.99000000000000000001 "NaN" true 1e-39 1e39 {2**128 + 1}',
        ),
        ("BIGINT[]", "[1,null]", [1, None], '[1.5] 1 "1"'),
        ("DATE[][]", '[["2020-02-29"],null]', [[date(2020, 2, 29)], None], "[[1]]"),
        ("JSON", "[0.10000000000000000001]", "[0.10000000000000000001]", "[1,]"),
    ],
)
def test_misfits_are_named_or_counted(
    cache: SyncClient, kind: str, good: str, expected: Any, bad: str
) -> None:
    texts = [good, "null", *bad.split()]
    prefix = stored(cache, *(b'{"a":%b}' % text.encode() for text in texts))
    table = cache.table(prefix, columns={"a": kind}, on_misfit="null")
    result = cache.sql("FROM t WHERE a IS NOT NULL", tables={"t": table})
    assert result.rows() == [(f"{prefix}0", expected)]
    assert result.report.misfits == len(bad.split())
    with pytest.raises(UndecodableValue, match=f"{prefix}2"):
        contents(cache, f"{prefix}2", columns={"a": kind})


def test_inference_changes_no_value(cache: SyncClient) -> None:
    first = {"ID": 1, "big": 1, "day": "2020-01-01", "id": 1, "key": None, "mixed": True}
    last = {"ID": 19.99, "big": 2**70, "day": "epoch", "id": 2, "key": True, "mixed": "1"}
    prefix = stored(cache.with_codec(JsonCodec()), last | {'z"': 3}, *[first] * 21_000)
    result = cache.sql(f'FROM "{prefix}" ORDER BY key LIMIT 1')
    assert result.columns == ["key", "ID_", "big", "day", "id__", "key_", "mixed", 'z"']
    assert result.rows() == [(f"{prefix}0", 19.99, 2**70, "epoch", 2, True, '"1"', 3)]
    cache.invalidate_prefix(prefix)


@pytest.mark.parametrize("odd", [b'"n/a"', b"%d" % (2**60 + 1)])
def test_one_odd_value_does_not_make_comparisons_round(cache: SyncClient, odd: bytes) -> None:
    prefix = stored(cache, b"19.99", odd)
    with pytest.raises(InvalidArgument, match="VARCHAR"):
        cache.sql(f'FROM "{prefix}" WHERE value >= 20')


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ('"Emma" 1776 1.10 null', ["Emma", "1776", "1.10", None]),
        ('1 true [2] {"b":3}', ["1", "true", "[2]", '{"b":3}']),
        (f"0.5 {2**53 + 1}", ["0.5", str(2**53 + 1)]),
        (f"0.5 {2**53}", [0.5, 2**53]),
        (f"1 {10**38}", ["1", str(10**38)]),
        ("1 1e400", ["1", "1e400"]),
    ],
)
def test_an_inferred_type_holds_all_values(cache: SyncClient, texts: str, expected: list[Any]) -> None:
    prefix = stored(cache, *(b'{"a":%b}' % text for text in texts.encode().split()))
    assert contents(cache, prefix) == list(zip(expected))


def test_values_of_different_shapes_are_all_shown(cache: SyncClient) -> None:
    assert contents(cache, stored(cache, b"1776", b"Emma", b'"It"')) == [("1776",), ("Emma",), ('"It"',)]
    assert contents(cache, stored(cache, b"1", b"\xff")) == [(b"1",), (b"\xff",)]
    table = cache.table(stored(cache, b'{"value":1}', b"7", b"Emma"))
    [part] = table.partitions(1)
    assert part.read().sort_by("key").drop_columns("key").to_pydict() == {
        "value": [1, None, None],
        "value_": [None, "7", "Emma"],
    }
    assert table.read(["value_"])["value_"].null_count == 1
    packed = cache.with_codec(MsgspecCodec())
    prefix = stored(packed, {"a": "x"}, {"a": float("inf")}, {"a": b"\xff"}, 7)
    assert contents(packed, prefix) == [("x", None), ("inf", None), ("/w==", None), (None, 7)]
    cache.hash("binary:1").set({"a": b"x"})
    cache.hash("binary:2").set({"a": b"\xff"})
    assert contents(cache, "binary:", kind="hash") == [(b"x",), (b"\xff",)]


def test_members_from_redis_clients_keep_their_bytes(node: ProcessCluster, cache: SyncClient) -> None:
    members = [b"", b"\0", b"\xc1CS=x", b"\xff"]
    with redis.Redis.from_url(node.redis_urls[0]) as client:
        client.sadd("raw:1", *members)
        client.zadd("raw:2", {b"\x81\xa1a\x07": 1})
    assert contents(cache, "raw:", kind="set", columns="BLOB") == list(zip(members))
    assert contents(cache, "raw:", kind="sorted_set", format="msgpack") == [(1, 7)]


def test_a_prefix_of_collections_is_not_an_empty_table(cache: SyncClient) -> None:
    cache.hash("only:1").set({"n": b"1"})
    assert cache.sql('FROM "only:"').rows() == [("only:1", "1")]
    cache.list("only:2").push(b"a")
    with pytest.raises(InvalidArgument, match="has the kinds"):
        cache.sql('FROM "only:"')


@dataclass
class Note:
    text: str


def test_queries_decode_and_decompress_values(node: ProcessCluster) -> None:
    texts = ["a", "é" * 500]
    with SyncClient(node.addresses, compress_above=100, timeout=60) as cache:
        views: list[Any] = [
            cache.with_codec(JsonCodec()),
            cache.with_codec(MsgspecCodec()),
            cache.typed(Note),
        ]
        for view, make in zip(views, (dict, dict, Note), strict=True):
            assert contents(view, stored(view, *(make(text=text) for text in texts))) == list(zip(texts))
        assert contents(cache, stored(cache, b"1", b"2")) == [(1,), (2,)]


def test_a_typed_value_with_unset_fields_has_all_its_columns(cache: SyncClient) -> None:
    model = pydantic.create_model("Overrides", language=(str, "en"), size=(int, 1))
    view = cache.typed(model)
    assert contents(view, stored(view, model(size=2))) == [("en", 2)]


def test_compressed_values_expand_a_few_at_a_time(node: ProcessCluster) -> None:
    with SyncClient(node.addresses, compress_above=100, timeout=60) as cache:
        table = cache.table(stored(cache, *[b"x" * 100_000] * 600), format="text")
        sizes = [len(batch) for batch in table.reader()]
    assert sum(sizes) == 600
    assert max(sizes) < 100


def test_a_field_that_cannot_be_decoded_hides_no_other(cache: SyncClient) -> None:
    prefix = stored(cache, b'{"a":1e400,"b":1}', b'{"c":2}')
    assert contents(cache, prefix) == [("1e400", 1, None), (None, None, 2)]


def test_collections_become_rows(cache: SyncClient) -> None:
    cache.hash("c:h1").set({"n": b"1", "zip": b"007"})
    cache.hash("c:h2").set({"n": b"2"})
    for key in ("c:l1", "c:l2"):
        cache.list(key).push(b"b", b"a")
    cache.unsorted_set("c:s").add("x", "y")
    cache.sorted_set("c:z").add({"5": 1.5})
    assert contents(cache, "c:", kind="hash") == [("1", "007"), ("2", None)]
    assert contents(cache, "c:", kind="hash", columns={"n": "BIGINT"}) == [(1,), (2,)]
    assert contents(cache, "c:", kind="list") == [(0, "b"), (1, "a")] * 2
    assert contents(cache, "c:", kind="set") == [("x",), ("y",)]
    assert contents(cache, "c:", kind="sorted_set", columns="BIGINT") == [(1.5, 5)]
    assert [row[0] for row in contents(cache, "c:h", kind="entries")] == ["hash"] * 2
    assert contents(cache, "c:") == []


def test_large_collections_are_read_whole(cache: SyncClient) -> None:
    for start in range(0, 70_000, 10_000):
        cache.list("large:l").push(*[b"%d" % number for number in range(start, start + 10_000)])
    cache.hash("large:h").set({f"f{number}": b"%0200d" % number for number in range(4_000)})
    assert contents(cache, "large:", kind="list") == [(number, str(number)) for number in range(70_000)]
    assert contents(cache, "large:", kind="hash", columns={"f999": "VARCHAR"}) == [(f"{999:0200}",)]


def test_partitions_share_the_schema_and_the_rows(cache: SyncClient) -> None:
    table = cache.table(stored(cache, b"0.5", *[b"1"] * 99))
    parts = [pickle.loads(pickle.dumps(part)).read() for part in table.partitions(3)]
    assert all(len(part) and part.schema == table.schema for part in parts)
    assert sorted(key for part in parts for key in part["key"].to_pylist()) == sorted(
        table.read()["key"].to_pylist()
    )


def test_only_what_is_needed_travels(cache: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    prefix = stored(cache, *[b'{"a":1,"b":"%b"}' % (b"x" * 20_000)] * 1_000)
    tables = {"t": cache.table(prefix, columns={"a": "BIGINT", "b": "BIGINT"})}
    batches: list[Any] = []
    after_each_batch(monkeypatch, batches.append)
    assert cache.sql("SELECT count(*) FROM t", tables=tables).rows() == [(1_000,)]
    assert {name for batch in batches for name in batch.columns} == {"key"}
    batches.clear()
    assert cache.sql("SET threads = 1; SELECT a FROM t LIMIT 1", tables=tables).rows() == [(1,)]
    assert sum(batch.rows for batch in batches) < 500
    assert not is_exporting()


def test_interrupts_end_a_query_that_waits(node: ProcessCluster, cache: SyncClient) -> None:
    def press_ctrl_c() -> None:
        wait_until(is_exporting, "the export")
        os.kill(os.getpid(), signal.SIGINT)

    async def cancel() -> None:
        async with Client(node.addresses, timeout=3_600) as client:
            assert (await client.sql("SELECT ?", [1])).rows() == [(1,)]
            query = asyncio.create_task(client.sql('FROM "t:"'))
            await asyncio.to_thread(wait_until, is_exporting, "the export")
            query.cancel()
            await asyncio.wait([query])

    node["n1"].pause()
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        asyncio.run(cancel())
        assert not is_exporting()
        threading.Thread(target=press_ctrl_c).start()
        with pytest.raises(KeyboardInterrupt):
            cache.sql("FROM entries")
        assert not is_exporting()
    finally:
        signal.signal(signal.SIGINT, handler)
        node["n1"].resume()


def test_the_sql_command_prints_results_and_reports_misfits(cache: SyncClient, tmp_path: Path) -> None:
    prefix = stored(cache, b'{"a":1}', b'{"a":2}', b'{"a":"x"}')
    (tables := tmp_path / "t.toml").write_text(f'[t]\nprefix = "{prefix}"\ncolumns = {{ a = "BIGINT" }}')

    def sql(*arguments: str, stdin: str = "") -> Any:
        flags = ["--target", cache.target, "--tables", str(tables), "--on-misfit", "null"]
        return CliRunner().invoke(app, ["sql", *flags, *arguments], input=stdin, catch_exceptions=False)

    query = "SELECT a FROM t WHERE a = 2;"
    assert sql(stdin=query).stdout.split() == sql(query, "--format", "csv").stdout.split() == ["a", "2"]
    result = sql(query, "--format", "json")
    assert json.loads(result.stdout) == {"a": 2}
    assert "1 value did not fit" in result.stderr
    (file := tmp_path / "a.parquet").write_bytes(sql(query, "--format", "parquet").stdout_bytes)
    assert sql(query, "--format", "csv", "--on-misfit", "error").exit_code == 1
    assert sql(query, "--invalidate").exit_code == sql("SELEC").exit_code == 2
    joined = f"SELECT key FROM t JOIN '{file}' USING (a)"
    assert "1 key" in sql(joined, "--invalidate", stdin="n\n").stdout
    assert "deleted 1 entry" in sql(joined, "--invalidate", stdin="y\n").stdout
    assert {entry.key[-1] for entry in cache.scan(prefix)} == {"0", "2"}


def run_command(target: str, *arguments: str, stdin: str = "") -> Any:
    return CliRunner().invoke(app, ["sql", "--target", target, *arguments], stdin, catch_exceptions=False)


def test_output_keeps_values(cache: SyncClient, tmp_path: Path) -> None:
    parquet = run_command(cache.target, f"SELECT sum({2**53 + 1})", "--format", "parquet")
    (file := tmp_path / "a.parquet").write_bytes(parquet.stdout_bytes)
    assert cache.sql(f"FROM '{file}'").rows() == [(2**53 + 1,)]
    assert run_command(cache.target, "SELECT [sum(1)]", "--format", "parquet").exit_code == 2
    table = run_command(cache.target, "SELECT 2024 a, 'infinity'::DATE a, repeat('x', 20000) b")
    assert table.stdout.split() == ["a", "a", "b", "2024", "infinity", "x" * 20_000]
    with pytest.raises(InvalidArgument, match="BIGNUM"):
        cache.sql("SELECT (1, [5::BIGNUM])")


def test_a_script_prints_each_result(cache: SyncClient) -> None:
    script = "SELECT 'é;' a; -- b;\n;SHOW TABLES"
    assert run_command(cache.target, "--format", "csv", stdin=script).stdout.split() == [
        "a",
        "é;",
        "name",
        "entries",
    ]


def test_a_view_keeps_the_case_of_its_prefix(cache: SyncClient) -> None:
    cache.set_many({"case:1": b"1", "CASE:1": b"2"})
    script = 'CREATE VIEW v AS FROM "case:"; FROM "CASE:"; FROM v'
    assert run_command(cache.target, stdin=script).stdout.split()[-2:] == ["case:1", "1"]


def test_the_prompt_survives_errors_and_keeps_views(cache: SyncClient) -> None:
    view = f'CREATE VIEW v AS\nFROM "{stored(cache, b"321")}";\n'
    keyboard, terminal = os.openpty()
    os.write(keyboard, f"SELEC;\n{view}SELECT value * 2 AS a FROM v; -- b\n\x04".encode())
    command = [sys.executable, "-m", "cacheservice", "sql", "--target", cache.target]
    with open(keyboard), open(terminal) as stdin:
        assert "642" in subprocess.check_output(command, stdin=stdin, text=True).split()


def test_invalid_tables_and_a_missing_duckdb_are_explained(
    cache: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(InvalidArgument, match="ignores case"):
        cache.sql('FROM "a:" x, "A:" y')
    with pytest.raises(InvalidArgument, match="kind 'value' under 'a:'"):
        cache.sql('SELECT price FROM "a:"')
    with pytest.raises(InvalidArgument, match='entries, and prefixes written like "user:"'):
        cache.sql("FROM 'a:'")
    with pytest.raises(InvalidArgument, match="type must be"):
        cache.table("a:", columns={"a": "FLOAT"})
    monkeypatch.setitem(sys.modules, "duckdb", None)
    monkeypatch.delitem(sys.modules, "cacheservice.client.sql")
    monkeypatch.delitem(sys.modules, "cacheservice.client.sql.engine")
    with pytest.raises(ImportError, match=r"cacheservice\[sql\]"):
        cache.table("a:")


def generated_queries(rng: random.Random) -> Iterator[str]:
    for number in range(50):
        tests = [
            f"price > {rng.randrange(99)}",
            f"buyer % {rng.randint(2, 5)} = 1",
            "shop IS NULL",
            "shop LIKE 'é%'",
            "paid",
        ]
        where = rng.choice([" AND NOT ", " OR "]).join(rng.sample(tests, 2))
        group = rng.choice(["shop", "buyer", "paid"])
        total = rng.choice(["sum(price)", "count(*)", "max(shop)", "count(DISTINCT buyer)"])
        join = rng.choice(["JOIN", "LEFT JOIN", "FULL JOIN"])
        yield [
            f"SELECT key, {group} FROM o WHERE {where}",
            f"SELECT {group}, {total} FROM o WHERE {where} GROUP BY 1",
            f"SELECT city, {total} FROM o {join} u ON buyer = id WHERE {where} GROUP BY 1",
            f"SELECT key, {total} OVER (PARTITION BY {group} ORDER BY key) FROM o WHERE {where}",
            f"SELECT a.{group}, b.price FROM o a {join} (FROM o WHERE {where}) b USING (key)",
            f"WITH c AS (FROM o WHERE {where}) SELECT key FROM c WHERE price >= (SELECT avg(price) FROM c)",
        ][number % 6]


@pytest.mark.soak
def test_queries_agree_with_files_while_nodes_die_and_join(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(57)
    orders = {
        f"o:{n}": {
            "buyer": rng.randrange(60),
            "price": rng.randrange(400) / 4,
            "shop": rng.choice(["a", "é\n", None]),
            "paid": n % 3 == 0,
        }
        for n in range(1_000)
    }
    data: dict[str, Any] = {
        "o": orders,
        "u": {f"u:{n}": {"id": n, "city": f"c{n % 7}"} for n in range(9, 70)},
    }
    with (
        ProcessCluster(3) as cluster,
        SyncClient(cluster.addresses, codec=JsonCodec(), timeout=60) as cache,
        duckdb.connect() as reference,
    ):
        for name, rows in data.items():
            cache.set_many(rows)
            (file := tmp_path / f"{name}.json").write_text(
                json.dumps([{"key": key} | row for key, row in rows.items()])
            )
            reference.execute(f"CREATE TABLE {name} AS FROM '{file}'")
        tables = {name: cache.table(f"{name}:") for name in data}
        faults: dict[int, Callable[[], object]] = {13: cluster["n2"].kill, 15: lambda: cluster.add("n4")}
        number = 0
        after_each_batch(monkeypatch, lambda _: faults.pop(number, tuple)())
        for number, query in enumerate(generated_queries(rng)):
            if number in (13, 17):  # Padding makes the exports outlast the read-ahead, and so the faults.
                padding = {"note": "x" * 8_000 if faults else ""}
                cache.set_many({key: {**row, **padding} for key, row in orders.items()})
            expected = Counter(reference.execute(query).fetchall())
            assert Counter(cache.sql(query, tables=tables).rows()) == expected, (number, query)
        assert not faults


async def test_an_unreadable_range_is_an_error_or_reported() -> None:
    with ProcessCluster(3, replication_factor=1) as cluster:
        async with Client(cluster["n1"].address, routing="proxy", timeout=10) as cache:
            await cache.set_many({f"p:{n}": b"1" for n in range(100)})
            tables = [cache.table("p:", columns="BIGINT", partial=partial) for partial in (False, True)]
            await cache.sql("SELECT 1")  # Imports the engine, so that both exports begin with n3 in the ring.
            cluster["n3"].pause()
            strict, lenient = (asyncio.create_task(cache.sql("FROM t", tables={"t": t})) for t in tables)
            with pytest.raises(Unavailable):
                await strict
            result = await lenient
            assert 0 < len(result.rows()) < 100
            assert not result.report.is_complete


def test_after_the_only_target_is_lost_with_its_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        ProcessCluster(3, replication_factor=1) as cluster,
        SyncClient(cluster["n1"].address, timeout=10) as cache,
    ):
        cache.set_many({f"p:{n}": bytes(50_000) for n in range(200)})
        relayed = [SyncClient(cluster[name].address, routing="proxy", timeout=10) for name in ("n2", "n3")]
        exports = [client.export("p:") for client in relayed]
        for export in exports:
            next(export)
        after_each_batch(monkeypatch, lambda _: cluster["n1"].kill())
        query = 'SELECT key FROM "p:"'
        refused = run_command(cluster["n2"].address, query, "--partial", "--invalidate", "--yes")
        assert "nothing was deleted" in refused.stderr
        wait_until(lambda: "n1" not in cluster["n2"].in_ring(), "n1 has left the ring")
        for client, export in zip(relayed, exports, strict=True):
            with client, pytest.raises(EntriesLost):
                list(export)
        assert 0 < len(cache.table("p:", kind="entries", partial=True).read()) < 200


@pytest.mark.parametrize(
    ("query", "parameters"),
    [
        ("FROM t WHERE price = 20", ()),
        ("FROM t WHERE price IN (20, 21)", ()),
        ("FROM t WHERE price <> 20.0", ()),
        ("FROM t WHERE 'é?' <> key AND price = ?", (20,)),
        ("FROM t WHERE price = $price", {"price": 20}),
        ("FROM t WHERE (item->'price') >= 20", ()),
        ("FROM t WHERE (item->>'price')::VARCHAR = 20", ()),
        ("FROM t WHERE amount = '19.99'", ()),
        ("FROM t a JOIN t b ON a.price = b.amount", ()),
        ("FROM t JOIN 'FOLDER/prices.csv' USING (price)", ()),
        ("CREATE VIEW v AS FROM t WHERE price = 20; FROM v", ()),
        ("CREATE TABLE c AS FROM t WHERE price = 20; FROM c", ()),
    ],
)
def test_text_is_not_rounded_for_a_comparison(
    cache: SyncClient, tmp_path: Path, query: str, parameters: Any
) -> None:
    (tmp_path / "prices.csv").write_text("price\n20\n")
    table = cache.table(stored(cache, b'{"price": "19.99", "item": {"price": 19.99}, "amount": 20}'))
    with pytest.raises(InvalidArgument, match="would be rounded"):
        cache.sql(query.replace("FOLDER", str(tmp_path)), parameters, tables={"t": table})


@pytest.mark.parametrize(
    ("setup", "source"),
    [
        ("", "'@p.parquet'"),
        ("", "read_csv('@p.csv', all_varchar = true)"),
        ("", "READ_PARQUET /* ) */ (['@p.parquet']) AS p(price)"),
        ("", "read_json_auto('@p.json')"),
        ("", "p.parquet"),
        ("", "(SELECT price, filename FROM read_parquet('@*.parquet'))"),
        ("", "(SELECT content AS price FROM read_text('@p.txt'))"),
        ("", "(FROM t WHERE EXISTS (FROM glob('@*')))"),
        ("CREATE VIEW v AS FROM read_json('@p.json');", "v"),
        ("CREATE VIEW v AS FROM '@p.parquet'; CREATE VIEW w AS FROM v;", "w"),
        ("CREATE TEMP VIEW v AS FROM read_json('@p.json');", "v"),
        ("CREATE MACRO m(f) AS TABLE FROM read_json(f);", "m('@p.json')"),
        ("", "query_table('@p.json')"),
    ],
)
def test_no_reader_lets_text_be_rounded(
    cache: SyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setup: str, source: str
) -> None:
    monkeypatch.chdir(tmp_path)
    tables = {"t": cache.table(stored(cache, b'{"price": "19.99"}'))}

    def rows(query: str) -> list[Any]:
        return cache.sql(f"{setup} {query}".replace("@", f"{tmp_path}/"), tables=tables).rows()

    (tmp_path / "p.txt").write_text("19.99")
    for suffix in ("csv", "json", "parquet"):
        cache.sql(f"COPY (SELECT '19.99' AS price) TO '{tmp_path}/p.{suffix}'")
    query = f"SELECT price FROM {source} WHERE"
    for refused in (
        f"{query} price = 20",
        f"PIVOT ({query} price = 20) ON price",
        f"SUMMARIZE {query} price = 20",
    ):
        with pytest.raises(InvalidArgument, match="would be rounded"):
            rows(refused)
    assert rows(f"{query} price::DOUBLE < 20 AND price = '19.99' AND length(price) = 5") == [("19.99",)]
    if "MACRO" not in setup and "query" not in source:
        assert rows(f"SUMMARIZE {query} true")[0][2] == "19.99"
        assert rows(f"{query} price::INTEGER = 20") == [("19.99",)]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT max(p.price) FROM '@p.csv'",
        "SELECT max(q.price) FROM range(1), \"@p.json\" q WHERE '@p.csv' IS DISTINCT FROM '@p.json'",
        "CREATE TABLE c AS FROM read_csv('@p.csv', header = true); SELECT max(price) FROM c",
        "SELECT max(price) FROM read_json_auto(['@p.json'])",
        "SELECT max(price) FROM p.csv",
        "SELECT max(price) FROM 'p''s.csv'",
        "SELECT max(price) FROM read_csv('p.csv', /* no options */)",
    ],
)
def test_a_file_gets_the_types_of_all_its_rows(
    cache: SyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("p.csv", "p's.csv"):
        (tmp_path / name).write_text("price\n" + "1\n" * 30_000 + "19.99\n")
    (tmp_path / "p.json").write_text('{"price":1}\n' * 30_000 + '{"price":19.99}\n')
    assert cache.sql(query.replace("@", f"{tmp_path}/")).rows() == [(19.99,)]


@pytest.mark.parametrize(
    "query",
    [
        'WITH "p.csv" AS (SELECT 7) FROM "p.csv"',
        'CREATE TABLE "p.csv" AS SELECT 7; FROM "p.csv"',
        "CREATE SCHEMA p; CREATE TABLE p.csv AS SELECT 7; FROM p.csv",
        "SELECT p.json FROM (SELECT 7 AS json) p",
    ],
)
def test_a_name_like_that_of_a_file_keeps_its_meaning(cache: SyncClient, query: str) -> None:
    assert cache.sql(query).rows() == [(7,)]


@pytest.mark.parametrize(
    "query",
    [
        "FROM t WHERE price::DOUBLE < 20 AND price = '19.99' AND amount = '20'",
        "FROM t WHERE 'é' <> key AND price::INTEGER = 20 AND TRY_CAST(price AS DECIMAL(4,2)) = 19.99",
        "CREATE VIEW v AS FROM t WHERE price::INTEGER = 20; FROM v",
    ],
)
def test_a_cast_that_is_spelt_out_is_made(cache: SyncClient, query: str) -> None:
    table = cache.table(stored(cache, b'{"price": "19.99", "amount": 20}'))
    assert len(cache.sql(query, tables={"t": table}).rows()) == 1


@pytest.mark.parametrize(
    "command", [["scan", "--json", "--prefix"], ["sql", "--format", "csv"], ["sql", "--format", "json"]]
)
def test_a_terminal_gets_no_control_characters(
    node: ProcessCluster, cache: SyncClient, command: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    prefix = stored(cache)
    cache.set(f"{prefix}é\x1b[31m\x9b31m", b"1")
    last = prefix if command[0] == "scan" else f"SELECT key FROM entries WHERE key LIKE '{prefix}%'"
    arguments = [*command, last, "--target", node.addresses[0]]
    assert "\x9b31m" in CliRunner().invoke(app, arguments).stdout
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    with redirect_stdout(terminal):
        app(arguments, standalone_mode=False)
    assert "é\\u001b[31m\\u009b31m" in terminal.getvalue().replace("001B", "001b")
