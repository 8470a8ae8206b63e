"""What Django's own tests leave out (test_django_suite.py): processes, failures, and whose keys are whose."""

import asyncio
import json
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from django.core.cache.backends.redis import RedisSerializer
from django.core.exceptions import ImproperlyConfigured

pytest.importorskip("django")

from asgiref.sync import sync_to_async
from django.utils.asyncio import async_unsafe
from django.utils.functional import SimpleLazyObject

from cacheservice import SyncClient
from cacheservice.client.loading.load import in_loader
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.errors import DeadlineExceeded, Unavailable
from cacheservice.v1.explain_pb2 import ExplainRequest
from cacheservice.v1.explain_pb2_grpc import ExplainServiceStub
from tests.e2e.commands import run
from tests.unit.contrib.conftest import NOBODY
from tests.unit.contrib.django_cache import cache_at


def miss_cause(address: str, cache: CacheServiceCache, key: str) -> str:
    with grpc.insecure_channel(address) as channel:
        request = ExplainRequest(key=f"django:{cache.make_key(key)}")
        return ExplainServiceStub(channel).Explain(request).miss.cause


@pytest.mark.slow
def test_clear_leaves_what_belongs_to_others(node: str) -> None:
    shop, prefixed = cache_at(node, "shop"), cache_at(node, "shop:eu")
    other_keys = CacheServiceCache(
        node, {"KEY_FUNCTION": lambda key, *_: f"shop:{key}", "OPTIONS": {"timeout": 10}}
    )
    with SyncClient(node, timeout=10) as client:
        client.set("shop:1:a", b"not Django's")
        for cache in (shop, prefixed, other_keys):
            cache.set("a", 1, version=3)
        shop.clear()
        assert [cache.get("a", version=3) for cache in (shop, prefixed, other_keys)] == [None, 1, 1]
        assert client.get("shop:1:a") == b"not Django's"


@pytest.mark.slow
def test_keys_can_be_read_by_people(node: str) -> None:
    cache_at(node, "readable").set("user:7", "Ada")
    with SyncClient(node, timeout=10) as client:
        assert [entry.key for entry in client.scan("django:readable:")] == ["django:readable:1:user:7"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_long_and_odd_keys_do_not_meet(node: str) -> None:
    cache = cache_at(node, "long")
    keys = ["x" * 3_000, "x" * 3_001, "ä" * 600, "ä" * 601, "with spaces\n", "\x00", "x" * 940, "😀" * 300]
    cache.set_many({key: number for number, key in enumerate(keys)})
    assert cache.get_many(keys) == {key: number for number, key in enumerate(keys)}
    cache.clear()
    assert cache.get_many(keys) == {}


def test_timeouts_become_ttls(node: str) -> None:
    cache = CacheServiceCache(node, {"KEY_PREFIX": "timeouts", "TIMEOUT": 600, "OPTIONS": {"timeout": 10}})
    cache.set("default", 1)
    cache.set("none", 1, None)
    cache.set("half", 1, 0.5)
    cache.set("long", 1, 10**12)
    with SyncClient(node, timeout=10) as client:
        left = {
            key: client.lookup(f"django:timeouts:1:{key}").ttl or 0
            for key in ("default", "none", "half", "long")
        }
    assert left["default"] == pytest.approx(600, abs=30)
    assert [left["none"], left["long"]] == pytest.approx([315_360_000] * 2, abs=30)
    assert left["half"] <= 0.5
    assert cache.incr("default") == 2
    with SyncClient(node, timeout=10) as client:
        assert (client.lookup("django:timeouts:1:default").ttl or 0) > 1


def test_durations_and_numbers_of_any_size(node: str) -> None:
    cache = cache_at(node, "sizes")
    minute: Any = timedelta(minutes=1)
    for number in (2**63 - 1, -(2**63), 2**70, 10**5_000):
        cache.set("number", number, minute)
        assert cache.get("number") == number
    with pytest.raises(TypeError, match="only an int of at most 64 bits"):
        cache.incr("number")
    cache.set("number", 1)
    with pytest.raises(OverflowError, match="delta must be"):
        cache.incr("number", 2**70)
    with pytest.raises(OverflowError, match="delta must be"):
        asyncio.run(cache.aincr("number", 2**70))
    text: Any = "60"
    with pytest.raises(TypeError, match="timeout must be a number of seconds or a timedelta, not str"):
        cache.set("number", 1, text)


@pytest.mark.slow
def test_increments_of_many_threads_all_count(node: str) -> None:
    cache = cache_at(node, "counters")
    cache.set("visits", 0)
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda _: cache.incr("visits"), range(200))) == list(range(1, 201))
    with pytest.raises(OverflowError):
        cache.incr("visits", 2**63 - 1)
    for value in ("1", 1.0, True, None):
        cache.set("none", value)
        with pytest.raises(TypeError):
            cache.incr("none")


