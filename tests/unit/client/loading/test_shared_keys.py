"""Calls of cached functions that would share a key, although they have different results."""

from __future__ import annotations

import asyncio
import json
import pickle
from collections.abc import Callable
from datetime import date
from functools import partial, wraps
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.client import Client, key_templates
from cacheservice.client.key_templates import TEMPLATES
from cacheservice.client.loading import closures
from cacheservice.client.loading.call_keys import CallKeys
from cacheservice.client.loading.closures import Closure
from cacheservice.errors import OriginBusy
from tests.documents import ROOT
from tests.unit.client.conftest import Connect, Start

RIVALS = json.loads(Path(ROOT, "clients/conformance/vectors/keys.json").read_text())["rivals"]


def registered(template: str) -> CallKeys:
    def function(x: str, y: str = "") -> None: ...

    (keys := CallKeys(function, template, (), ["x", "y"])).register()
    return keys


async def test_an_argument_neither_reads_nor_writes_another_templates_entry(cache: Client) -> None:
    def echo(template: str) -> Any:
        async def function(x: str, y: str = "") -> bytes:  # noqa: ARG001
            return b"own"

        return cache.cached(template, ignore=["x", "y"])(function)

    for vector in RIVALS:
        echo(vector["other"])
        own, values, key = echo(vector["template"]), vector["values"], vector["key"]
        await cache.set(key, b"other")
        assert await own(*values) == (b"own" if vector["is_taken"] else b"other"), vector
        assert own.key(*values) == key
        assert await own.invalidate(*values)
        assert await own(*values) == b"own"
        assert await cache.get(key) == (None if vector["is_taken"] else b"own"), vector


templates = st.lists(st.sampled_from(["{x}", "{y}", ":", "/", "b"]), min_size=1, max_size=5).map("".join)


@given(st.lists(templates, max_size=8), st.lists(st.tuples(*[st.text("b:/", max_size=3)] * 2), max_size=30))
def test_only_equal_templates_share_a_key(texts: list[str], calls: list[tuple[str, str]]) -> None:
    TEMPLATES.clear()
    owners: dict[str, str] = {}
    for keys in [registered(text) for text in texts]:
        layout = keys.key(("X", "X"), {})
        for call in (keys.call(values, {}) for values in calls):
            assert keys.conflict(call) or owners.setdefault(call.key, layout) == layout


def test_a_template_that_is_unpickled_keeps_its_keys() -> None:
    pickled = pickle.dumps(CallKeys(registered, "user:{template}:email", ()))
    short = registered("user:{x}")
    assert not short.conflict(short.call(["ada:email"], {}))
    pickle.loads(pickled)
    assert short.conflict(short.call(["ada:email"], {}))


def test_templates_that_are_made_from_data_displace_none(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(key_templates, "MAX_BYTES", 5_000)
    registered("user:{x}:email")
    for number in range(20):
        registered(f"user:{number}:orders")
    short = registered("user:{x}")
    shared = [not short.conflict(short.call([name], {})) for name in ("ada:email", "0:orders", "19:orders")]
    assert shared == [False, False, True]
    assert caplog.text.count("too many key templates") == 1


async def test_later_copies_that_enclose_another_value_run_without_the_cache(
    cache: Client, caplog: pytest.LogCaptureFixture
) -> None:
    queries = []

    def repository(tenant: str) -> Any:
        @cache.cached("invoice:{number}")
        async def invoice(number: int) -> tuple[str, int]:
            queries.append(tenant)
            return tenant, number

        return invoice

    for tenant in ["acme", "globex", "initech"] * 2:
        assert await repository(tenant)(7) == (tenant, 7)
    assert queries == ["acme", "globex", "initech", "globex", "initech"]
    [warning] = [message for message in caplog.messages if "encloses" in message]
    assert "ignore=['tenant']" in warning
    assert "globex" not in warning
    assert await repository("globex").invalidate(7)


async def test_ignore_accepts_an_enclosed_variable(cache: Client) -> None:
    def handler(request_id: str, ignored: str = "request_id") -> Any:
        @cache.cached("depth:{number}", ignore=[ignored])
        async def depth(number: int) -> str:
            return await depth(number - 1) if number else request_id

        return depth

    assert [await handler(each)(1) for each in "ab"] == ["a", "a"]
    with pytest.raises(ValueError, match="request_ID"):
        handler("c", "request_ID")


async def test_a_call_without_the_cache_still_needs_a_permit(start: Start, connect: Connect) -> None:
    cache = await connect(await start(max_concurrent_loads=1))
    began, may_end = asyncio.Event(), asyncio.Event()

    async def query(name: str) -> bytes:
        began.set()
        await may_end.wait()
        return name.encode()

    cache.cached("user:{name}:email")(query)
    user = cache.cached("user:{name}", wait=0.01)(query)
    first = asyncio.create_task(user("ada:email"))
    await began.wait()
    with pytest.raises(OriginBusy):
        await user("bob:email")
    may_end.set()
    assert await first == b"ada:email"


def directly(value: Any) -> Any:
    return lambda: value


def in_a_helper(value: Any) -> Any:
    helper = directly(value)
    return lambda: helper()


def in_a_default(value: Any) -> Any:
    def helper(given: Any = value) -> Any: ...

    return lambda: helper()


def in_a_decorator(value: Any) -> Any:
    return wraps(registered)(directly(value))


def in_a_tuple(value: Any) -> Any:
    return directly((object(), frozenset([value])))


def in_a_partial(value: Any) -> Any:
    return partial(registered, value)


@pytest.mark.parametrize(
    "enclose", [directly, in_a_helper, in_a_default, in_a_decorator, in_a_tuple, in_a_partial]
)
def test_scalars_are_compared_with_their_types(enclose: Callable[[Any], Any]) -> None:
    values = [-1, -2, -1.0, "-1", b"-1", None, True, date.min, 10**5_000, object(), float("nan")]
    for number, first in enumerate(values):
        alike = [Closure(enclose(each), str(number), ()).is_like_first() for each in (first, *values)]
        assert alike == [True, *(each is first for each in values)]


def test_a_variable_that_is_assigned_after_the_decoration_counts() -> None:
    def handler(given: int) -> bool:
        user_id = None
        closure = Closure(lambda: (user_id, late), "orders", ())
        user_id, late = given, 0
        return closure.is_like_first()

    assert [handler(1), handler(2), handler(1)] == [True, False, True]


def test_handles_and_counters_are_not_compared() -> None:
    queries = 0

    def handler(connection: object) -> bool:
        def query() -> object:
            nonlocal queries
            queries += 1
            return connection

        query()
        return Closure(query, "orders", ()).is_like_first()

    assert [handler(object()), handler([1]), handler({})] == [True] * 3


def test_a_function_in_use_outlasts_a_flood_of_templates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(closures, "MAX_FUNCTIONS", 3)
    for user in range(10):
        assert Closure(directly(user), f"orders:{user}", ()).is_like_first()
        assert Closure(directly(user), "orders", ()).is_like_first() == (user == 0)
    assert len(closures.FIRST_COPIES) == 3
