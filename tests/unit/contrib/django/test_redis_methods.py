"""django-redis's additional methods. Tests with `make` pass with django-redis 7.0 too, unless they say so."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

pytest.importorskip("django")

from redis.exceptions import LockError, LockNotOwnedError

from cacheservice.contrib.django import CacheServiceCache
from cacheservice.errors import Unavailable
from tests.unit.contrib.conftest import NOBODY

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")]

Make = Callable[..., CacheServiceCache]


@pytest.fixture
def make(node: str, request: pytest.FixtureRequest) -> Make:
    options = {"timeout": 10, "namespace": request.node.originalname, "raise_errors": True}
    return lambda **params: CacheServiceCache(node, {"OPTIONS": options, **params})


@pytest.mark.parametrize("prefix", ["", "s[h]*p"])
def test_patterns_stay_within_their_version_and_prefix(make: Make, prefix: str) -> None:
    cache, other = make(KEY_PREFIX=prefix), make(KEY_PREFIX="shop")
    names = ["a:1", "a:2", "a:10", "b*", "b(x)", "bär"]
    for each, version in (cache, 1), (cache, 11), (other, 1):
        each.set_many(dict.fromkeys(names, 1), version=version)
    for pattern, found in {
        "*": names,
        "a:?": ["a:1", "a:2"],
        "a:[^1]": ["a:2"],
        "*1*": ["a:1", "a:10"],
        r"b\*": ["b*"],
        "b(*)": ["b(x)"],
        "bä*": ["bär"],
        "a": [],
    }.items():
        assert sorted(cache.keys(pattern)) == sorted(set(cache.iter_keys(pattern, 5))) == sorted(found)
    assert (cache.delete_pattern("a:*"), cache.delete_pattern("a:*")) == (3, 0)
    assert cache.delete_pattern("*", version=11) == 6
    assert cache.delete_pattern("b*", prefix="shop", itersize=5) == 3
    assert [sorted(each.get_many(names)) for each in (cache, other)] == [sorted(names[3:]), sorted(names[:3])]
    assert cache.keys("*", 11) == []


def test_patterns_with_a_key_function(make: Make) -> None:
    cache = make(KEY_PREFIX="p", KEY_FUNCTION=lambda key, prefix, version: f"{prefix}:v{version}:{key}")
    cache.set_many({"a:1": 1, "b": 2})
    assert (cache.keys("a*"), cache.delete_pattern("a*"), cache.keys("*")) == (["a:1"], 1, ["b"])


def test_a_pattern_deletes_many_keys_and_long_ones(make: Make) -> None:
    cache = make()
    cache.set_many(dict.fromkeys([*(f"a{n}z" for n in range(1_100)), f"a{'-' * 4_000}z", "b" * 4_000], 1))
    assert (cache.delete_pattern("a*"), cache.get("b" * 4_000)) == (1_101, 1)


@pytest.mark.parametrize("pattern", ["a*z", "*z", "*z*"])
def test_a_pattern_deletes_no_long_key_on_suspicion(
    make: Make, pattern: str, caplog: pytest.LogCaptureFixture
) -> None:
    """django-redis knows the end of any key."""
    cache, whole, shortened = make(), f"a{'-' * 2_000}", f"a{'-' * 4_000}"
    cache.set_many({f"{whole}z": 1, whole: 1, shortened: 1})
    assert (cache.delete_pattern(pattern), len(cache.get_many([whole, shortened]))) == (1, 2)
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert cache.delete_pattern(shortened) == 1


def test_a_pattern_keeps_a_running_load_from_being_stored(make: Make) -> None:
    """django-redis stores it."""
    cache = make()
    for key in ("name:1", "price:1"):
        assert cache.get_or_set(key, lambda: cache.delete_pattern("*ice:?")) == 0
    assert cache.get_many(["price:1", "name:1"]) == {"name:1": 0}


def test_ttl_expire_and_persist_act_as_in_django_redis(make: Make) -> None:
    cache = make()
    assert (cache.ttl("k"), cache.expire("k", 5), cache.persist("k")) == (0, False, False)
    cache.set("k", "v", None, version=2)
    assert (cache.ttl("k", 2), cache.persist("k", 2)) == (None, False)
    assert cache.expire("k", "600", 2) is True
    assert cache.ttl("k", 2) in range(500, 601)
    assert cache.expire("k", timedelta(hours=1), 2) is True
    assert cache.ttl("k", 2) in range(3_500, 3_601)
    assert (cache.persist("k", 2), cache.ttl("k", 2), cache.get("k", version=2)) == (True, None, "v")
    assert (cache.expire("k", 0, 2), cache.get("k", version=2)) == (True, None)


def test_a_lock_has_one_holder(make: Make) -> None:
    cache = make()
    first, second = cache.lock("k", timeout=600), cache.lock("k", blocking_timeout=0.01)
    with first as held, ThreadPoolExecutor(1) as pool:
        assert (held.owned(), second.locked(), second.owned()) == (True, True, False)
        assert (first.acquire(blocking=False), second.acquire()) == (False, False)
        assert pool.submit(first.release).exception() is not None
        with pytest.raises(LockError, match="Unable to acquire"), second:
            pass
        assert first.extend(600) is True
        assert cache.ttl("k") in range(1_100, 1_201)
        assert first.reacquire() is True
        assert cache.ttl("k") in range(500, 601)
        with cache.lock("k", version=2):
            assert cache.ttl("k", version=2) is None
    assert not second.locked()
    with pytest.raises(LockError, match="Cannot release"):
        first.release()


def test_a_lock_expires_and_then_leaves_its_successor_alone(make: Make) -> None:
    cache = make()
    first, second = cache.lock("k", timeout=600), cache.lock("k", thread_local=False)
    assert first.acquire(token="mine")
    assert cache.expire("k", timedelta(seconds=1))
    assert second.acquire()
    for call in first.reacquire, first.release:
        with pytest.raises(LockNotOwnedError):
            call()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(second.release).result()


def test_a_lock_may_be_shorter_than_a_request(make: Make) -> None:
    assert make().lock("k", timeout=0.000_01).acquire(blocking_timeout=10)


@pytest.mark.parametrize("token", [None, "mine"])
def test_reads_leave_a_lock_alone(make: Make, token: str | None, caplog: pytest.LogCaptureFixture) -> None:
    """django-redis raises an error when it reads a lock."""
    cache = make()
    lock = cache.lock("k", timeout=600)
    assert lock.acquire(blocking=False, token=token)
    assert ("k" in cache, asyncio.run(cache.ahas_key("k")), cache.get("k")) == (True, True, None)
    assert (cache.get_or_set("k", lambda: 5), asyncio.run(cache.aget_or_set("k", lambda: 6))) == (5, 6)
    lock.release()
    assert ("k" in cache, "undecodable" in caplog.text) == (False, False)


def test_methods_return_defaults_or_raise_when_the_cache_is_down() -> None:
    params: dict[str, Any] = {"OPTIONS": {"timeout": 0.05}}
    cache = CacheServiceCache(NOBODY, params)
    assert (cache.keys("*"), cache.ttl("k"), cache.expire("k", 5), cache.persist("k")) == (
        [],
        0,
        False,
        False,
    )
    with pytest.raises(Unavailable):
        cache.lock("k").acquire(blocking=False)
    params["OPTIONS"]["raise_errors"] = True
    with pytest.raises(Unavailable):
        CacheServiceCache(NOBODY, params).delete_pattern("*")
