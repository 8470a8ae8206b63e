"""A caller that waits for a load must not get a value that was replaced before it came."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from cacheservice import Client, JsonCodec
from cacheservice.errors import Unavailable
from tests.unit.client.conftest import Connect
from tests.unit.client.internals import load_backend_of
from tests.unit.client.origin import Origin, waiting_calls
from tests.waiting import until


@pytest.mark.parametrize("delayed", ["poll", "store"])
async def test_a_late_caller_does_not_share_a_delayed_response(
    delayed: str, cache: Client, address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, origin, waiting = await connect(address), Origin(k=b"old"), waiting_calls(monkeypatch)
    backend = load_backend_of(cache)
    send, executed, arrives = getattr(backend, delayed), asyncio.Event(), asyncio.Event()

    async def delay(*arguments: Any, **options: Any) -> Any:
        response = await send(*arguments, **options)
        executed.set()
        await arrives.wait()
        return response

    monkeypatch.setattr(backend, delayed, delay)
    origin.may_go_on.clear()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task((other if delayed == "poll" else cache).get_or_load("k", origin.load))
        await origin.has_been_called(1)
        # A real node would give the late caller another ticket, which protects it once more.
        monkeypatch.setattr(backend, "read", AsyncMock(return_value=await backend.read("k")))
        early = tasks.create_task(cache.get_or_load("k", origin.load))
        await until(lambda: waiting)
        origin.may_go_on.set()
        await executed.wait()
        await other.set("k", b"new")
        late = tasks.create_task(cache.get_or_load("k", origin.load))
        await until(lambda: len(waiting) == 2)
        arrives.set()
    assert (early.result(), late.result()) == (b"old", b"new")


@pytest.mark.parametrize("reason", ["invalidated", "rejected", "undecodable", "unanswered"])
async def test_a_value_that_is_not_cached_goes_only_to_earlier_callers(
    reason: str, address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache: Client[Any] = await connect(address, codec=JsonCodec())
    other, waiting, backend = (
        await connect(address),
        waiting_calls(monkeypatch),
        load_backend_of(cache),
    )
    rows, may_return = ["old", "new"], asyncio.Event()

    async def load(_: str) -> str:
        row = rows.pop(0)
        await may_return.wait()
        return row

    def get() -> asyncio.Task[Any]:
        return asyncio.create_task(
            cache.get_or_load("k", load, tags=["t"], cache_if=lambda _: reason != "rejected")
        )

    if reason == "undecodable":
        await other.set("k", b"{old")
        monkeypatch.setattr(backend, "remove_undecodable", AsyncMock())  # As if it were written again.
    elif reason == "unanswered":
        monkeypatch.setattr(backend, "store", AsyncMock(return_value=[Unavailable("no response")]))
    calls = [get(), get()]
    await until(lambda: waiting)
    await other.invalidate_tag("t")
    calls.append(get())
    await until(lambda: len(waiting) == 2)
    may_return.set()
    assert await asyncio.gather(*calls) == ["old", "old", "new"]
