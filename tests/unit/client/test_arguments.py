"""Arguments as people pass them: each works, or the error names it and what it takes."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest

from cacheservice.client import Client, JsonCodec, SyncClient
from cacheservice.client.batching.batch import Operation
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import InvalidArgument
from cacheservice.wire import flat


@pytest.mark.parametrize("ttl", [timedelta(minutes=1), 60, 60.0, Decimal(60)])
async def test_a_ttl_may_be_any_kind_of_duration(cache: Client, ttl: Any) -> None:
    await cache.set("a", b"1", ttl=ttl, stale=ttl)
    await cache.set_many({"b": b"1"}, ttl)
    assert await cache.touch("b", ttl)
    assert await cache.incr("c", ttl=ttl) == 1
    for key in "abc":
        assert 30 < ((await cache.lookup(key)).ttl or 0) <= 60


@pytest.mark.parametrize("ttl", [0, 0.0, timedelta(0)])
async def test_a_time_to_live_that_has_run_out_is_refused(cache: Client, ttl: Any) -> None:
    async def unused(*_: object) -> Any:
        raise AssertionError

    calls: list[Callable[[], Any]] = [
        lambda: cache.set("a", b"1", ttl),
        lambda: cache.set_many({"a": b"1"}, ttl),
        lambda: cache.incr("a", ttl=ttl),
        lambda: cache.get_or_load("a", unused, ttl=ttl),
        lambda: cache.cached("a", ttl=ttl),
        lambda: cache.write_through("a", b"1", unused, ttl=ttl),
        lambda: cache.write_behind(unused, ttl=ttl),
        lambda: cache.hash("a").set({"b": b"1"}, field_ttl=ttl),
        lambda: cache.sorted_set("a").add({"b": 1}, ttl=ttl),
    ]
    for call in calls:
        with pytest.raises(InvalidArgument, match=r"or None for the namespace's default.*delete the key"):
            await call()


async def test_the_time_to_live_of_a_result_can_be_passed_back(cache: Client) -> None:
    await cache.set("a", b"1")
    for found in (await cache.lookup("a"), await cache.lookup("missing"), await anext(cache.scan())):
        assert await cache.set("b", b"1", found.ttl, stale=0)


async def test_an_entry_without_a_duration_does_not_expire(cache: Client) -> None:
    await cache.set("a", b"1", ttl=None)
    assert (await cache.lookup("a")).ttl is None


@pytest.mark.parametrize("name", ["ttl", "stale", "stale_if_error", "absent_ttl", "wait"])
async def test_an_invalid_duration_is_refused_by_name(cache: Client, name: str) -> None:
    async def load(_: str) -> bytes:
        raise AssertionError("the error must come first")

    wrong: Any = {name: "60"}
    with pytest.raises(TypeError, match=f"{name} must be a number of seconds or a timedelta, not str"):
        await cache.get_or_load("a", load, **wrong)
    with pytest.raises(TypeError, match=f"{name} must be a number of seconds"):
        cache.cached("a", **wrong)
    if name != "wait":
        with pytest.raises(InvalidArgument, match=name):
            await cache.get_or_load("a", load, **{name: timedelta(-1)})  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match=f"{name} must be a number from 0 to .*, got inf"):
            await cache.get_or_load("a", load, **{name: 10**400})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("keys", lambda cache: cache.get_many("user")),
        ("keys", lambda cache: cache.delete_many("user")),
        ("keys", lambda cache: cache.delete_many(b"user")),
        ("keys", lambda cache: cache.get_or_load_many("user", None)),
        ("tags", lambda cache: cache.set("a", b"1", tags="user")),
        ("tags", lambda cache: cache.get_or_load("a", None, tags="user")),
        ("tags", lambda cache: cache.write_through("a", b"1", None, tags="user")),
    ],
)
async def test_one_text_where_several_are_meant_is_reported(
    address: str, cache: Client, name: str, call: Callable[[Any], Awaitable[object]]
) -> None:
    expected = rf"{name} must be a list, or another iterable, of str: \[b?'user'\], not b?'user'"
    with pytest.raises(TypeError, match=expected):
        await call(cache)
    with SyncClient(address) as threads, pytest.raises(TypeError, match=expected):
        await asyncio.to_thread(call, threads)


async def test_other_arguments_of_a_wrong_kind_are_named(cache: Client) -> None:
    wrong: Any = 7
    with pytest.raises(TypeError, match="keys must be a list, or another iterable, of str, not int"):
        await cache.get_many(wrong)
    with pytest.raises(TypeError, match="values must be a mapping of keys to values, not int"):
        await cache.set_many(wrong)
    with pytest.raises(TypeError, match=r"a value must be bytes, not int; with codec=JsonCodec\(\)"):
        await cache.set("a", wrong)
    with pytest.raises(TypeError, match="tags must be a list"):
        cache.cached("a", tags="user")

    async def a_list(keys: list[str]) -> Any:
        return [b"1" for _ in keys]

    with pytest.raises(TypeError, match="must return a mapping of keys to values, not list"):
        await cache.get_or_load_many(["a"], a_list)


async def test_the_timeout_may_be_a_timedelta(address: str) -> None:
    async with Client(address, timeout=timedelta(seconds=5)) as cache:
        assert await cache.set("a", b"1")
    wrong: Any = "1"
    with pytest.raises(TypeError, match="timeout must be a number of seconds or a timedelta, not str"):
        Client(address, timeout=wrong)


OPTIONS: dict[str, Any] = {
    name: {bool: True, int: 1, type(None): 1, tuple: ("tag",)}[type(option.default)]
    for name, option in inspect.signature(Client.set).parameters.items()
    if name not in ("self", "key", "value", "ttl", "stale")
}


@pytest.mark.parametrize("name", OPTIONS)
async def test_no_option_of_a_write_gets_lost_in_a_batch(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The columns of plain writes have no such fields."""
    sent = pb.KeyOperation()

    async def send(_: Client, operation: Operation) -> None:
        assert operation.kind != flat.SET
        operation.fill(sent)

    monkeypatch.setattr(Client, "_perform", send)
    async with Client("127.0.0.1:1") as cache:
        await cache.set("a", b"1", **{name: OPTIONS[name]})
    assert getattr(sent.set, name)


