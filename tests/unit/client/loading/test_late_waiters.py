"""A caller that waits for a load must not get a value that was replaced before it came."""

import asyncio
from unittest.mock import Mock

import pytest

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading.leases import LeaseKeeper
from cacheservice.client.loading.single_flight import SingleFlight


@pytest.mark.parametrize("delayed", ["poll", "fill"])
async def test_a_late_waiter_reads_again(delayed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    executed, arrives, stored = asyncio.Event(), asyncio.Event(), b"old"

    async def poll(*_: object) -> LeasedRead:
        found = LeasedRead(stored, True)
        executed.set()
        await arrives.wait()
        return found

    async def fill(*_: object) -> set[str]:
        await poll()
        return set()

    monkeypatch.setattr(LeaseKeeper, "fill", fill)
    flight = SingleFlight(Mock(wait=poll), Mock(is_enabled=False))
    async with asyncio.TaskGroup() as tasks:
        if delayed == "poll":
            tasks.create_task(flight.wait("k", None))
        else:
            leased = await flight.acquire(["k"], {"k": LeasedRead(None, False, token=b"t", lease_ms=60_000)})
            tasks.create_task(flight.finish(leased.loads, [stored], Mock(), [True]))
        await executed.wait()
        stored = b"new"
        late = tasks.create_task(flight.wait("k", None))
        arrives.set()
    await flight.close()
    assert late.result() == b"new"