@pytest.mark.parametrize("method", ["aincr", "adecr", "aincr_version"])
async def test_a_deleted_counter_does_not_come_back(node: str, method: str) -> None:
    cache = cache_at(node, method)
    for _ in range(10):
        await cache.aset("attempts", 1_000)
        results: Any = await asyncio.gather(
            getattr(cache, method)("attempts"), cache.adelete("attempts"), return_exceptions=True
        )
        changed, deleted = results
        assert await cache.aget("attempts") is None
        if deleted:
            assert await cache.aget("attempts", version=2) is None
        else:
            assert changed == 2
            await cache.adelete("attempts", version=2)


async def test_a_change_of_version_loses_no_increment_and_keeps_the_timeout(node: str) -> None:
    cache = cache_at(node, "moved")
    await cache.aset("visits", 0, 9_000)
    _, total = await asyncio.gather(
        cache.aincr_version("visits"), cache.aincr("visits"), return_exceptions=True
    )
    assert cache.incr_version("visits", 0, version=2) == 2
    assert cache.get("visits", version=2) == (0 if isinstance(total, ValueError) else 1)
    with SyncClient(node, timeout=10) as client:
        assert (client.lookup("django:moved:2:visits").ttl or 0) > 8_000


@pytest.mark.parametrize("timeout", [60, 0])
@pytest.mark.parametrize("is_unreadable", [False, True])
def test_get_or_set_keeps_a_value_that_was_set_meanwhile(
    node: str, timeout: int, is_unreadable: bool
) -> None:
    cache = cache_at(node, "meanwhile")

    def default() -> str:
        cache.set("token", "newer")
        return "older"

    for call in (cache.get_or_set, lambda *arguments: asyncio.run(cache.aget_or_set(*arguments))):
        cache.delete("token")
        if is_unreadable:
            with SyncClient(node, timeout=10) as client:
                client.set("django:meanwhile:1:token", b"no pickle")
        assert call("token", default, timeout) == "newer"
        assert cache.get("token") == "newer"


def test_one_thread_makes_a_missing_value(node: str) -> None:
    cache = cache_at(node, "single")
    started, calls = threading.Barrier(10), []

    def make() -> dict[str, int]:
        calls.append(1)
        return {"made": len(calls)}

    def ask(_: int) -> Any:
        started.wait()
        return cache.get_or_set("report", make, 60)

    with ThreadPoolExecutor(10) as pool:
        assert list(pool.map(ask, range(10))) == [{"made": 1}] * 10


def test_errors_of_the_default_reach_the_caller(node: str) -> None:
    def fail() -> None:
        raise LookupError("no such user")

    async def fail_later() -> None:
        raise LookupError("no such user")

    cache = cache_at(node, "failing")
    for _ in range(2):
        with pytest.raises(LookupError):
            cache.get_or_set("user", fail)
    with pytest.raises(LookupError):
        asyncio.run(cache.aget_or_set("another", fail_later))


