"""What the text of a statement says about its transaction."""

import pytest

from cacheservice.client.transactions.isolation import StatedLevel
from cacheservice.client.transactions.statements import Kind, Level, classify

READS = [
    'SELECT "shop_product"."id" FROM "shop_product" WHERE "shop_product"."id" IN (%s, %s) LIMIT 21',
    "SELECT `a`.`updated_at`, COUNT(*) FROM `a` GROUP BY 1 FOR UPDATE SKIP LOCKED",
    "select * from a for no key update;",
    "/* controller='update' */ (SELECT 1) UNION (SELECT 2) -- delete\n",
    "SELECT \"update\", `into` FROM a WHERE state = 'delete; it''s f(x)'",
    "SELECT a FROM b WHERE UPPER(c::text) LIKE UPPER(%s) ESCAPE '\\'",
    "SELECT (a #> %s), CAST(b AS varchar(10)), pg_catalog.lower(c) FROM d AS e (f)",
    "WITH RECURSIVE tree(id) AS (SELECT 1) SELECT ROW_NUMBER() OVER (ORDER BY id) FROM tree",
    "SELECT django_date_extract(%s, a) FROM b WHERE EXISTS(SELECT 1)",
    "SELECT a FROM b WHERE c IN (" + "%s, " * 10_000 + "%s)",
    "WITH a(b) AS (VALUES (1)), c (d, e) AS MATERIALIZED (SELECT 1, 2) SELECT * FROM a, c",
    "SELECT set_config('app.user_id', %s, true), pg_advisory_xact_lock(hashtext(%s))",
    "EXPLAIN (FORMAT JSON) UPDATE a SET b = 1",
    "EXPLAIN QUERY PLAN SELECT 1",
    "SET search_path = acme",
    "SHOW transaction_isolation",
    'SAVEPOINT "s1_x1"',
    'RELEASE SAVEPOINT "s1_x1"',
]
WRITES = [
    "WITH gone AS (DELETE FROM a RETURNING 1) SELECT * FROM gone",
    "SELECT 1; UPDATE a SET b = 1",
    "SELECT 1; CALL a",
    "SELECT * INTO a FROM b",
    "SELECT give_away()",
    "SELECT give_away /* why */ ()",
    'SELECT "give away"()',
    "SELECT `shop`.`count` (1)",
    "SELECT shop.count(1)",
    "SELECT 1 AS a, nextval('b')",
    "SELECT NEXT VALUE FOR a",
    "SELECT a FROM b WHERE c = 'it\\'s' AND give_away() AND d = ''",
    "SELECT $$'$$, give_away(), $$'$$",
    "SELECT 1 # it's\n, give_away() # it's",
    "SELECT 1 /* a /* b */ ' */, give_away(), ''",
    "SELECT 1 /*!, give_away() */",
    "SELECT 1--give_away()",
    "SET STATEMENT max_statement_time=1 FOR UPDATE a SET b = 1",
    "BEGIN give_away; END",
    "CALL a",
    "DO 'BEGIN END'",
    "EXPLAIN ANALYZE SELECT 1",
    "EXPLAIN (ANALYSE) DELETE FROM a",
    "EXPLAIN SELECT 1; DELETE FROM a",
    "WITH a AS (SELECT 1) SELECT * FROM a, give_away(1) AS (b int)",
    "REPLACE INTO a VALUES (1)",
    "",
    b"SELECT 1",
]


@pytest.mark.parametrize("sql", READS, ids=lambda sql: sql[:40])
def test_a_plain_query_is_no_write(sql):
    assert classify(sql) == classify("SELECT 1")
    assert not classify(sql).cause_of_write()


@pytest.mark.parametrize("sql", WRITES)
def test_anything_else_is_a_write_of_any_table(sql):
    assert classify(sql).cause_of_write()
    assert not classify(sql).table


@pytest.mark.parametrize(
    ("sql", "table"),
    [
        ('INSERT INTO "shop_visit" ("a") VALUES (%s)', "shop_visit"),
        ("INSERT OR IGNORE INTO visit(a) VALUES (1);", "visit"),
        ("UPDATE `Shop`.`Visit` SET a = 1", "visit"),
        ("update visit v set a = 1", "visit"),
        ("DELETE FROM visit", "visit"),
        ("UPDATE visit, product SET a = 1", ""),
        ("UPDATE visit JOIN product ON a = b SET c = 1", ""),
        ("DELETE FROM visit, product USING visit JOIN product", ""),
        ("UPDATE visit SET a = 1; UPDATE product SET a = 1", ""),
    ],
)
def test_a_write_names_its_table_only_if_it_has_one(sql, table):
    assert (classify(sql).kind, classify(sql).table) == (Kind.WRITE, table)


@pytest.mark.parametrize(
    ("sql", "during", "afterwards"),
    [
        ("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", Level.SNAPSHOT, Level.READ_COMMITTED),
        ("begin isolation\n level serializable", Level.SNAPSHOT, Level.READ_COMMITTED),
        ("SELECT * FROM a WITH (NOLOCK)", Level.READ_UNCOMMITTED, Level.READ_COMMITTED),
        (
            "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            Level.READ_COMMITTED,
            Level.READ_COMMITTED,
        ),
        ("SET @@tx_isolation = 'READ-UNCOMMITTED'", Level.READ_UNCOMMITTED, Level.READ_UNCOMMITTED),
        ("SET SESSION transaction_isolation = %s", Level.READ_UNCOMMITTED, Level.READ_UNCOMMITTED),
        ("PRAGMA read_uncommitted = 1", Level.READ_UNCOMMITTED, Level.READ_UNCOMMITTED),
        (
            "SELECT set_config('default_transaction_isolation', 'serializable', false)",
            Level.SNAPSHOT,
            Level.SNAPSHOT,
        ),
        ("SELECT set_config(%s, %s, false)", Level.SNAPSHOT, Level.SNAPSHOT),
        ("SELECT @@transaction_isolation", Level.READ_COMMITTED, Level.READ_COMMITTED),
        ("SELECT f(a) FROM b WHERE c = 'isolation level'", Level.READ_COMMITTED, Level.READ_COMMITTED),
        ("WITH a AS (SELECT 'isolation level') SELECT 1", Level.READ_COMMITTED, Level.READ_COMMITTED),
        ("SELECT a FROM b WHERE c = 'nolock'", Level.READ_COMMITTED, Level.READ_COMMITTED),
    ],
)
def test_a_statement_sets_the_level_of_its_transaction_or_its_session(sql, during, afterwards):
    stated = StatedLevel()
    stated.observe(classify(sql), in_transaction=True)
    assert stated.level is during
    stated.transaction_ended()
    assert stated.level is afterwards
