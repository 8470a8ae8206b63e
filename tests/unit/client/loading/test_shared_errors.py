"""One failure that reaches many callers gives each an exception of its own."""

from __future__ import annotations

import asyncio
import json
import threading
import traceback
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import TypeAdapter

from cacheservice.client import Client, SyncClient
from cacheservice.errors import Unavailable
from cacheservice.util.error_copies import copy_error, detached
from tests.unit.client.conftest import Start
from tests.unit.client.origin import all_wait, waiting_calls
from tests.waiting import until

CALLERS = 100
MAX_FRAMES = 25


@pytest.fixture
async def address(start: Start) -> str:
    return await start(slow_failure_seconds=3_600)


class QueryFailed(OSError):
    __slots__ = ("hint", "query")

    def __init__(self, *, query: str) -> None:
        super().__init__(5, f"{query} failed")
        self.query, self.hint = query, None


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


def raised_by(function: Any, *arguments: Any) -> Exception:
    try:
        function(*arguments)
    except Exception as error:
        return error
    raise AssertionError


def frames(error: BaseException | None) -> list[str]:
    return [] if error is None else [frame.name for frame in traceback.extract_tb(error.__traceback__)]


def assert_separate(errors: Iterable[Any], kind: type[Exception]) -> None:
    distinct = {id(error): error for error in errors}
    assert len(distinct) == CALLERS
    for error in distinct.values():
        assert isinstance(error, kind)
        assert max(len(frames(error)), len(frames(error.__context__))) < MAX_FRAMES


@pytest.mark.parametrize(
    "error",
    [
        QueryFailed(query="SELECT"),
        Frozen(code=7),
        KeyError("a"),
        Unavailable("down", node="n1"),
        ExceptionGroup("several", [ValueError(1)]),
        raised_by(open, "/no/such/file"),
        raised_by(json.loads, "{"),
        raised_by(b"\xff".decode),
        raised_by(TypeAdapter(int).validate_python, "x"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_copy_has_all_that_the_error_has(error: Exception) -> None:
    copied = copy_error(error)
    assert copied is not error
    assert (type(copied), str(copied), copied.args) == (type(error), str(error), error.args)
    assert copied.__traceback__ is error.__traceback__
    for name in dir(error):
        if not name.startswith("_") and hasattr(error, name) and not callable(getattr(error, name)):
            assert getattr(copied, name) == getattr(error, name)


def test_notes_are_not_shared_and_a_cycle_of_causes_ends() -> None:
    error = ValueError()
    error.add_note("first")
    error.__cause__ = error
    copy_error(error).add_note("second")
    assert error.__notes__ == ["first"]
    assert isinstance(detached(error), ValueError)


@pytest.mark.slow
@pytest.mark.parametrize("is_collection", [False, True])
async def test_callers_of_a_failed_load(cache: Client, is_collection: bool) -> None:
    may_fail = asyncio.Event()

    async def query(_: str) -> Any:
        await may_fail.wait()
        raise QueryFailed(query="SELECT")

    async def read() -> object:
        return await (cache.hash("a").get_or_load(query) if is_collection else cache.get_or_load("a", query))

    callers = [asyncio.create_task(read()) for _ in range(CALLERS)]
    await all_wait(*callers)
    may_fail.set()
    errors: list[Any] = await asyncio.gather(*callers, return_exceptions=True)
    assert_separate(errors, QueryFailed)
    assert all(error.query == "SELECT" and frames(error)[-1] == "query" for error in errors)


@pytest.mark.slow
async def test_threads_of_a_failed_load(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    may_fail, waiting = threading.Event(), waiting_calls(monkeypatch)

    def query(_: str) -> bytes:
        may_fail.wait()
        raise QueryFailed(query="SELECT")

    cache: Any = SyncClient(address, timeout=60)
    with ThreadPoolExecutor(CALLERS) as pool:
        calls = [asyncio.wrap_future(pool.submit(cache.get_or_load, "a", query)) for _ in range(CALLERS)]
        await until(lambda: len(waiting) == CALLERS - 1)
        await all_wait()
        may_fail.set()
        assert_separate(await asyncio.gather(*calls, return_exceptions=True), QueryFailed)
    await asyncio.to_thread(cache.close)


@pytest.mark.parametrize("method", ["get", "delete", "incr", "set_many", "invalidate_tag"])
async def test_callers_of_a_failed_batch_or_connection(method: str) -> None:
    async with Client("127.0.0.1:1", timeout=60) as cache:
        argument = {"a": b"1"} if method == "set_many" else "a"
        calls = [getattr(cache, method)(argument) for _ in range(CALLERS)]
        assert_separate(await asyncio.gather(*calls, return_exceptions=True), Unavailable)
