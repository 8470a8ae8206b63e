"""A caller that waits for a load must not get a value that was replaced before it came."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from cacheservice import Client, JsonCodec
from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading.backend import FillOutcome, ValueBackend
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.errors import EntryTooLarge, Unavailable
from cacheservice.v1 import cache_pb2 as pb
from tests.unit.client.conftest import Connect, Start


@pytest.mark.parametrize("delayed", ["poll", "fill"])
async def test_a_late_waiter_reads_again(delayed: str) -> None:
    executed, arrives, stored = asyncio.Event(), asyncio.Event(), b"old"

    async def poll(*_: object) -> LeasedRead:
        found = LeasedRead(stored, True)
        executed.set()
        await arrives.wait()
        return found

    async def fill(*_: object) -> list[FillOutcome]:
        await poll()
        return [FillOutcome.STORED]

    flight = SingleFlight(Mock(wait=poll, store=fill), Mock(is_enabled=False))
    async with asyncio.TaskGroup() as tasks:
        if delayed == "poll":
            tasks.create_task(flight.wait("k", None))
        else:
            leased = await flight.acquire(["k"], {"k": LeasedRead(None, False, token=b"t", lease_ms=60_000)})
            tasks.create_task(flight.finish([(leased.loads[0], stored, True)], Mock()))
        await executed.wait()
        stored = b"new"
        late = tasks.create_task(flight.wait("k", None))
        arrives.set()
    await flight.close()
    assert late.result() == b"new"


@pytest.mark.parametrize(
    ("fill", "expected"),
    [
        (pb.SetResponse(outcome=pb.SET_OUTCOME_STORED), b"loaded"),
        (pb.SetResponse(reason=pb.NOT_STORED_REASON_NO_TTL), b"loaded"),
        (pb.SetResponse(reason=pb.NOT_STORED_REASON_LEASE_UNKNOWN), b"new"),
        (Unavailable("no response"), b"new"),
        (EntryTooLarge("no room"), b"new"),
        pytest.param(None, b"new", id="begun in an outage"),
    ],
)
async def test_a_waiter_shares_only_a_load_that_a_node_has_confirmed(fill: object, expected: bytes) -> None:
    poll = AsyncMock(return_value=pb.GetResponse(outcome=pb.GET_OUTCOME_HIT, value=b"new"))
    execute = AsyncMock(side_effect=[fill, pb.ReleaseLeaseResponse()])
    flight = SingleFlight(ValueBackend(Mock(), Mock(), poll, execute), Mock(is_enabled=False))
    reads = {} if fill is None else {"k": LeasedRead(None, False, token=b"t", lease_ms=60_000)}
    first = await flight.acquire(["k"], reads)
    assert (await flight.acquire(["k"], {"k": LeasedRead(None, False)})).awaited == ["k"]
    late, _ = await asyncio.gather(
        flight.wait("k", None), flight.finish([(first.loads[0], b"loaded", True)], CachingOptions())
    )
    await flight.close()
    assert late == expected


@pytest.mark.parametrize("reason", ["rejected", "undecodable"])
async def test_a_value_that_is_not_cached_goes_only_to_earlier_callers(
    reason: str, start: Start, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = await start()
    cache: Client[Any] = await connect(address, codec=JsonCodec())
    other = await connect(address)
    rows, has_read, may_return = ["old", "new"], asyncio.Event(), asyncio.Event()

    async def load(_: str) -> str:
        row = rows.pop(0)
        has_read.set()
        await may_return.wait()
        return row

    if reason == "undecodable":
        await other.set("k", b"{old")
        monkeypatch.setattr(cache.read_through, "_remove", AsyncMock())  # As if it were written again.
    get = partial(cache.get_or_load, "k", load, tags=["t"], cache_if=lambda _: reason != "rejected")
    first = asyncio.create_task(get())
    await has_read.wait()
    await (other.invalidate_tag("t") if reason == "rejected" else other.set("k", b"{new"))
    late = await cache.read_through.begin(["k"])
    assert late.awaited == ["k"]
    asyncio.get_running_loop().call_soon(may_return.set)  # Once the late caller waits.
    inherited = await cache.read_through.wait(late, None)
    assert (await first, late.found, len(inherited)) == ("old", {}, 1)


async def test_waiters_send_no_long_poll_to_a_node_that_has_left_a_fill_unanswered() -> None:
    silent = Mock(wait=AsyncMock(side_effect=Unavailable("")), store=AsyncMock(side_effect=Unavailable("")))
    flight = SingleFlight(silent, Mock(is_enabled=False))
    first = await flight.acquire(["k"], {"k": LeasedRead(None, False, token=b"t", lease_ms=60_000)})
    await asyncio.gather(
        flight.wait("k", None), flight.finish([(first.loads[0], b"v", True)], CachingOptions())
    )
    await flight.close()
    assert silent.wait.call_args.args[1] < 0.1
