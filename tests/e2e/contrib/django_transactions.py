"""The tests that test_django_transactions.py runs, with a node's address, a database's URL and a folder."""

# mypy: ignore-errors

import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from threading import Barrier, Event
from unittest.mock import patch
from urllib.parse import urlsplit
from uuid import uuid4

import django
import pymysql
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.cache import cache, caches
from django.db import DatabaseError, connections, models, transaction
from django.test import TestCase

from cacheservice import Client, SyncClient, Tenants, declare_read_only_functions
from cacheservice.errors import ResourceExhausted

NODE, URL, FOLDER = sys.argv[1:4]
POSTGRES = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
MYSQL = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root"}
SERVER = MYSQL if URL.startswith("mysql") else POSTGRES
ADDRESS = {"HOST": "127.0.0.1", "PORT": urlsplit(URL).port}
pymysql.install_as_MySQLdb()
OPTIONS = {"timeout": 10, "raise_errors": True, "compress_above": 50}
OURS = {"BACKEND": "cacheservice.contrib.django.CacheServiceCache", "LOCATION": NODE, "OPTIONS": OPTIONS}
settings.configure(
    SECRET_KEY="secret",
    DATABASES={
        "default": {**SERVER, **ADDRESS},
        "server_default": {
            **SERVER,
            **ADDRESS,
            "OPTIONS": {"isolation_level": None} if SERVER is MYSQL else {},
        },
        "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{FOLDER}/db"},
    },
    CACHES={
        "default": {**OURS, "KEY_PREFIX": "transactions"},
        "uncleared": {**OURS, "KEY_PREFIX": "uncleared"},
        "single": {**OURS, "OPTIONS": {**OPTIONS, "namespace": "single"}},
        "retained": {**OURS, "OPTIONS": {**OPTIONS, "namespace": "retained"}},
        "down": {**OURS, "LOCATION": "127.0.0.1:1", "OPTIONS": {"timeout": 0.05}},
        "direct": {**OURS, "KEY_PREFIX": "direct", "OPTIONS": {**OPTIONS, "follow_transactions": False}},
    },
)
django.setup()


class Row(models.Model):
    class Meta:
        app_label = "shop"

    def __reduce__(self):
        return Row, ()


def new_key():
    """An age errs on the safe side by a response's latency, so only an unchanged key is surely stored."""
    return uuid4().hex


def elsewhere(function, *arguments):
    """Calls the function as another request does."""

    def request():
        try:
            return function(*arguments)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(request).result()


class Shop:
    using = "default"

    def setUp(self):
        self.queries = 0
        self.sql("CREATE TABLE IF NOT EXISTS prices (name varchar(9), price int)")
        self.sql("DELETE FROM prices")
        self.sql("INSERT INTO prices VALUES ('tea', 3), ('milk', 1)")
        connections[self.using].close()
        cache.clear()

    def sql(self, statement, *parameters):
        with connections[self.using].cursor() as cursor:
            cursor.execute(statement, parameters)
            return cursor.fetchone()[0] if cursor.description else None

    def query(self, name="tea"):
        self.queries += 1
        return self.sql("SELECT price FROM prices WHERE name = %s", name)

    def price(self):
        return cache.get_or_set("tea", self.query)

    def update(self, price, name="tea"):
        self.sql("UPDATE prices SET price = %s WHERE name = %s", price, name)

    def change(self, price):
        self.update(price)
        cache.delete("tea")

    def atomic(self):
        return transaction.atomic(self.using)

    @contextmanager
    def rolled_back(self):
        with self.atomic():
            yield
            transaction.set_rollback(True, self.using)


