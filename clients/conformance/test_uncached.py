"""A client reports each call that runs without the cache, or stores nothing, to the key's primary."""

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import StatsRequest
from cacheservice.v1.explain_pb2 import ExplainRequest
from clients.conformance.adapter import WAIT_SECONDS, Adapter, CallError, polling
from clients.conformance.loads import load
from clients.conformance.stored import until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

TOO_LARGE = secrets.token_hex(2_000)
"""Also when it is compressed."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(2, max_value_bytes=1_024, lease_seconds=3_600) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def client(adapter: Adapter, cluster: LocalCluster) -> AsyncIterator[Adapter]:
    async with adapter.opened(cluster.addresses[0], tenants={"shared": ["shared"]}):
        yield adapter


@pytest.fixture
def own() -> str:
    """A namespace that no other scenario uses, and whose keys need a tenant."""
    return f"own{secrets.token_hex(4)}"


@pytest.fixture
def shared() -> str:
    return f"shared{secrets.token_hex(4)}"


async def reported(raw: Client, namespace: str, **least: int) -> Counter[str]:
    """Waits until the nodes have counted so many calls for each reason, and returns all their counts."""
    async for _ in polling(0.005):
        counts = Counter[str]()
        for address in raw.nodes.targets:
            stats = await raw.nodes.at(address).admin.Stats(StatsRequest(), timeout=WAIT_SECONDS)
            for usage in (each for each in stats.namespaces if each.namespace == namespace):
                counts.update({each.reason: each.calls for each in usage.uncached})
        if counts >= Counter(least):
            break
    return counts


async def last_reason(raw: Client, key: str) -> str:
    explain = raw.nodes.at(raw.nodes.targets[0]).explain
    return (await explain.Explain(ExplainRequest(key=key), timeout=WAIT_SECONDS)).uncached.reason


async def test_a_load_without_a_tenant_is_reported_under_its_own_key(
    client: Adapter, raw: Client, own: str
) -> None:
    call = await load(client, f"{own}:1")
    await client("loaded", call=call.id, value=1)
    assert await call == 1
    assert await reported(raw, own, no_tenant=1) == {"no_tenant": 1}
    assert await last_reason(raw, f"{own}:1") == "no_tenant"


async def test_each_key_of_each_read_without_a_tenant_counts(client: Adapter, raw: Client, own: str) -> None:
    reads = [client("get", key=f"{own}:1") for _ in range(30)]
    await asyncio.gather(*reads, client("get_many", keys=[f"{own}:2", f"{own}:3", "shared:1"]))
    assert await reported(raw, own, no_tenant=32) == {"no_tenant": 32}


@pytest.mark.parametrize("outcome", [{"value": TOO_LARGE}, {"unencodable": True}], ids=["large", "codec"])
async def test_a_value_that_cannot_be_stored_is_reported(
    client: Adapter, raw: Client, shared: str, outcome: dict[str, Any]
) -> None:
    call = await load(client, f"{shared}:1")
    await client("loaded", call=call.id, **outcome)
    await call
    assert await reported(raw, shared, unstorable=1) == {"unstorable": 1}


async def test_a_lost_lease_is_reported_under_the_stored_key(client: Adapter, raw: Client, own: str) -> None:
    call = await load(client, f"{own}:1", tenant="acme")
    await raw.delete(f"{own}:@t=acme:1")
    await client("loaded", call=call.id, value=1)
    assert await call == 1
    assert await reported(raw, own, lost_lease=1) == {"lost_lease": 1}
    assert await last_reason(raw, f"{own}:@t=acme:1") == "lost_lease"


async def test_a_set_that_is_too_large_is_reported_as_a_deletion(
    client: Adapter, raw: Client, shared: str
) -> None:
    await client("set", key=f"{shared}:1", value=1)
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await client("set", key=f"{shared}:1", value=TOO_LARGE)
    assert await client("get", key=f"{shared}:1") is None
    assert await reported(raw, shared, set_became_deletion=1) == {"set_became_deletion": 1}


async def test_fills_hits_failures_and_absences_are_not_reported(
    client: Adapter, raw: Client, own: str
) -> None:
    key = f"{own}:{{one}}"  # All keys have one primary, which gets the last report after any other.
    outcomes: list[dict[str, Any]] = [{"error": "failed"}, {"value": None}]
    for number, outcome in enumerate(outcomes):
        for tenant in ({}, {"tenant": "acme"}):
            call = await load(client, f"{key}:{number}", **tenant)
            await client("loaded", call=call.id, **outcome)
            await asyncio.gather(call, return_exceptions=True)
    call = await load(client, key, tenant="acme")
    await client("loaded", call=call.id, value=1)
    await until_stored(raw, f"{own}:@t=acme:{{one}}", "HIT")
    assert [await call, await client("get_or_load", key=key, tenant="acme")] == [1, 1]

    call = await load(client, f"{key}:last", tenant="acme")
    await client("loaded", call=call.id, unencodable=True)
    await call
    assert await reported(raw, own, unstorable=1) == {"unstorable": 1}
