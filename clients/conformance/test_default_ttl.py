"""A loaded value for which nobody has set a time to live gets about a day."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.testing import LocalCluster
from clients.conformance.adapter import Adapter, CallError
from clients.conformance.stored import HOUR_MS, until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

HOUR = HOUR_MS / 1_000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    namespaces = {"kept": {"default_ttl_seconds": 0}, "brief": {"default_ttl_seconds": HOUR}}
    async with LocalCluster(2, namespaces=namespaces) as cluster:
        yield cluster


async def hours_of_loaded(client: Adapter, raw: Client, key: str, **options: Any) -> float | None:
    call = client("get_or_load", key=key, **options)
    await client.finish_load(value=1)
    await call
    await until_stored(raw, key, "HIT")
    ttl = (await raw.lookup(key)).ttl
    return None if ttl is None else round(ttl / HOUR, 1)


async def test_only_a_loaded_value_without_a_time_to_live_gets_a_day(
    client: Adapter, raw: Client, key: str
) -> None:
    assert 21.5 <= (await hours_of_loaded(client, raw, key) or 0) <= 24
    assert await hours_of_loaded(client, raw, f"{key}:own", ttl_ms=48 * HOUR_MS) == 48
    assert await hours_of_loaded(client, raw, f"brief:{key}") == 1
    assert await hours_of_loaded(client, raw, f"kept:{key}") is None
    await client("set", key=key, value=2)
    assert (await raw.lookup(key)).ttl is None


async def test_a_time_to_live_of_0_is_refused_or_leaves_it_to_the_namespace(
    client: Adapter, raw: Client, key: str
) -> None:
    if client.language in ("python", "typescript"):
        with pytest.raises(CallError, match="INVALID_ARGUMENT"):
            await client("get_or_load", key=key, ttl_ms=0)
    else:
        assert await hours_of_loaded(client, raw, key, ttl_ms=0) is None
        assert await hours_of_loaded(client, raw, f"brief:{key}", ttl_ms=0) == 1