class Rules(Shop):
    def test_uncommitted_rows_are_not_shared(self):
        async def query():
            return await sync_to_async(self.query)()

        def loader_that_writes():
            self.update(0)
            return self.query()

        for store in (
            self.price,
            lambda: cache.get_or_set("tea", self.query()),
            lambda: async_to_sync(cache.aget_or_set)("tea", query),
            lambda: cache.set("tea", self.query()),
            lambda: cache.set_many({"tea": self.query()}),
            None,
        ):
            cache.delete("tea")
            with self.rolled_back():
                if store is None:
                    cache.get_or_set("tea", loader_that_writes)
                else:
                    self.update(0)
                    store()
                assert (cache.get("tea"), self.price(), elsewhere(cache.get, "tea")) == (0, 0, None)
            assert self.price() == 3

    def test_deletions_are_repeated_before_the_hooks_of_the_application(self):
        for price, delete in enumerate(
            (lambda: cache.delete("tea"), lambda: cache.delete_pattern("t*"), cache.clear), start=4
        ):
            seen = []
            with self.atomic():
                transaction.on_commit(lambda seen=seen: seen.append(cache.get("tea")), self.using)
                self.update(price)
                with self.rolled_back():
                    delete()
                assert elsewhere(self.price) == price - 1
                assert (cache.get("tea"), self.price()) == (None, price)
            assert (seen, self.price()) == ([None], price)

    def test_a_load_across_the_commit_is_not_stored(self):
        for price, delete in enumerate((lambda: cache.delete("tea"), cache.clear), start=4):
            has_read, has_committed = Event(), Event()

            def slow_query(has_read=has_read, has_committed=has_committed):
                old = self.query()
                has_read.set()
                has_committed.wait()
                return old

            with ThreadPoolExecutor(1) as pool:
                with self.atomic():
                    self.update(price)
                    delete()
                    pool.submit(elsewhere, cache.get_or_set, "tea", slow_query)
                    has_read.wait()
                has_committed.set()
            assert self.price() == price

    def test_the_commit_spares_later_writes_and_locks(self):
        for delete in (
            cache.delete_many,
            lambda keys: list(map(cache.delete, keys)),
            lambda _: cache.clear(),
        ):
            cache.add("added", 1)
            with self.atomic():
                self.update(4)
                delete(["tea", "added", "counter", "lock"])
                cache.set("tea", 4)
                assert elsewhere(cache.add, "added", 2)
                assert elsewhere(lambda: cache.add("counter", 0) and cache.incr("counter"))
                assert elsewhere(lambda: cache.lock("lock").acquire(blocking=False))
            assert cache.get_many(["tea", "added", "counter"]) == {"tea": 4, "added": 2, "counter": 1}
            assert cache.lock("lock").locked()

    def test_transactions_that_only_read_share_one_query(self):
        together, key = Barrier(4), new_key()

        def request(_):
            with self.atomic():
                self.sql("SELECT 1")
                together.wait()
                return caches["uncleared"].get_or_set(key, self.query)

        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(elsewhere, [request] * 4, range(4))) == [3] * 4
        assert self.queries == 1

    def test_a_waiting_load_is_stored_if_its_key_is_unchanged(self):
        for meanwhile, expected in (
            (lambda _cache, _key: None, 3),
            (lambda cache, key: cache.delete(key), None),
            (lambda cache, key: cache.delete_pattern(f"{key}*"), None),
            (lambda cache, key: cache.set(key, 9), 9),
        ):
            for load in (
                lambda cache, key: cache.get_or_set(key, self.query),
                lambda cache, key: cache.get(key) or cache.set(key, self.query()),
            ):
                key = new_key()
                with self.atomic():
                    self.update(2, "milk")
                    load(caches["uncleared"], key)
                    assert elsewhere(lambda key: caches["uncleared"].get(key), key) is None
                    elsewhere(lambda key, change: change(caches["uncleared"], key), key, meanwhile)
                assert caches["uncleared"].get(key) == expected

    def test_a_waiting_load_is_dropped_if_it_may_show_a_state_that_is_never_committed(self):
        client = self.enterContext(SyncClient(NODE, timeout=10))
        self.sql("CREATE TABLE IF NOT EXISTS visits (n int)")

        def fail():
            with pytest.raises(DatabaseError):
                self.sql("SELECT nothing FROM prices")

        for afterwards, is_stored in (
            (lambda: self.sql("INSERT INTO visits VALUES (1)"), True),
            (lambda: self.update(3), False),
            (lambda: self.sql("ROLLBACK TO SAVEPOINT own"), False),
            (fail, False),
        ):
            key = new_key()
            with self.atomic():
                self.sql("SAVEPOINT own")
                self.update(3)
                caches["uncleared"].get_or_set(key, self.query)
                client.get_or_load(key, lambda _: b"%d" % self.query())
                afterwards()
            assert (key in caches["uncleared"], client.get(key) is not None) == (is_stored, is_stored)

    def test_a_set_is_not_stored_after_a_swallowed_error_or_a_rollback_in_sql(self):
        for undo in ("SELECT nothing FROM prices", "ROLLBACK TO SAVEPOINT own"):
            with self.atomic():
                self.sql("SAVEPOINT own")
                self.update(0)
                cache.set("tea", 0)
                with suppress(DatabaseError):
                    self.sql(undo)
            assert cache.get("tea") is None

    def test_a_transaction_that_sql_begins_is_followed(self):
        self.sql("BEGIN")
        self.update(0)
        assert (self.price(), elsewhere(self.price)) == (0, 3)
        self.sql("ROLLBACK")
        assert self.price() == 3

    def test_counts_and_throttles_survive_a_rollback_and_rows_do_not(self):
        for _ in range(3):
            with self.rolled_back():
                self.update(4)
                found = cache.get_many(["failures", "times"])
                cache.set("failures", found.get("failures", 0) + 1)
                cache.set("times", [time.time(), *found.get("times", [])])
        assert (cache.get("failures"), len(cache.get("times"))) == (3, 3)
        cache.set("tea", 3)
        with self.rolled_back():
            assert cache.get("tea") == 3
            self.update(5)
            cache.set("tea", 5)
        assert self.price() == 3

    def test_a_count_survives_a_rollback_however_its_number_was_read(self):
        for _ in range(3):
            with self.rolled_back():
                earlier = cache.get("before the write", 0)
                self.update(4)
                later = cache.get_or_set("with a default", 0)
                self.query()
                cache.set_many({"before the write": earlier + 1, "with a default": later + 1})
        assert list(cache.get_many(["before the write", "with a default"]).values()) == [3, 3]

    def test_a_set_replaces_what_its_transaction_has_added_after_a_miss(self):
        with self.atomic():
            self.update(4)
            assert cache.get("job") is None
            cache.add("job", "running")
            cache.set("job", "done")
        assert cache.get("job") == "done"

    def test_a_counter_that_incr_has_not_found_survives_a_rollback(self):
        for _ in range(3):
            with self.rolled_back():
                self.update(4)
                try:
                    cache.incr("failures")
                except ValueError:
                    cache.set("failures", 1)
        assert cache.get("failures") == 3

    def test_flags_and_values_without_a_query_outlast_a_second_write_of_the_table(self):
        uncleared, flag, rate = caches["uncleared"], new_key(), new_key()
        for ending, is_stored in (self.rolled_back, False), (self.atomic, True):
            with ending():
                self.update(4)
                assert uncleared.get(flag) is None
                self.query()
                uncleared.set(flag, "used")
                uncleared.get_or_set(rate, lambda: 1.1)
                self.update(5)
            assert uncleared.get_many([flag, rate]) == ({flag: "used", rate: 1.1} if is_stored else {})

    def test_a_look_at_the_cursor_is_no_write(self):
        key = new_key()
        with self.atomic(), connections[self.using].cursor() as cursor:
            assert cursor.connection
            assert hasattr(cursor, "callproc")
            caches["uncleared"].get_or_set(key, self.query)
            assert elsewhere(lambda: caches["uncleared"].get(key)) == 3

    def test_a_loader_depends_on_the_transaction_if_it_is_given_a_row(self):
        client, prefix, row = self.enterContext(SyncClient(NODE, timeout=10)), new_key(), Row(pk=1)

        @client.cached(prefix + ":{item.pk}")
        def card(item) -> int:
            return item.pk

        with self.rolled_back():
            self.update(4)
            assert card(row) == card(item=row) == 1
            client.get_or_load(f"{prefix}:enclosed", lambda _: b"%d" % row.pk)
            client.get_or_load(f"{prefix}:rate", lambda _: b"1.1")
        assert [entry.key for entry in client.scan(prefix)] == [f"{prefix}:rate"]

    def test_added_rows_wait_for_the_commit_and_locks_do_not(self):
        uncleared, rows, lock = caches["uncleared"], new_key(), new_key()
        for ending, is_stored in (self.rolled_back, False), (self.atomic, True):
            with ending():
                self.update(4)
                assert [uncleared.add(rows, {"all": [Row()]}) for _ in range(2)] == [True, False]
                uncleared.add(lock, "mine")
                assert list(elsewhere(lambda: caches["uncleared"].get_many([rows, lock]))) == [lock]
            assert (rows in uncleared) == is_stored

    def test_the_clients_deletions_are_repeated(self):
        plain = self.enterContext(SyncClient(NODE, timeout=10))

        async def delete_in_loop():
            async with Client(NODE, timeout=10) as client:
                await client.delete("own:@t=acme:tea")

        client = plain.with_tenants(Tenants(lambda: "acme"))
        other = plain.with_tenants(Tenants(lambda: "other"))

        def load():
            return int(client.get_or_load("own:tea", lambda _: b"%d" % self.query(), tags=["tea"]))

        for price, delete in enumerate(
            (
                lambda: client.delete("own:tea"),
                lambda: client.delete_many(["own:tea"]),
                lambda: client.invalidate_tag("tea"),
                lambda: client.invalidate_prefix("own:t"),
                lambda: client.invalidate_tenant("acme"),
                async_to_sync(delete_in_loop),
                lambda: client.invalidate_tag("tea", over=3_600),
            ),
            start=4,
        ):
            client.delete("own:tea")
            with self.atomic():
                self.update(price)
                delete()
                assert elsewhere(load) == price - 1
                elsewhere(other.get_or_load, "own:later", lambda _: b"loaded")
            assert (client.get("own:tea"), other.get("own:later")) == (None, b"loaded")

    def test_a_login_survives_the_repeat_of_a_logout_everywhere(self):
        client = self.enterContext(SyncClient(NODE, timeout=10))
        keys = [f"user:{name}" for name in ("session", "counter", "lock", "cart")]
        for log_out in (
            lambda: client.invalidate_tag("user"),
            lambda: client.invalidate_prefix("user:"),
            lambda: client.delete_many(keys),
        ):
            client.delete_many(keys)
            client.set("user:session", b"old", tags=["user"])
            with ExitStack() as held:
                with self.atomic():
                    self.update(4)
                    log_out()
                    assert client.set("user:session", b"new", tags=["user"], if_absent=True)
                    client.incr("user:counter")
                    client.list("user:cart").push(b"tea", tags=["user"])
                    held.enter_context(client.lock("user:lock", wait=0))
                assert (client.get("user:session"), client.get("user:counter")) == (b"new", b"1")
                assert client.list("user:cart").range() == [b"tea"]
                assert client.get("user:lock")

    def test_the_async_client_stores_its_load_at_the_commit(self):
        async def load(key):
            async def query(_key):
                return b"%d" % await sync_to_async(self.query)()

            async with Client(NODE, timeout=10) as client:
                return await client.get_or_load(key, query)

        client = self.enterContext(SyncClient(NODE, timeout=10))
        for ending, stored in (self.rolled_back, None), (self.atomic, b"4"):
            with ending():
                self.update(4)
                assert (async_to_sync(load)(key := new_key()), client.get(key)) == (b"4", None)
            assert client.get(key) == stored

    def test_a_waiting_load_holds_nobody_up(self):
        caches["single"].clear()
        with self.atomic():
            self.update(4)
            assert caches["single"].get_or_set("tea", self.query) == 4
            assert elsewhere(lambda: caches["single"].get_or_set("tea", self.query)) == 3

    def test_a_savepoint_takes_only_its_own_values_back(self):
        with self.atomic():
            self.update(2, "milk")
            cache.set("milk", 2)
            with self.rolled_back():
                self.update(0)
                cache.set("tea", 0)
            assert self.price() == 3
        assert (cache.get("milk"), self.price()) == (2, 3)

    def test_a_put_that_another_has_overtaken_is_an_eviction(self):
        for has_entry in (False, True):
            for overtake in (lambda: cache.set("tea", 5), lambda: cache.delete("tea")):
                cache.set("tea", 3, 60 * has_entry)
                with self.atomic():
                    self.update(4)
                    cache.set("tea", 4)
                    elsewhere(overtake)
                assert cache.get("tea") is None

    def test_the_last_of_several_writes_is_stored(self):
        with self.atomic():
            self.update(4)
            self.price()
            for price in range(5):
                cache.set_many({"tea": price, "milk": price})
                cache.delete("milk")
            cache.set("milk", 1)
        assert cache.get_many(["tea", "milk"]) == {"tea": 4, "milk": 1}

    def test_other_methods_see_a_waiting_value(self):
        with self.atomic():
            self.update(4)
            cache.set_many({"a": [1], "b": ValueError, "n": 1}, 60)
            assert not cache.add("a", 2)
            assert cache.touch("a", 600)
            assert (cache.ttl("a"), cache.incr("n"), cache.incr_version("b")) == (600, 2, 2)
            assert sorted(cache.keys("*")) == ["a", "n"]
        assert cache.get_many("abn") == {"a": [1], "n": 2}
        assert (cache.get("b", version=2), cache.ttl("a") > 60) == (ValueError, True)

    def test_a_value_beyond_the_limit_is_an_eviction(self):
        cache.set("b", "old")
        with patch("cacheservice.contrib.django.pending_changes.MAX_BYTES", 700), self.atomic():
            self.update(4)
            cache.set_many({"a": "x" * 100, "b": "x" * 100})
        assert cache.get_many("ab") == {"a": "x" * 100}

    def test_a_retained_value_beyond_the_limit_is_refused(self):
        with patch("cacheservice.contrib.django.pending_changes.MAX_BYTES", 700), self.atomic():
            self.update(4)
            caches["retained"].set("a", "fits")
            with pytest.raises(ResourceExhausted):
                caches["retained"].set("a", "x" * 700)
        assert caches["retained"].get("a") == "fits"

    def test_deletions_beyond_the_limit_are_repeated(self):
        with patch("cacheservice.util.name_set.MAX_BYTES", 0), self.atomic():
            cache.delete_many(range(1_500))
            self.change(4)
            assert (elsewhere(self.price), self.price()) == (3, 4)
        assert elsewhere(self.price) == 4

    def test_the_clients_own_loads_share_no_uncommitted_rows(self):
        client = self.enterContext(SyncClient(NODE, timeout=10))
        client.invalidate_prefix("own:")
        rates = iter([7, 8])

        @client.cached("own:price")
        def price() -> int:
            return self.query()

        @client.cached("own:rate")
        def rate() -> int:
            return next(rates)

        with self.rolled_back():
            self.update(0)
            assert client.get_or_load_many(["own:many"], lambda keys: {keys[0]: b"%d" % self.query()})
            assert (price(), elsewhere(price), client.get("own:many")) == (0, 3, None)
            assert (rate(), elsewhere(rate)) == (7, 7)
        with self.atomic():
            self.update(4)
            price.invalidate()
            assert elsewhere(price) == 3
        assert price() == 4
        self.queries, load = 0, partial(client.get_or_load, new_key(), lambda _: b"%d" % self.query())
        with self.atomic():
            self.query("milk")
            assert (load(), elsewhere(load), self.queries) == (b"4", b"4", 2)

    def test_a_write_through_in_a_transaction_evicts(self):
        client = self.enterContext(SyncClient(NODE, timeout=10))
        with self.atomic():
            client.write_through("own:written", b"4", lambda *_: self.update(4))
            assert elsewhere(client.get_or_load, "own:written", lambda _: b"%d" % self.query()) == b"3"
        assert client.get("own:written") is None
        client.write_through("own:written", b"5", lambda *_: self.update(5))
        assert client.get("own:written") == b"5"

    def test_a_retained_key_is_never_deleted_for_a_put(self):
        retained = caches["retained"]
        retained.set("tea", 3)
        with self.rolled_back():
            self.update(0)
            retained.set("tea", 0)
        assert retained.get("tea") == 3
        with self.atomic():
            self.update(4)
            retained.set("tea", 4)
            elsewhere(lambda: caches["retained"].set("tea", 9))
        assert retained.get("tea") == 4

    def test_a_transaction_commits_without_the_cache(self):
        down = caches["down"]
        with self.atomic():
            self.update(4)
            down.set("milk", 1)
            assert down.get_or_set("tea", self.query) == 4
        assert elsewhere(self.query) == 4

    def test_sessions_and_an_alias_that_says_so_are_written_at_once(self):
        with self.rolled_back():
            self.update(4)
            cache.set("django.contrib.sessions.cacheabc", 1)
            cache.set("django.contrib.sessions.cached_dbabc", 1)
            caches["direct"].set("progress", 1)
        assert cache.keys("*") == ["django.contrib.sessions.cacheabc"]
        assert caches["direct"].get("progress") == 1


