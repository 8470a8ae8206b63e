"""The steps of the scenarios in which loads compete for permits."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError

_numbers = count()


def new_key(namespace: str) -> str:
    return f"{namespace}:{next(_numbers)}"


async def in_each(clients: list[Adapter], play: Callable[..., Awaitable[None]], *arguments: Any) -> None:
    """Plays a scenario with all clients at once, and lets each end even if another fails."""
    for error in await asyncio.gather(*(play(each, *arguments) for each in clients), return_exceptions=True):
        if error is not None:
            raise error


async def begin(client: Adapter, namespace: str, loads: int) -> list[Call]:
    """Returns calls whose loaders are all running."""
    calls = [client("get_or_load", key=new_key(namespace)) for _ in range(loads)]
    assert {await client.next_load() for _ in calls} == {call.id for call in calls}
    return calls


async def load(client: Adapter, key: str, **options: Any) -> Call:
    call = client("get_or_load", key=key, **options)
    assert await client.next_load() == call.id
    return call


async def leave(client: Adapter, calls: list[Call]) -> None:
    """Cancels the calls. Their loaders go on."""
    await asyncio.gather(*(client("cancel", call=call.id) for call in calls))
    async with asyncio.timeout(WAIT_SECONDS):
        assert {await client.stops.get() for _ in calls} == {call.id for call in calls}


async def end(client: Adapter, calls: list[Call], **outcome: Any) -> None:
    await asyncio.gather(*(client("loaded", call=call.id, **outcome) for call in calls))
    await asyncio.gather(*calls, return_exceptions=True)


async def assert_queued(
    client: Adapter, namespace: str, why: str, limit: str = "wait_ms", reason: str = "ORIGIN_BUSY"
) -> None:
    for doublings in range(7):  # A caller may give up before it has learnt why.
        with pytest.raises(CallError) as error:
            await client("get_or_load", key=new_key(namespace), **{limit: 50 << doublings})
        assert client.loads.empty(), client
        if why in str(error.value):
            assert error.match(reason)
            return
    raise error.value
