"""Loads whose nodes are too busy for a moment to hear what has become of them."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading import leases, single_flight
from cacheservice.client.loading.backend import ValueBackend
from cacheservice.client.loading.load import CachingOptions, Load
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.errors import Overloaded
from tests.waiting import until


class BusyNode:
    """Refuses calls that it would have to answer soon, and so many of the others."""

    def __init__(self, refusals: int) -> None:
        self.refusals = refusals
        self.requests: list[Any] = []

    async def execute(self, *arguments: Any) -> Any:
        """See backend.Execute."""
        operation, longer = arguments
        if not longer:
            raise Overloaded("busy")
        if self.refusals:
            self.refusals -= 1
            raise Overloaded("still busy")
        self.requests.append(operation.request)
        return operation.rpc.parse_response(b"")


async def never(*_: object) -> Any:
    """Stands for calls that are not made."""
    raise AssertionError


@pytest.fixture(autouse=True)
def _are_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "RETRY_DELAYS_SECONDS", (0.01, 0.01, 0.01))


async def test_a_loaded_value_is_stored_once_the_node_has_time() -> None:
    """Otherwise everybody who asks for it waits until the lease expires."""
    node = BusyNode(refusals=2)
    keeper = leases.LeaseKeeper(ValueBackend(never, never, never, node.execute))
    load = Load("a", b"token", None, asyncio.get_running_loop().create_future(), lambda *_: None)
    await keeper.fill([(load, b"value")], CachingOptions())
    await until(lambda: bool(node.requests))
    assert [(request.value, request.lease_token) for request in node.requests] == [(b"value", b"token")]
    await keeper.close()


async def test_unwanted_leases_are_released_once_the_node_has_time() -> None:
    node = BusyNode(refusals=2)
    keeper = leases.LeaseKeeper(ValueBackend(never, never, never, node.execute))
    tokens = {f"{number}".encode() for number in range(100)}
    for token in tokens:
        keeper.release_lease("a", token)
    await until(lambda: len(node.requests) == len(tokens))
    assert {request.lease_token for request in node.requests} == tokens
    await keeper.close()


async def test_an_error_that_nobody_waits_for_any_more_is_no_defect(caplog: pytest.LogCaptureFixture) -> None:
    gc.collect()  # What earlier tests have left may be logged, too.
    caplog.clear()
    refused = asyncio.Event()

    async def refuse(*_: object) -> Any:
        await refused.wait()
        raise Overloaded("busy")

    async def read(_: str) -> LeasedRead:
        return LeasedRead(None, is_servable=False)

    loads = single_flight.SingleFlight(ValueBackend(read, refuse, refuse, refuse), ClientTelemetry(""))
    await loads.acquire_one("a")
    assert await loads._wait_for_remote("a", 0.01) is None
    refused.set()
    await until(lambda: not loads._waits)
    gc.collect()
    assert caplog.records == []
    await loads.close()
