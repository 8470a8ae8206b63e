"""Scenarios of the verification of hits, on a cluster that verifies all of them."""

import asyncio
import json
import zlib
from collections.abc import AsyncIterator
from itertools import count
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import StatsRequest
from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError, polling
from clients.conformance.stored import HOUR_MS, cause_of_miss, take_lease, until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

VERDICTS = ("current", "stale", "unstable", "unconfirmed")
ROW = {"id": 1, "names": ["Ada"] * 50}
_namespaces = count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(adapters: list[Adapter]) -> AsyncIterator[LocalCluster]:
    async with LocalCluster(
        2,
        lease_seconds=3_600,
        verify=1,
        verify_grace_seconds=0.1,
        verify_loads_per_second=1_000_000,
        namespaces={f"patient-{each}": {"verify_grace_seconds": 3_600} for each in adapters},
    ) as cluster:
        yield cluster


@pytest.fixture
def key() -> str:
    """A key in a namespace of its own, because verdicts are counted by namespace."""
    return f"verified-{next(_namespaces)}:row"


async def read(client: Adapter, key: str, value: Any) -> Any:
    return await result_of(client, client("get_or_load", key=key, absent_ttl_ms=HOUR_MS), value)


async def result_of(client: Adapter, call: Call, value: Any) -> Any:
    """Waits for a call of get_or_load. If its loader is called, that returns the value."""
    load = asyncio.create_task(client.next_load())
    await asyncio.wait((call, load), return_when=asyncio.FIRST_COMPLETED)
    if not load.cancel():
        await client("loaded", call=load.result(), value=value)
    return await call


async def verdicts(raw: Client, key: str) -> set[str]:
    """Returns the verdicts that the nodes have counted in the key's namespace."""
    nodes = await asyncio.gather(
        *(raw.nodes.at(each).admin.Stats(StatsRequest()) for each in raw.nodes.targets)
    )
    rows = [row for node in nodes for row in node.namespaces if key.startswith(f"{row.namespace}:")]
    return {verdict for row in rows for verdict in VERDICTS if getattr(row.verified, verdict)}


async def assert_found_stale(client: Adapter, raw: Client, key: str, cached: Any, origin: Any) -> None:
    async for _ in polling():
        if (result := await read(client, key, value=origin)) != cached:
            break
    assert result == origin
    assert (await raw.lookup(key)).outcome.name == "MISS"
    assert await cause_of_miss(raw, key) == "found_stale"
    assert await verdicts(raw, key) == {"stale"}


@pytest.mark.parametrize(("cached", "origin"), [(1, 2), (1, None), (None, 2)])
async def test_a_forgotten_invalidation_is_found(
    client: Adapter, raw: Client, key: str, cached: int | None, origin: int | None
) -> None:
    assert await read(client, key, value=cached) == cached
    assert await read(client, key, value=origin) == cached  # One difference proves nothing.
    await assert_found_stale(client, raw, key, cached, origin)


async def test_one_language_confirms_what_another_has_found(
    clients: list[Adapter], raw: Client, key: str
) -> None:
    for first, second in zip(clients, clients[1:] + clients[:1], strict=True):
        await raw.set(key, b"1")
        assert await read(first, key, value=2) == 1
        await assert_found_stale(second, raw, key, 1, 2)


async def test_an_invalidation_within_the_grace_time_is_no_staleness(client: Adapter, raw: Client) -> None:
    key = f"patient-{client}:row"
    async for _ in polling():
        await raw.set(key, b"1")
        assert [await read(client, key, value=2) for _ in range(3)] == [1, 1, 1]
        await client("delete", key=key)
        if found := await verdicts(raw, key):
            break
    assert found == {"current"}


async def test_a_value_that_differs_at_each_load_is_left_out(client: Adapter, raw: Client, key: str) -> None:
    await raw.set(key, b"0")
    values = count(1)
    async for _ in polling():
        assert await read(client, key, value=next(values)) == 0
        if found := await verdicts(raw, key):
            break
    assert (found, await raw.get(key)) == ({"unstable"}, b"0")


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        pytest.param(b"1", 1, id="same"),
        pytest.param(None, None, id="absent"),
        pytest.param(json.dumps(ROW, indent=1).encode(), ROW, id="spaces"),
        pytest.param(b'{"b":[2.0],"a":"\\u00e9"}', {"a": "é", "b": [2]}, id="order"),
        pytest.param(b"\xc1CSz" + zlib.compress(json.dumps(ROW).encode(), 9), ROW, id="compressed"),
    ],
)
async def test_an_equal_value_is_current(
    client: Adapter, raw: Client, key: str, stored: bytes | None, value: Any
) -> None:
    if stored is not None:
        await raw.set(key, stored)
    async for _ in polling():
        assert await read(client, key, value=value) == value
        if found := await verdicts(raw, key):
            break
    assert (found, await raw.get(key)) == ({"current"}, stored)


async def test_a_failing_loader_leaves_the_hit_a_hit(client: Adapter, raw: Client, key: str) -> None:
    await raw.set(key, b"1")
    call = client("get_or_load", key=key)
    await client.finish_load(error="no database")
    assert (await call, await raw.get(key), await verdicts(raw, key)) == (1, b"1", set())


async def test_a_cancelled_verification_is_stopped(client: Adapter, raw: Client, key: str) -> None:
    await raw.set(key, b"1")
    call = client("get_or_load", key=key)
    await client.next_load()
    await client("cancel", call=call.id)
    assert await asyncio.wait_for(client.stops.get(), WAIT_SECONDS) == call.id
    await client("loaded", call=call.id, value=2)
    if client.language in ("python", "java"):
        # A task must not swallow its cancellation, and Java's adapter answers as a gRPC handler does.
        with pytest.raises(CallError, match="CANCELLED"):
            await call
    else:
        assert await call == 1
    await assert_found_stale(client, raw, key, 1, 3)


async def test_no_caller_waits_for_a_verification_in_the_background(
    client: Adapter, raw: Client, key: str
) -> None:
    await raw.set(key, b"1")
    assert await client("get_or_load", key=key, background=True) == 1
    await client.finish_load(value=2)
    await assert_found_stale(client, raw, key, 1, 2)


async def test_no_other_caller_gets_the_value_of_a_verification(
    client: Adapter, raw: Client, key: str
) -> None:
    await raw.set(key, b"1")
    verifying = client("get_or_load", key=key)
    load = await client.next_load()
    assert await read(client, key, value=2) == 1
    await raw.delete(key)
    await take_lease(raw, key)
    waiting = client("get_or_load", key=key)
    await client("get", key=key)  # Gives `waiting` time to join the load, wrongly.
    await client("loaded", call=load, value=2)
    assert await verifying == 1
    await raw.set(key, b"3")
    assert await result_of(client, waiting, 4) == 3


async def test_an_undecodable_value_is_replaced_and_not_verified(
    client: Adapter, raw: Client, key: str
) -> None:
    await raw.set(key, b"no JSON")
    call = client("get_or_load", key=key)
    await client.finish_load(value=1)
    assert await call == 1
    await until_stored(raw, key, "HIT", b"1")
    assert not await verdicts(raw, key)