def test_a_cancelled_request_leaves_the_value_to_the_next(node: str) -> None:
    cache = cache_at(node, "cancelled")

    async def work() -> None:
        begun = asyncio.Event()

        async def never() -> str:
            begun.set()
            await asyncio.Event().wait()
            return "never"

        first = asyncio.create_task(cache.aget_or_set("report", never, 60))
        await begun.wait()
        second = asyncio.create_task(cache.aget_or_set("report", lambda: "made", 60))
        first.cancel()
        assert await asyncio.wait_for(second, 10) == "made"
        with pytest.raises(asyncio.CancelledError):
            await first

    asyncio.run(work())
    assert cache.get("report") == "made"


@pytest.mark.parametrize("raise_errors", [False, True])
def test_a_default_may_ask_for_its_own_key(node: str, raise_errors: bool) -> None:
    cache = cache_at(node, f"recursive{raise_errors}", raise_errors=raise_errors)

    async def outer() -> Any:
        return [await cache.aget_or_set("a", lambda: 1, 60)]

    # As with Django's backends, the value that is added first stays.
    assert asyncio.run(cache.aget_or_set("a", outer, 60)) == 1
    assert cache.get_or_set("b", lambda: [cache.get_or_set("b", lambda: 1, 60)], 60) == 1
    assert cache.get_many(["a", "b"]) == {"a": 1, "b": 1}


