"""Arguments of collections as people pass them: each works, or the error names it and what it takes."""

import asyncio
import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest

from cacheservice.client import Client, JsonCodec, SyncClient
from cacheservice.errors import InvalidArgument

NOBODY = "127.0.0.1:1"
"""Mistakes are found before anything is sent, and loaders are called without a node, too."""
SEVERAL = r"must be a list, or another iterable, of \w+: \['ada'\], not 'ada'"


def giving(cache: Any, contents: object) -> Callable[[str], Any]:
    """Returns a loader of the kind that this client takes."""

    async def load(_: str) -> object:
        return contents

    return load if isinstance(cache, Client) else lambda _: contents


WRONG_TYPES: list[tuple[str, Callable[[Any], Any]]] = [
    (f"members {SEVERAL}", lambda c: c.unsorted_set("k").contains_many("ada")),
    ("members must be a list, .* of int, not int", lambda c: c.unsorted_set("k", int).contains_many(7)),
    (f"names {SEVERAL}", lambda c: c.hash("k").get_many("ada")),
    (f"tags {SEVERAL}", lambda c: c.list("k").push(1, tags="ada")),
    (f"tags {SEVERAL}", lambda c: c.list("k").get_or_load(giving(c, [1]), tags="ada")),
    (f"a loader's result {SEVERAL}", lambda c: c.unsorted_set("k").get_or_load(giving(c, "ada"))),
    (f"a loader's result {SEVERAL}", lambda c: c.list("k").get_or_load(giving(c, "ada"))),
    ("a loader's result must be a mapping", lambda c: c.hash("k").get_or_load(giving(c, "ada"))),
    ("a loader's result must be a mapping", lambda c: c.sorted_set("k").get_or_load(giving(c, ["a"]))),
    ("scores must be a mapping of members to scores, not list", lambda c: c.sorted_set("k").add(["a"])),
    ("fields must be a mapping of names to values, not list", lambda c: c.hash("k").set([("a", 1)])),
    ("a member must be str, not list", lambda c: c.unsorted_set("k").add(["a"])),
    ("a name must be str, not list", lambda c: c.hash("k").remove(["a"])),
    ("a key must be str, not list", lambda c: c.unsorted_set("k").union(["a"])),
    ("a topic must be str, not list", lambda c: c.publish(["a"], 1)),
    ("member must be a class, such as int, not 'int'", lambda c: c.unsorted_set("k", "int").add(7)),
    ("idempotency_key must be bytes or str, not int", lambda c: c.list("k").push(1, idempotency_key=0)),
    ("a score must be a number, not NoneType", lambda c: c.sorted_set("k").add({"a": None})),
    ("a score must be a number, not str", lambda c: c.sorted_set("k").add({"a": "1"})),
    ("a score must be a number, not datetime", lambda c: c.sorted_set("k").add({"a": datetime.now(UTC)})),
    ("delta must be a number, not NoneType", lambda c: c.sorted_set("k").incr("a", None)),
    ("delta must be int, not float", lambda c: c.hash("k").incr("a", 0.5)),
    ("low must be a number, not str", lambda c: c.sorted_set("k").range_by_score("-inf")),
    ("high must be a number, not timedelta", lambda c: c.sorted_set("k").remove_scores(0, timedelta(1))),
    ("high must be a number, not str", lambda c: c.sorted_set("k").count(0, "+inf")),
    ("first must be int, not float", lambda c: c.list("k").range(1.0)),
    ("first must be int, not NoneType", lambda c: c.list("k").get_or_load(giving(c, [1]), None)),
    ("first must be int, not NoneType", lambda c: c.sorted_set("k").get_or_load(giving(c, {"a": 1}), None)),
    ("count must be int, not NoneType", lambda c: c.sorted_set("k").entries("post:", 0, None)),
    ("a score must be a number, not bool", lambda c: c.sorted_set("k").add({"a": True})),
    ("ttl must be a number of seconds or a timedelta, not bool", lambda c: c.list("k").push(1, ttl=False)),
    ("ttl must be a number of seconds or a timedelta, not str", lambda c: c.list("k").push(1, ttl="")),
    ("count must be int, not bool", lambda c: c.list("k").pop(True)),
]
WRONG_VALUES: list[tuple[str, Callable[[Any], Any]]] = [
    ("a score must be a number, got NaN", lambda c: c.sorted_set("k").add({"a": math.nan})),
    ("delta must be a number that fits a float", lambda c: c.sorted_set("k").incr("a", 10**400)),
    ("a score must be .* without rounding", lambda c: c.sorted_set("k").add({"a": 2**53 + 1})),
    ("a score must be .* without rounding", lambda c: c.sorted_set("k").add({"a": Fraction(1, 3)})),
    ("a score must be .* without rounding", lambda c: c.sorted_set("k").add({"a": Decimal("1e-400")})),
    ("a score must be a number that fits", lambda c: c.sorted_set("k").add({"a": Decimal("1e400")})),
    ("delta must be .* without rounding", lambda c: c.sorted_set("k").incr("a", Decimal(10**23))),
    ("ttl must be above 0", lambda c: c.set("k", 1, ttl=timedelta(0))),
    ("ttl must be above 0", lambda c: c.hash("k").set({"a": 1}, ttl=timedelta(0))),
    ("field_ttl must be above 0", lambda c: c.hash("k").set({"a": 1}, field_ttl=timedelta(0))),
    ("ttl must be a number from 0", lambda c: c.set("k", 1, ttl=Decimal("1e-400"))),
    ("ttl must be above 0, or None", lambda c: c.touch("k", 0)),
    ("low must be a number, got NaN", lambda c: c.sorted_set("k").count(math.nan)),
    ("count must be 1 to 10000, got -1", lambda c: c.sorted_set("k").range(0, -1)),
    ("first must be -?[0-9]+ to", lambda c: c.list("k").range(2**63)),
    ("field_ttl must be a number from 0", lambda c: c.hash("k").set({"a": 1}, field_ttl=math.nan)),
]
MISTAKES = [(TypeError, *each) for each in WRONG_TYPES] + [(InvalidArgument, *each) for each in WRONG_VALUES]


