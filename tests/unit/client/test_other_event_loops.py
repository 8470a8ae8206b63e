"""Trio and Curio step through coroutines while no asyncio loop runs. So do these tests."""

from collections.abc import Callable
from typing import Any

import pytest

from cacheservice import Client, SyncClient
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.fastapi import ResponseCache
from tests.unit.contrib.conftest import NOBODY


async def nothing(*_: object) -> Any:
    pass


CALLS: dict[str, Callable[[Client], Any]] = {
    "get": lambda cache: cache.get("k"),
    "set": lambda cache: cache.set("k", b""),
    "get_many": lambda cache: cache.get_many(["k"]),
    "get_or_load": lambda cache: cache.get_or_load("k", nothing),
    "write_through": lambda cache: cache.write_through("k", b"", nothing),
    "write_behind": lambda cache: cache.write_behind(nothing).set("k", b""),
    "invalidate_tag": lambda cache: cache.invalidate_tag("t"),
    "publish": lambda cache: cache.publish("t", b""),
    "subscribe": lambda cache: cache.subscribe("t").__aenter__(),
    "lock": lambda cache: cache.lock("k").__aenter__(),
    "pop": lambda cache: cache.list("k").pop(),
    "scan": lambda cache: anext(aiter(cache.scan())),
    "sql": lambda cache: cache.sql("SELECT 1"),
    "close": lambda cache: cache.close(),
    "acall": lambda _: SyncClient(NOBODY).acall(nothing),
    "django": lambda _: CacheServiceCache(NOBODY, {}).aget("k"),
    "responses": lambda _: ResponseCache(NOBODY).invalidate("/"),
}


@pytest.mark.parametrize("name", CALLS)
def test_the_error_says_what_to_do(name: str) -> None:
    with pytest.raises(RuntimeError, match=r"Trio and Curio are not supported.*SyncClient"):
        CALLS[name](Client(NOBODY)).send(None)
