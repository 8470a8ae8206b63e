"""Functions through the cache: what they look like to others, and their keys."""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack
from types import MethodType
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.errors import LoadFailed
from tests.unit.client.conftest import Start


async def test_a_function_is_cached_by_its_arguments(cache: Client) -> None:
    calls: list[tuple[int, int]] = []

    @cache.cached("user:{org}:{user_id}", ttl=60, tags=("org:{org}",))
    async def user(org: int, user_id: int = 7) -> bytes:
        """Gives a user."""
        calls.append((org, user_id))
        return f"{org}/{user_id}".encode()

    assert user.__doc__ == "Gives a user."
    assert [await user(1), await user(1, 7), await user(org=1, user_id=7)] == [b"1/7"] * 3
    assert await user(1, 8) == b"1/8"
    assert calls == [(1, 7), (1, 8)]
    assert await user("2") == await user(2) == b"2/7"  # type: ignore[arg-type]
    assert calls.pop() == (2, 7)
    assert user.key(1) == "user:1:7"
    assert await user.invalidate(1)
    await user(1)
    assert (await cache.invalidate_tag("org:1")).removed == 2
    assert len(calls) == 3
    with pytest.raises(TypeError):
        await user()  # type: ignore[call-arg]


async def test_a_method_is_cached(cache: Client) -> None:
    class Users:
        def __init__(self, table: str) -> None:
            self.table = table

        @cache.cached("{self.table}:{number}")
        async def find(self, number: int) -> bytes:
            return f"{self.table}/{number}".encode()

    users = Users("users")
    assert await users.find(1) == b"users/1"
    assert await cache.get("users:1") == b"users/1"
    assert await users.find.invalidate(1)


async def test_a_key_that_names_no_parameter_is_reported_at_once(cache: Client) -> None:
    with pytest.raises(ValueError, match="which is not a parameter of"):

        @cache.cached("user:{uid}")
        async def user(user_id: int) -> bytes:
            return bytes(user_id)


async def test_parameters_may_have_types_that_only_type_checkers_import(cache: Client) -> None:
    source = "async def user(user_id: Unknown) -> bytes: return b'Ada'"
    names: dict[str, Any] = {}
    exec(compile(source, "<source>", "exec", dont_inherit=True), names)
    assert await cache.cached("user:{user_id}", ttl=60)(names["user"])(1) == b"Ada"


async def test_a_class_method_is_cached(cache: Client) -> None:
    class Users:
        @classmethod
        @cache.cached("named:{name}", ignore=["cls", "language"], ttl=60)
        async def named(cls, name: str, language: str = "en") -> bytes:
            return f"{name} in {language}".encode()

    assert await Users.named("ada", "fr") == b"ada in fr"
    assert Users.named.key("ada", "fr") == "named:ada"
    assert await Users.named.invalidate("ada", "fr")


async def test_a_cached_function_passes_for_what_it_was(cache: Client) -> None:
    """Frameworks and other decorators ask whether they have a function, and whether it is async."""

    async def view(request: int) -> bytes:
        return bytes(request)

    class Views:
        @cache.cached("view:{request}", ignore=["self"])
        async def get(self, request: int) -> bytes:
            return bytes(request)

    for given in (cache.cached("view:{request}")(view), Views().get, Views.get):
        assert inspect.isfunction(given) or inspect.ismethod(given)
        assert inspect.iscoroutinefunction(given)
        assert given.__name__ in ("view", "get")
    assert inspect.signature(Views().get) == inspect.signature(view)
    assert inspect.iscoroutinefunction(vars(Views)["get"])
    plain = SyncClient("127.0.0.1:1").cached("double:{number}")(lambda number: bytes(2 * number))
    assert inspect.isfunction(plain)
    assert not inspect.iscoroutinefunction(plain)


async def test_a_decorator_above_a_cached_method_is_given_the_instance(cache: Client) -> None:
    def twice(function: Callable[..., Any]) -> Any:
        async def call(*arguments: Any) -> Any:
            return 2 * await function(*arguments)

        return call

    class Users:
        name = b"Ada"

        @twice
        @cache.cached("twice:{self.name}:{number}")
        async def find(self, number: int) -> bytes:
            return self.name * number

    assert await Users().find(1) == b"AdaAda"


async def test_none_is_cached_as_long_as_other_results(cache: Client) -> None:
    calls: list[int] = []

    @cache.cached("user:{number}", ttl=60)
    async def find(number: int) -> None:
        calls.append(number)

    for _ in range(3):
        await find(1)
    assert calls == [1]
    assert ((await cache.lookup(find.key(1))).ttl or 0) > 30

    @cache.cached("brief:{number}", ttl=60, absent_ttl=5)
    async def find_briefly(number: int) -> None: ...

    await find_briefly(1)
    assert ((await cache.lookup(find_briefly.key(1))).ttl or 0) <= 5