async def nothing(*_: object) -> None:
    pass


async def test_a_plain_writer_is_named_and_not_retried(cache: Client) -> None:
    plain: Any = slice
    with pytest.raises(TypeError, match="must be an async function"):
        await cache.write_through("a", b"1", plain)
    behind = cache.write_behind(plain)
    await behind.set("a", b"1")
    for call in (behind.flush, lambda: behind.set("b", b"1"), behind.close):
        with pytest.raises(TypeError, match="must be an async function"):
            await call()


async def test_an_async_writer_of_threads_does_not_pass_for_having_written(address: str) -> None:
    def write() -> None:
        with SyncClient(address, timeout=10) as cache:
            with pytest.raises(TypeError, match="nothing is an async function"):
                cache.write_through("a", b"1", nothing)
            assert cache.get("a") is None
            behind = cache.write_behind(nothing)
            behind.set("a", b"1")
            with pytest.raises(TypeError, match="nothing is an async function"):
                behind.close()
            assert behind.pending == {"a": b"1"}

    await asyncio.to_thread(write)


@pytest.mark.parametrize(
    ("words", "call"),
    [
        ("loader or writer must be a function, not bytes", lambda cache: cache.get_or_load("a", b"1")),
        ("cache_if must be", lambda cache: cache.get_or_load("a", nothing, cache_if=nothing)),
        ("cache_if must be", lambda cache: cache.get_or_load("a", nothing, cache_if=True)),
        ("concurrency must be int", lambda cache: cache.warm(["a"], nothing, concurrency=None)),
        ("rate must be a number", lambda cache: cache.warm(["a"], nothing, rate="1")),
        ("needs a key", lambda cache: cache.cached(nothing)(7)),
        (r"not a class: JsonCodec\(\)", lambda cache: type(cache)("127.0.0.1:1", codec=JsonCodec)),
        ("max_batch must be int", lambda cache: cache.write_behind(nothing, max_batch=None)),
    ],
)
async def test_mistakes_around_loaders_are_named(
    cache: Client, words: str, call: Callable[[Any], Any]
) -> None:
    with pytest.raises(TypeError, match=words):
        await call(cache)


@pytest.mark.parametrize("kind", [Client, SyncClient])
@pytest.mark.parametrize("name", ["tls", "near_cache"])
def test_an_option_that_is_no_switch_is_named(kind: Any, name: str) -> None:
    with pytest.raises(TypeError, match=f"{name} must be .* or None, not bool"):
        kind("127.0.0.1:1", **{name: True})


async def test_none_removes_a_time_to_live(cache: Client) -> None:
    await cache.set("a", b"1", ttl=60)
    assert await cache.touch("a", None)
    assert (await cache.lookup("a")).ttl is None