class ServerTests(Rules, unittest.TestCase):
    def test_without_autocommit(self):
        transaction.set_autocommit(False)
        self.addCleanup(connections["default"].close)
        self.change(4)
        assert elsewhere(self.price) == 3
        transaction.commit()
        assert elsewhere(self.price) == 4

    def test_a_write_in_a_function_is_noticed(self):
        body = "UPDATE prices SET price = 0;"
        if SERVER is MYSQL:
            self.sql(f"CREATE FUNCTION give_away() RETURNS int DETERMINISTIC BEGIN {body} RETURN 1; END")
        else:
            self.sql(f"CREATE FUNCTION give_away() RETURNS int AS '{body} SELECT 1' LANGUAGE sql")
        with self.rolled_back():
            self.sql("SELECT give_away()")
            assert (self.price(), elsewhere(self.price)) == (0, 3)

    def test_a_function_that_is_declared_counts_as_a_read(self):
        if SERVER is MYSQL:
            self.sql("CREATE FUNCTION tax() RETURNS int DETERMINISTIC RETURN 1")
        else:
            self.sql("CREATE FUNCTION tax() RETURNS int AS 'SELECT 1' LANGUAGE sql")
        for is_declared in (False, True):
            declare_read_only_functions(*["Tax"] * is_declared)
            with self.rolled_back():
                caches["uncleared"].get_or_set(key := new_key(), lambda: self.sql("SELECT tax()"))
            assert (key in caches["uncleared"]) == is_declared

    def test_a_write_in_a_procedure_is_noticed(self):
        body = "UPDATE prices SET price = 0;"
        if SERVER is MYSQL:
            self.sql(f"CREATE PROCEDURE zero() BEGIN {body} END")
        else:
            self.sql(f"CREATE FUNCTION zero() RETURNS void AS '{body}' LANGUAGE sql")
        for logs_queries in (False, True):
            with patch.object(connections["default"], "force_debug_cursor", logs_queries), self.rolled_back():
                with connections["default"].cursor() as cursor:
                    cursor.callproc("zero")
                assert self.price() == 0
            assert cache.get("tea") is None

    @unittest.skipUnless(SERVER is MYSQL, "PostgreSQL never shows uncommitted rows")
    def test_read_uncommitted_stores_nothing(self):
        level = "TRANSACTION ISOLATION LEVEL READ UNCOMMITTED"
        self.addCleanup(self.sql, "SET GLOBAL TRANSACTION ISOLATION LEVEL REPEATABLE READ")

        def read(using, opening, setting):
            reader = Shop()
            reader.using, reader.queries = using, 0
            reader.sql(setting)
            with opening(using):
                return reader.price()

        self.sql(f"SET GLOBAL {level}")
        with self.rolled_back():
            self.update(0)
            for using, setting in ("default", f"SET SESSION {level}"), ("server_default", "SELECT 1"):
                for opening in (transaction.atomic, nullcontext):
                    assert elsewhere(read, using, opening, setting) == 0
        assert self.price() == 3

    def test_an_old_snapshot_is_not_shared(self):
        with self.atomic():
            self.sql(f"SET {'SESSION' * (SERVER is MYSQL)} TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            self.query("milk")
            elsewhere(self.change, 4)
            assert self.price() == 3
        assert self.price() == 4

    def test_an_inner_commit_takes_effect_despite_an_outer_rollback(self):
        with transaction.atomic("sqlite"):
            with self.atomic():
                self.change(4)
                assert elsewhere(self.price) == 3
            assert elsewhere(self.price) == 4
            self.update(5)
            cache.delete("tea")
            transaction.set_rollback(True, "sqlite")
        assert self.price() == 5


class SqliteTests(Rules, unittest.TestCase):
    using = "sqlite"


class InTestCase(Shop, TestCase):
    def setUp(self):
        cache.clear()

    def test_the_cache_works_as_without_a_transaction(self):
        self.sql("CREATE TEMPORARY TABLE written (n int)")
        with self.captureOnCommitCallbacks() as hooks, self.assertNumQueries(2), self.atomic():
            cache.set("a", 1)
            cache.get_or_set("b", lambda: 2)
            cache.delete("c")
        assert (elsewhere(cache.get_many, "ab"), hooks) == ({"a": 1, "b": 2}, [])


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], *sys.argv[4:]])