def test_a_function_that_cannot_be_cached_is_reported_at_the_decorator() -> None:
    cache = SyncClient("127.0.0.1:1")

    def rows(count: int) -> Iterator[int]:
        yield from range(count)

    async def pages(count: int) -> AsyncIterator[int]:
        yield count

    for generator in (rows, pages):
        with pytest.raises(TypeError, match=r"is a generator, .*: return a list"):
            cache.cached("rows:{count}")(generator)
    for kind in (staticmethod, classmethod):
        method: Any = kind(rows)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match=f"@{kind.__name__} must be above the decorator"):
            cache.cached("rows:{count}")(method)


async def test_a_cached_function_raises_its_own_errors_also_while_it_may_not_be_called(
    start: Start, stack: AsyncExitStack
) -> None:
    cache = await stack.enter_async_context(Client(await start(slow_failure_seconds=0), timeout=60))
    calls: list[int] = []

    @cache.cached("page:{number}", ttl=60)
    async def page(number: int) -> bytes:
        calls.append(number)
        raise FileNotFoundError(f"page {number}") from KeyError(number)

    for _ in range(5):
        with pytest.raises(FileNotFoundError, match="page 1") as caught:
            await page(1)
        assert repr(caught.value.__cause__) == "KeyError(1)"
        assert len(list(traceback.walk_tb(caught.value.__traceback__))) < 20
    assert len(calls) == 2
    with pytest.raises(LoadFailed, match="FileNotFoundError: page 1") as failed:
        await cache.get_or_load(page.key(1), lambda _: page(1))
    assert isinstance(failed.value.__cause__, FileNotFoundError)


async def test_a_plain_function_where_an_async_one_is_needed_is_named(address: str, cache: Client) -> None:
    def plain(_: Any) -> Any:
        return b"1"

    async def needed(_: Any) -> bytes:
        return b"1"

    with pytest.raises(TypeError, match=r"plain must be an async function, but returned bytes.*to_thread"):
        await cache.get_or_load("a", plain)
    wrong: Any = plain
    with pytest.raises(TypeError, match="plain must be an async function"):
        await cache.cached("b:{_}")(wrong)("b")
    with pytest.raises(TypeError, match="plain must be an async function"):
        await cache.get_or_load_many(["c"], wrong)

    def work() -> None:
        with SyncClient(address, timeout=20) as threads:
            for call in (
                lambda: threads.get_or_load("d", wrong_here),
                lambda: threads.get_or_load_many(["e"], wrong_here),
                lambda: threads.cached("f:{_}")(wrong_here)("f"),
            ):
                with pytest.raises(
                    TypeError, match="needed is an async function: a SyncClient needs a regular"
                ):
                    call()

    wrong_here: Any = needed
    await asyncio.to_thread(work)


def report(self: Any, user: Any, page: int = 1, *more: Any, **filters: Any) -> None: ...


@pytest.mark.parametrize("kind", [Client, SyncClient])
@pytest.mark.parametrize(
    ("template", "missing"),
    [
        ("{self.table}:{page}:{more}:{filters}", "user"),
        ("{self.table}:{user.id}:{more}:{filters}", "page"),
        ("{user[id]}:{page}:{more}:{filters}", "self"),
        ("{self.table}:{user}:{page}:{more[0]}:{filters}", "more"),
        ("{self.table}:{user}:{page}:{more}:{filters[year]}", "filters"),
        ("{self.table}:{{user}}:{page}:{more}:{filters}", "user"),
    ],
)
def test_a_template_must_contain_or_ignore_every_parameter(kind: Any, template: str, missing: str) -> None:
    cache = kind("127.0.0.1:1")
    with pytest.raises(ValueError, match=rf"leaves out {missing} of report.*ignore=\['{missing}'\]"):
        cache.cached(template, tags=["{user}:{page}"])(report)
    cache.cached(template, ignore=[missing])(report)


def test_mistakes_in_ignore_are_refused() -> None:
    cache = SyncClient("127.0.0.1:1")
    with pytest.raises(ValueError, match="ignore names 'usr', which is not a parameter"):
        cache.cached("a", ignore=["usr"])(report)
    with pytest.raises(TypeError, match="ignore must be a list"):
        cache.cached("a", ignore="user")
    with pytest.raises(ValueError, match="key templates only"):
        cache.cached(lambda *_: "a", ignore=["user"])(report)


def test_a_key_is_not_made_from_an_unknown_class() -> None:
    class Users:
        @classmethod
        @SyncClient("127.0.0.1:1").cached("{cls!s}:{name}")
        def named(cls, name: str) -> None: ...

    as_in_python_3_13: Any = MethodType(vars(Users)["named"].__func__, Users)
    with pytest.raises(TypeError, match="do not receive the class"):
        as_in_python_3_13.key("ada")