@pytest.mark.parametrize("is_in_loop", [False, True])
async def test_get_or_set_does_not_wait_for_a_load_that_needs_its_thread(
    node: str, is_in_loop: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.client.loading.waiting.WAIT_SECONDS", 0)  # Any wait raises.
    cache = cache_at(node, f"mixed{is_in_loop}", raise_errors=True)
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        begun.set()
        await may_end.wait()
        return "async"

    async def blocking(default: Any) -> Any:
        call = partial(cache.get_or_set, "k", default, 60)
        return call() if is_in_loop else await sync_to_async(call)()

    first = asyncio.create_task(cache.aget_or_set("k", slow, 60))
    await begun.wait()
    try:
        with pytest.raises(DeadlineExceeded):  # Other threads do wait.
            await asyncio.to_thread(cache.get_or_set, "k", list, 60)
        assert await blocking(lambda: "blocking") == "blocking"
    finally:
        may_end.set()
    assert await first == "blocking"
    cache.delete("k")
    assert await blocking(in_loader) is True, "the thread takes leases again"


def test_all_async_methods_in_several_loops(node: str) -> None:
    cache = cache_at(node, "async")

    async def work() -> None:
        await cache.aset("a", 1, 60)
        assert await cache.aget("a") == 1
        assert not await cache.aadd("a", 2)
        assert await cache.aincr("a") == 2
        assert await cache.adecr("a") == 1
        assert await cache.atouch("a", 60)
        assert await cache.ahas_key("a")
        assert await cache.aset_many({"b": None, "c": [3]}, 60) == []
        assert await cache.aget_many(["a", "b", "c", "d"]) == {"a": 1, "b": None, "c": [3]}
        await cache.adelete_many(["b"])
        assert await cache.adelete("c")
        made = await asyncio.gather(*(cache.aget_or_set("d", make, 60) for _ in range(20)))
        assert made == ["made"] * 20
        assert await cache.aget_or_set("unkept", lambda: "x", 0) == "x"
        assert await cache.aget("unkept") is None
        assert await cache.aincr_version("a") == 2
        await cache.aclear()
        assert await cache.aget_many(["a", "d"]) == {}
        calls.append("loop")

    async def make() -> str:
        calls.append("make")
        await asyncio.sleep(0)
        return "made"

    calls: list[str] = []
    asyncio.run(work())
    with ThreadPoolExecutor(1) as other_thread:
        other_thread.submit(asyncio.run, work()).result()
    assert calls == ["make", "loop"] * 2


def test_a_value_that_cannot_be_read_is_made_again(node: str, caplog: pytest.LogCaptureFixture) -> None:
    cache = cache_at(node, "unreadable")
    with SyncClient(node, timeout=10) as client:
        client.set_many({"django:unreadable:1:a": b"\x80\xff", "django:unreadable:1:b": b"\x80\xff"})
    assert cache.get("a", "default") == "default"
    assert cache.get_many(["a", "b"]) == {}
    assert cache.get_or_set("a", lambda: "new") == "new"
    assert cache.get("a") == "new"
    assert "undecodable value" in caplog.text


class Json:
    def dumps(self, value: Any) -> bytes:
        return json.dumps(value).encode()

    def loads(self, data: bytes) -> Any:
        return json.loads(data)


@pytest.mark.parametrize("serializer", [Json, Json(), f"{__name__}.Json"])
def test_another_serializer_round_trips_values(node: str, serializer: Any) -> None:
    cache = cache_at(node, "json", serializer=serializer)
    cache.set("a", {"b": (1, 2)})
    assert cache.get("a") == {"b": [1, 2]}
    assert cache.get_or_set("c", True) is True


class JsonWithOptions(Json):
    """In the shape of django-redis's serializers."""

    def __init__(self, options: dict[str, Any]) -> None:
        assert options["timeout"] == 10


@pytest.mark.parametrize("serializer", [json, JsonWithOptions, RedisSerializer])
def test_the_serializers_of_the_redis_backends_work(node: str, serializer: Any) -> None:
    cache, values = cache_at(node, "theirs", serializer=serializer), {"a": ["é"], "b": 1.5, "c": 2**70}
    cache.set_many(values)
    assert cache.get_many(values) == values


def test_a_serializer_that_cannot_work_is_explained(node: str) -> None:
    with pytest.raises(ImproperlyConfigured, match="serializer needs the methods dumps and loads"):
        cache_at(node, serializer=object)
    with pytest.raises(TypeError, match="dumps must return bytes or str, not list"):
        cache_at(node, serializer=SimpleNamespace(dumps=list, loads=list)).set("a", "b")


def test_one_error_says_what_to_write_for_each_option_of_redis() -> None:
    advice = {
        "CLIENT_CLASS": "remove it;",
        "IGNORE_EXCEPTIONS": "'raise_errors'",
        "SERIALIZER": "'serializer'",
        "COMPRESSOR": "'compress_above'",
        "SOCKET_TIMEOUT": "'timeout'",
        "socket_timeout": "'timeout'",
        "PASSWORD": "'tls'",
        "db": "KEY_PREFIX",
        "raise_erors": "raise_errors, ",
    }
    with pytest.raises(ImproperlyConfigured) as raised:
        cache_at(NOBODY, **dict.fromkeys(advice, "secret"))
    lines = dict(line.strip().split(": ", 1) for line in str(raised.value).splitlines()[1:])
    assert lines.keys() == advice.keys()
    assert all(advice[name] in line and "secret" not in line for name, line in lines.items())


class Text:
    def dumps(self, value: str) -> bytes:
        return value.encode()

    def loads(self, data: bytes) -> str:
        return data.decode()


def test_text_that_looks_like_a_number_stays_text(node: str) -> None:
    cache = cache_at(node, "text", serializer=Text)
    texts = {"a": "0123", "b": "-5", "c": "=7", "d": "==7", "e": "=", "f": ""}
    cache.set_many(texts)
    assert cache.get_many(texts) == texts
    cache.set("n", 1)
    assert cache.incr("n") == cache.get("n") == 2


@pytest.mark.slow
def test_a_value_that_is_too_large_takes_the_old_one_away(
    node: str, caplog: pytest.LogCaptureFixture
) -> None:
    cache = cache_at(node, "large")
    large = b"x" * 9_000_000
    for set_one in (cache.set, lambda *arguments: asyncio.run(cache.aset(*arguments))):
        cache.set("page", b"old", 60)
        set_one("page", large, 60)
        assert cache.get("page") is None
        assert miss_cause(node, cache, "page") == "too_large"
    for set_many in (cache.set_many, lambda data: asyncio.run(cache.aset_many(data))):
        cache.set_many({"page": b"old", "other": 0})
        assert set_many({"page": large, "other": 1}) == ["page", "other"]
        assert cache.get_many(["page", "other"]) == {"other": 1}
        assert miss_cause(node, cache, "page") == "too_large"
    calls = []

    def make() -> bytes:
        calls.append(1)
        return large

    assert cache.get_or_set("page", make) == large
    assert calls == [1]
    assert "value must be" in caplog.text


@pytest.mark.slow
def test_the_site_stays_up_without_a_cache(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    cache = CacheServiceCache(NOBODY, {"OPTIONS": {"timeout": 0.2}})
    for _ in range(100):
        assert cache.get("a", "default") == "default"
    cache.set("a", 1)
    cache.clear()
    assert not cache.add("a", 1)
    assert not cache.touch("a")
    assert not cache.delete("a")
    assert cache.get_many(["a"]) == {}
    assert cache.set_many({"a": 1}) == ["a"]
    assert cache.get_or_set("a", lambda: "from the database") == "from the database"
    assert asyncio.run(cache.aget_or_set("a", lambda: "from the database")) == "from the database"
    with pytest.raises(ValueError, match="not found"):
        cache.incr("a")
    warnings = [record for record in caplog.records if "without the cache" in record.message]
    assert len(warnings) <= 2  # one for calls, one for loads
    assert warnings


@pytest.mark.slow
def test_errors_are_raised_on_request() -> None:
    cache = CacheServiceCache(NOBODY, {"OPTIONS": {"timeout": 0.2, "raise_errors": True}})
    for _ in range(5):
        with pytest.raises(Unavailable):
            cache.get("a")


SETTINGS = """
import os, sys
from django.conf import settings

BACKEND = "cacheservice.contrib.django.CacheServiceCache"
cache = {"BACKEND": BACKEND, "LOCATION": sys.argv[1], "OPTIONS": {"timeout": 10}}
settings.configure(CACHES={"default": cache})
from django.core.cache import cache
"""

PREFORK = f"""{SETTINGS}
import asyncio, threading
cache.set("fork", "v", 60)

async def load():
    child = os.fork()
    if not child:
        os._exit(0 if cache.get("fork") == "v" and cache.add("child", 1) else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    return "made beside a fork"

async def serve():
    assert await cache.aget("fork") == "v"
    assert await cache.aget_or_set("loaded", load, 60) == "made beside a fork"

for _ in range(2):
    asyncio.run(serve())
    threads = [threading.Thread(target=lambda: seen.append(cache.get("fork"))) for _ in range(8)]
    seen = []
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert seen == ["v"] * 8
names = [thread.name for thread in threading.enumerate()]
assert names.count("cacheservice") == 1, names
print("done")
"""

GEVENT = f"""
from gevent import monkey
monkey.patch_all()
{SETTINGS}
import gevent
calls = []

def load():
    calls.append(1)
    gevent.sleep(0.05)
    return "v"

greenlets = [gevent.spawn(cache.get_or_set, "gevent", load, 60) for _ in range(20)]
gevent.joinall(greenlets, raise_error=True)
assert {{greenlet.value for greenlet in greenlets}} == {{"v"}} and calls == [1]
assert cache.get("gevent") == "v"
print("done")
"""


@pytest.mark.slow
@pytest.mark.parametrize("script", [PREFORK, GEVENT], ids=["fork, loops and threads", "gevent"])
def test_the_backend_works_in_each_process_model(node: str, script: str) -> None:
    done = run(script, node)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr


@async_unsafe
def query(*_: object) -> str:
    return "rows"


class Rows:
    """Needs the database to be pickled, like a QuerySet, and to be unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        return query, (query(),)


async def test_keys_and_values_of_async_methods_may_run_queries(node: str) -> None:
    options = {"KEY_FUNCTION": lambda key, *_: f"{query()}:{key}", "OPTIONS": {"timeout": 10}}
    cache = CacheServiceCache(node, options)
    await cache.aset("a", Rows())
    assert await cache.aadd("b", Rows())
    assert await cache.aset_many({"c": Rows()}) == []
    for _ in range(2):
        assert await cache.aget_or_set("d", Rows) == "rows"
        assert await cache.aget_or_set("e", SimpleLazyObject(query)) == "rows"
    assert await cache.aget("a") == "rows"
    assert await cache.aget_many(iter("abcde")) == dict.fromkeys("abcde", "rows")
