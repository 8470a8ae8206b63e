"""What only Python's client does when it verifies hits. clients/conformance has what all three do."""

from __future__ import annotations

import asyncio
import itertools
import pickle
from typing import Any

import pytest

from cacheservice import SyncClient
from cacheservice.client import PickleCodec
from cacheservice.client.loading.verification import compare
from cacheservice.client.values.values import Values
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.testing import wait_until
from tests.unit.client.conftest import Connect, Start


@pytest.fixture
async def address(start: Start) -> str:
    return await start(verify=1, verify_grace_seconds=0.1, verify_loads_per_second=100_000)


class WithoutEquality:
    def __init__(self, text: object) -> None:
        self.text = text


@pytest.mark.parametrize("value", [{"a": 1}, float("nan"), WithoutEquality("a")])
def test_another_encoding_of_a_value_is_no_difference(value: object) -> None:
    values = Values[Any](PickleCodec(), None)
    assert not compare(values, "k", pickle.dumps(value, 2), pickle.dumps(value, 5)).differs
    assert compare(values, "k", pickle.dumps(value), pickle.dumps(WithoutEquality("b"))).differs


class Model(WithoutEquality):
    def __eq__(self, other: object) -> bool:
        return isinstance(other, Model)

    def __hash__(self) -> int:
        return 0


def cycle(**fields: int) -> dict[str, object]:
    value: dict[str, object] = {**fields}
    value["itself"] = value
    return value


@pytest.mark.parametrize(
    ("cached", "loaded", "differs"),
    [
        (Model("a"), Model("b"), True),
        ({Model("a")}, {Model("b")}, True),
        ({Model("a"): 1}, {Model("b"): 1}, True),
        (cycle(a=1, b=2), cycle(b=2, a=1), False),
        ([1], [True], True),
        ({"a": 1, "b": [2.0]}, {"b": [2], "a": 1}, False),
        (Model({0, 8}), Model({8, 0}), False),
    ],
)
def test_values_are_compared_by_their_state(cached: object, loaded: object, differs: bool) -> None:
    one, other = pickle.dumps(cached), pickle.dumps(loaded)
    assert one != other
    assert compare(Values[Any](PickleCodec(), None), "k", one, other).differs == differs


async def test_a_verification_cannot_fail_the_other_keys_of_a_batch(address: str, connect: Connect) -> None:
    client, calls = await connect(address), []
    await client.set("cached", b"old")

    async def load(keys: list[str]) -> dict[str, bytes]:
        calls.append(keys)
        return {key: {"missing": b"new"}[key] for key in keys}

    assert await client.get_or_load_many(["cached", "missing"], load) == {"cached": b"old", "missing": b"new"}
    assert calls == [["missing"], ["cached"]]


async def test_a_cached_function_in_a_thread(address: str, caplog: pytest.LogCaptureFixture) -> None:
    rows: dict[int, Any] = {1: "Ada"}
    tokens = itertools.count()

    def work() -> None:
        with SyncClient(address, timeout=10) as client:

            @client.cached(key="user:{number}", ttl=3_600)
            def name(number: int) -> str:
                found: str = rows[number]
                return found

            @client.cached(key="token", ttl=3_600)
            def token() -> int:
                return next(tokens)

            assert (name(1), token()) == ("Ada", 0)
            rows[1] = object()  # It cannot be encoded.
            assert name(1) == "Ada"
            rows[1] = "Grace"
            wait_until(lambda: token() == 0 and name(1) == "Grace", "the stale entry is found")
            assert token() == 0 < next(tokens) - 1

    await asyncio.to_thread(work)
    assert [each.name for each in caplog.records if "'user:1' is stale" in each.message] == [
        "cacheservice.node.verification.verifier",
        "cacheservice.client.loading.read_through",
    ]


async def test_django_keeps_what_was_counted_since_a_default(address: str) -> None:
    defaults = []

    def default() -> int:
        defaults.append(0)
        return 0

    cache = CacheServiceCache(address, {"OPTIONS": {"timeout": 10}})
    assert await asyncio.to_thread(cache.get_or_set, "visits", default) == 0
    await cache.aincr("visits")
    for _ in range(10):
        assert await asyncio.to_thread(cache.get_or_set, "visits", default) == 1
        assert await cache.aget_or_set("visits", default) == 1
    assert defaults == [0]