@pytest.mark.parametrize(("kind", "words", "call"), MISTAKES)
async def test_a_mistake_is_named(kind: type[Exception], words: str, call: Callable[[Any], Any]) -> None:
    async with Client(NOBODY, codec=JsonCodec(), routing="proxy") as cache:
        with pytest.raises(kind, match=words):
            await call(cache)
    with SyncClient(NOBODY, codec=JsonCodec(), routing="proxy") as threads, pytest.raises(kind, match=words):
        await asyncio.to_thread(call, threads)


async def test_an_idempotency_key_may_be_text(cache: Client) -> None:
    for name in ("job-7", b"job-7", "job-8"):
        await cache.list("jobs").push(b"done", idempotency_key=name)
    assert await cache.list("jobs").size() == 2


async def test_numbers_of_other_types_and_none_for_what_is_not_given(cache: Any) -> None:
    board = cache.sorted_set("board")
    await board.add({"ada": Decimal("1.5"), "bob": 2}, ttl=timedelta(1), tags=None, idempotency_key=None)
    assert await board.range_by_score(None, Decimal("1.5"), highest_first=None) == [("ada", 1.5)]
    assert await board.count(2, None) == 1
    assert await cache.hash("session").set({"a": b"1"}, field_ttl=timedelta(1), if_absent=None, ttl=None)
    assert await cache.list("recent").push(b"1", at_front=None)


class Position:
    """An integer that is no int, like those of NumPy."""

    def __index__(self) -> int:
        return 1


async def test_positions_may_be_integers_of_other_types(cache: Any) -> None:
    recent = cache.list("recent")
    await recent.push(b"a", b"b", b"c")
    assert await recent.range(Position()) == [b"b", b"c"]
    assert await recent.range(Position(), Position()) == [b"b"]
