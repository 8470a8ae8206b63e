"""A value that a cached function encloses, such as a user, keeps its results from all other callers."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date
from enum import Enum
from functools import cache as memoized
from functools import partial, wraps
from typing import Any

import pytest

from cacheservice import NearCache, SyncClient
from cacheservice.client import Client
from cacheservice.client.keys.closures import Closure
from cacheservice.client.values.values import COMPRESSED
from cacheservice.driver.v1.driver_pb2 import GetRequest
from cacheservice.errors import LoadFailed, OriginBusy, RecursiveLoad
from tests.unit.client.conftest import Connect, Start


@dataclass
class User:
    id: Any
    roles: list[str] = field(default_factory=list)

    def __call__(self) -> None: ...

    def orders(self) -> None: ...


class Plan(Enum):
    FREE = (object(), 1)
    PRO = (object(), 2)


def closure_of(function: Any) -> Closure:
    return Closure(function, (), {})


def directly(value: Any) -> Any:
    return lambda: value


def in_a_helper(value: Any) -> Any:
    return directly(memoized(directly(value)))


def in_a_default(value: Any) -> Any:
    return directly(lambda given=value: given)


def in_a_decorator(value: Any) -> Any:
    return wraps(directly)(directly(value))


def in_a_tuple(value: Any) -> Any:
    return directly((object(), frozenset([value])))


def in_a_partial(value: Any) -> Any:
    return partial(directly, value)


def in_a_dataclass(value: Any) -> Any:
    return directly(User(User(value), [str(object())]))


def in_a_method(value: Any) -> Any:
    return User(value).orders


@pytest.mark.parametrize(
    "enclose",
    [
        *(directly, in_a_helper, in_a_default, in_a_decorator, in_a_tuple),
        *(in_a_partial, in_a_dataclass, in_a_method, User),
    ],
)
def test_values_count_with_their_types(enclose: Callable[[Any], Any]) -> None:
    values = [-1, -2, -1.0, "-1", b"-1", None, True, date.min, 10**5_000, object(), float("nan"), *Plan]
    first, second = ([closure_of(enclose(each)).now().fingerprint for each in values] for _ in range(2))
    assert first == second
    assert len(set(first)) == len(values)


def test_handles_and_counters_stay_out() -> None:
    queries = 0

    def handler(connection: object) -> bytes:
        def query() -> object:
            nonlocal queries
            queries += 1
            return connection, query

        return closure_of(query).now().fingerprint

    assert {handler(each) for each in (object(), [1], {"id": 1}, User([]), User, (), closure_of)} == {b""}


def test_an_amount_that_the_function_changes_is_no_counter() -> None:
    def handler(credit: int) -> bytes:
        def remaining(price: int) -> int:
            nonlocal credit
            credit -= price
            return credit

        return closure_of(remaining).now().fingerprint

    assert handler(100) != handler(5)


def with_argument(value: Any) -> Callable[[Any], Any]:
    return lambda function: wraps(function)(lambda: function(value))


@closure_of
@with_argument(3)
def defined_once(attempts: int) -> None: ...


def test_the_decorators_of_a_modules_function_count_only_if_they_are_added_later() -> None:
    assert defined_once.now().fingerprint == b""
    assert closure_of(with_argument("ada")(directly)).now().fingerprint != b""


def test_cycles_end_and_endless_depth_is_not_cached() -> None:
    user = User(None)
    user.id = (user, 1)
    assert closure_of(directly(user)).now().is_comparable
    for _ in range(2_000):
        user = User(user)
    assert not closure_of(directly(user)).now().is_comparable


class Shop:
    """Makes a copy of one cached function for each user, as a view would."""

    def __init__(self, cache: Client, **options: Any) -> None:
        self.cached = cache.cached("orders:{year}", **{"ttl": 600, **options})
        self.queries: list[object] = []
        self.began, self.may_end = asyncio.Event(), asyncio.Event()
        self.may_end.set()
        self.error: Exception | None = None

    def orders_of(self, user: Any) -> Any:
        @self.cached
        async def orders(year: int) -> str | None:  # noqa: ARG001
            self.queries.append(user)
            if user == "slow":
                self.began.set()
                await self.may_end.wait()
            if self.error is not None:
                raise self.error
            return None if user == "nobody" else str(user)

        return orders

    async def ask(self, *users: Any) -> list[str | None]:
        return [await self.orders_of(each)(2026) for each in users]


async def test_an_entry_serves_only_its_values_and_stays(
    cache: Client, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(cache)
    assert await shop.ask("ada", "bob", [], "ada", "bob") == ["ada", "bob", "[]", "ada", "bob"]
    assert shop.queries == ["ada", "bob", [], "bob"]
    [warning] = caplog.messages
    assert "ignore=['user']" in warning
    assert "bob" not in warning
    assert await shop.orders_of("bob").invalidate(2026)
    assert await shop.ask("bob", "bob") == ["bob", "bob"]
    assert shop.queries[4:] == ["bob"]


async def test_an_absence_is_cached_for_its_values_and_its_own_time(cache: Client) -> None:
    shop = Shop(cache, absent_ttl=100)
    assert await shop.ask("nobody", "ada", "nobody") == [None, "ada", None]
    assert shop.queries == ["nobody", "ada"]
    [entry] = [each async for each in cache.scan("orders:")]
    assert entry.ttl is not None
    assert entry.ttl <= 100
    assert await cache.get("orders:2026") is None


@pytest.mark.parametrize("earlier", [b'"bob"', None])
async def test_an_entry_without_a_fingerprint_is_loaded_again(cache: Client, earlier: bytes | None) -> None:
    async def load(_key: str) -> bytes | None:
        return earlier

    await cache.get_or_load("orders:2026", load, absent_ttl=600)
    assert await (shop := Shop(cache)).ask("ada", "ada") == ["ada", "ada"]
    assert shop.queries == ["ada"]


async def test_other_readers_get_the_value_or_a_miss(address: str, connect: Connect) -> None:
    cache = await connect(address, compress_above=10)

    def page_of(user: str) -> Any:
        async def page() -> bytes:
            return user.encode() * 100

        return cache.cached("page:1")(page)

    async def load(_key: str) -> bytes:
        return b"own"

    async def load_many(keys: list[str]) -> dict[str, bytes]:
        return dict.fromkeys(keys, b"own")

    await page_of("ada")()
    assert await cache.get_or_load("page:1", load) == b"own"
    assert await cache.get("page:1") == await page_of("ada")() == b"ada" * 100
    node = cache.nodes.at(cache.nodes.targets[0])
    stored = (await node.driver.Get(GetRequest(key="page:1"))).value
    with pytest.raises(zlib.error):  # What a client does that knows no fingerprints.
        zlib.decompress(stored.removeprefix(COMPRESSED))
    assert stored.startswith(COMPRESSED)
    assert await cache.get_or_load_many(["page:1"], load_many) == {"page:1": b"own"}


async def test_a_function_that_encloses_only_handles_stores_the_plain_value(cache: Client) -> None:
    queries = []

    @cache.cached("depth:{number}", wait=60)
    async def depth(number: int) -> bytes:
        queries.append(cache)
        return await depth(number - 1) if number else b"value"

    await depth(1)
    assert (await cache.lookup("depth:1")).size == len(b"value")


@pytest.mark.parametrize("where", ["process", "other process", "outage"])
async def test_callers_share_a_load_only_with_equal_values(
    address: str, connect: Connect, where: str
) -> None:
    cache = await (connect("127.0.0.1:1", timeout=0.05) if where == "outage" else connect(address))
    shop, other = Shop(cache), Shop(await connect(address) if where == "other process" else cache)
    shop.may_end.clear()
    first = asyncio.create_task(shop.ask("slow"))
    await shop.began.wait()
    second = asyncio.create_task(other.ask("bob"))
    await (other.ask("eve") if where != "other process" else cache.get("orders:other"))
    shop.may_end.set()
    assert [await first, await second] == [["slow"], ["bob"]]


@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("window", ["stale", "stale_if_error"])
async def test_an_expired_value_is_only_for_its_values(cache: Client, window: str, background: bool) -> None:
    shop = Shop(cache, ttl=0.001, background=background, **{window: 600})
    await shop.ask("ada")
    while (await cache.lookup("orders:2026")).ttl:
        pass
    shop.error = ConnectionError()
    with pytest.raises(ConnectionError):
        await shop.ask("bob")
    assert await shop.ask("ada") == ["ada"]


async def test_a_near_copy_is_only_for_its_values(address: str) -> None:
    def ask() -> list[str]:
        with SyncClient(address, timeout=60, near_cache=NearCache()) as cache:
            return [cache.cached("user:1")(named(each))() for each in ["ada"] * 20 + ["bob", "ada"]]

    def named(user: str) -> Callable[[], str]:
        def name() -> str:
            return user

        return name

    assert (await asyncio.to_thread(ask))[-3:] == ["ada", "bob", "ada"]


async def test_a_variable_counts_as_it_is_at_each_call(cache: Client) -> None:
    @cache.cached("name:1")
    async def name() -> str:
        return f"{user.id}"

    user = User("ada")
    assert await name() == "ada"
    user.id = "bob"
    assert await name() == "bob"
    user = User("eve")
    assert await name() == "eve"


async def test_a_result_is_not_stored_if_a_value_changes_during_its_load(
    cache: Client, caplog: pytest.LogCaptureFixture
) -> None:
    user, others = "ada", ["bob"]

    @cache.cached("name:1")
    async def name() -> str:
        nonlocal user, others
        user, others = others[0] if others else user, []
        return user

    assert await name() == "bob"
    assert await cache.get("name:1") is None
    assert "because user changed while it ran" in caplog.text
    user = "ada"
    assert await name() == "ada"
    assert await cache.get("name:1") is not None


async def test_a_loader_may_call_a_copy_for_another_user_but_not_itself(cache: Client) -> None:
    async def team(user: int, step: int) -> int:
        @cache.cached("team:1")
        async def size() -> int:
            return 1 + await team(user - step, step) if user else 0

        return await size()

    with pytest.raises(RecursiveLoad):
        await team(2, 0)
    assert await team(2, 1) == 2


async def test_a_key_function_covers_neither_variables_nor_other_defaults(cache: Client) -> None:
    async def page(variable: str, default: str, *ignore: str) -> str:
        @cache.cached(lambda year: f"orders:{len(ignore)}:{year}", ignore=ignore)
        async def orders(year: int, given: str = default) -> str:  # noqa: ARG001
            return variable + given

        return await orders(2026)

    assert [await page(*each) for each in ("aa", "ba", "ab")] == ["aa", "ba", "ab"]
    assert [await page(*each, "variable", "given") for each in ("aa", "bb")] == ["aa", "aa"]
    with pytest.raises(ValueError, match="receives all arguments"):
        await page("a", "a", "year")


async def test_ignore_accepts_an_enclosed_variable(cache: Client) -> None:
    def handler(request_id: str, ignored: str = "request_id") -> Any:
        @cache.cached("depth:{number}", ignore=[ignored])
        async def depth(number: int) -> str:
            return await depth(number - 1) if number else request_id

        return depth

    assert [await handler(each)(1) for each in "ab"] == ["a", "a"]
    with pytest.raises(ValueError, match="request_ID"):
        handler("c", "request_ID")


async def test_ignore_brings_hits_at_once_and_keeps_the_other_variables_apart(cache: Client) -> None:
    runs: list[object] = []

    async def serve(port: int, user: object, *ignore: str) -> None:
        @cache.cached("page:1", ignore=ignore)
        async def page() -> str:
            runs.append((port, user))
            return "page"

        await page()

    await serve(1, "ada")
    for port, user in (2, "ada"), (3, "bob"), (4, runs), (5, "ada"):
        await serve(port, user, "port")
    assert runs == [(1, "ada"), (2, "ada"), (3, "bob"), (4, runs)]
    for port in 6, 7:
        await serve(port, "eve", "port", "user")
    assert runs[4:] == [(6, "eve")]


@pytest.mark.parametrize("is_other_process", [False, True])
async def test_a_failure_is_shared_only_with_equal_values(
    start: Start, connect: Connect, is_other_process: bool
) -> None:
    address = await start(slow_failure_seconds=0, retry_seconds=600)
    shop = Shop(cache := await connect(address))
    other = Shop(await connect(address) if is_other_process else cache)
    shop.error = ConnectionError("the account of ada")
    for _ in range(2):
        with pytest.raises(ConnectionError):
            await shop.ask("ada")
    assert await other.ask("bob", []) == ["bob", "[]"]
    with pytest.raises(LoadFailed if is_other_process else ConnectionError, match="the account of ada"):
        await other.ask("ada")


async def test_a_call_for_other_values_still_needs_a_permit(start: Start, connect: Connect) -> None:
    shop = Shop(await connect(await start(max_concurrent_loads=1)), wait=0.01)
    await shop.ask("ada")
    shop.may_end.clear()
    first = asyncio.create_task(shop.ask("slow"))
    await shop.began.wait()
    with pytest.raises(OriginBusy):
        await shop.ask("bob")
    shop.may_end.set()
    assert await first == ["slow"]
