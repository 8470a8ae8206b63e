"""Scenarios of clients with tenants. Keys and tags under `plan:` are shared."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import cycle, product

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.client.keys.tenants import Scope
from cacheservice.testing import LocalCluster
from clients.conformance.adapter import Adapter, CallError, polling
from clients.conformance.stored import HOUR_MS, until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

TENANTS = {"shared": ["plan:"]}


@pytest_asyncio.fixture(loop_scope="module")
async def client(adapter: Adapter, cluster: LocalCluster) -> AsyncIterator[Adapter]:
    async with adapter.opened(cluster.addresses[0], tenants=TENANTS):
        yield adapter


@pytest_asyncio.fixture(loop_scope="module")
async def clients(adapters: list[Adapter], cluster: LocalCluster) -> AsyncIterator[list[Adapter]]:
    async with AsyncExitStack() as stack:
        opened = [each.opened(cluster.addresses[0], tenants=TENANTS) for each in adapters]
        yield [await stack.enter_async_context(each) for each in opened]


@pytest.fixture
def a() -> str:
    """A tenant that no other scenario uses."""
    return secrets.token_hex(4)


async def test_languages_agree_on_names_that_try_to_be_another_tenants(
    clients: list[Adapter], a: str
) -> None:
    tenants = [a, f"{a}:x", f"{a}%3Ax", f"{{{a}}}", f"{a}@t={a}", f"{a} é"]
    keys = ["n:1", "n:x:1", f"n:@t={a}:1", "n", f"n@t={a}", ":n", "n:", "n:{1}"]
    pairs = list(product(tenants, keys))
    await asyncio.gather(
        *(c("set", tenant=t, key=k, value=[t, k]) for c, (t, k) in zip(cycle(clients), pairs))
    )
    for client in clients:
        found = await asyncio.gather(*(client("get", tenant=t, key=k) for t, k in pairs))
        assert found == [list(each) for each in pairs]
        found = await asyncio.gather(*(client("get_many", tenant=t, keys=keys) for t in tenants))
        assert found == [{k: [t, k] for k in keys} for t in tenants]


async def test_every_write_stays_within_its_tenant(client: Adapter, raw: Client, a: str, key: str) -> None:
    b, stored = f"{a}b", Scope(a).key(key)
    await client("set", tenant=b, key=key, value=7)
    await client("set_many", tenant=a, values={key: 1})
    assert await client("increment", tenant=a, key=key, delta="1") == "2"
    assert await raw.get(stored) == b"2"
    assert await client("touch", tenant=a, key=key, ttl_ms=HOUR_MS)
    assert await client("lookup", tenant=a, key=key) == "hit"
    assert await client("delete", tenant=a, key=key)
    assert await client("delete_many", tenant=a, keys=[key]) == 0
    assert (await client("rate_limit", tenant=a, key=key, limit=1, period_ms=HOUR_MS))["allowed"]
    assert await client("get", tenant=b, key=key) == 7
    assert (await raw.lookup(Scope(b).key(key))).ttl is None


async def test_concurrent_callers_share_a_load_only_within_their_tenant(
    clients: list[Adapter], a: str, key: str
) -> None:
    tenants = [f"{a}{number}" for number in range(12)]
    holders = list(zip(tenants, cycle(clients)))
    first = [client("get_or_load", tenant=tenant, key=key) for tenant, client in holders]
    for _, client in holders:  # All loads run at the same time.
        await client.next_load()
    others = [(t, c("get_or_load", tenant=t, key=key)) for t, c, _ in product(tenants, clients, range(5))]
    for (tenant, client), call in zip(holders, first, strict=True):
        await client("loaded", call=call.id, value=tenant)
    assert await asyncio.gather(*first) == tenants
    assert [await call for _, call in others] == [tenant for tenant, _ in others]


@pytest.mark.parametrize("how", ["tag", "long tag", "prefix", "part of a namespace", "tenant"])
async def test_an_invalidation_voids_only_its_tenants_entries_and_loads(
    client: Adapter, raw: Client, a: str, key: str, how: str
) -> None:
    b, tag = f"{a}b", key.ljust(128 if how == "long tag" else 0, "x")
    loads = {}
    for tenant in (a, b):
        await client("set", tenant=tenant, key=key, value=tenant, tags=[tag])
        loads[tenant] = client("get_or_load", tenant=tenant, key=f"{key}:loading", tags=[tag])
        await client.next_load()
    if how == "tenant":
        assert await client("invalidate_tenant", name=a) == 1
    elif how.endswith("tag"):
        assert await client("invalidate_tag", tenant=a, tag=tag) == 1
    else:
        assert await client("invalidate_prefix", tenant=a, prefix=key if how == "prefix" else key[:2]) == 1
    for tenant, call in loads.items():
        await client("loaded", call=call.id, value=tenant)
        assert await call == tenant
    await until_stored(raw, Scope(b).key(f"{key}:loading"), "HIT")
    keys = [key, f"{key}:loading"]
    assert await client("get_many", tenant=a, keys=keys) == {}
    assert await client("get_many", tenant=b, keys=keys) == dict.fromkeys(keys, b)


async def test_one_call_removes_a_tenant_from_every_namespace(client: Adapter, a: str) -> None:
    own, others = (
        ["one:1", "two:{1}:x", "three", ":"],
        [f"one:@t={a}:1", f"one:x:@t={a}:1", f"three@t={a}", f"x:y@t={a}"],
    )
    await client("set_many", tenant=a, values=dict.fromkeys([*own, f"plan:{a}"], 1))
    await client("set_many", tenant=f"{a}b", values=dict.fromkeys(own + others, 2))
    assert await client("invalidate_tenant", name=a) == len(own)
    assert await client("get_many", tenant=a, keys=[*own, f"plan:{a}"]) == {f"plan:{a}": 1}
    assert await client("get_many", tenant=f"{a}b", keys=own + others) == dict.fromkeys(own + others, 2)
    with pytest.raises(CallError, match=r"^INVALID_ARGUMENT"):
        await client("invalidate_tenant", name="")


async def test_without_a_tenant_loads_run_uncached_and_writes_fail(
    client: Adapter, raw: Client, key: str
) -> None:
    await raw.set(key, b"0")
    calls = [client("get_or_load", key=key, tags=[key]) for _ in range(3)]
    for _ in calls:
        await client.next_load()
    for call in calls:
        await client("loaded", call=call.id, value=call.id)
        assert await call == call.id
    assert await client("get", key=key) is None
    assert await client("get_many", keys=[key]) == {}
    for call in [
        client("set", key=key, value=1),
        client("set_many", values={key: 1}),
        client("delete", key=key),
        client("delete_many", keys=[key]),
        client("touch", key=key, ttl_ms=1),
        client("increment", key=key, delta="1"),
        client("invalidate_tag", tag=key),
        client("invalidate_prefix", prefix=key),
    ]:
        with pytest.raises(CallError, match=r"^INVALID_ARGUMENT.*tenant"):
            await call
    assert [(entry.key, entry.value) async for entry in raw.scan(key, values=True)] == [(key, b"0")]


async def test_shared_names_belong_to_no_tenant(client: Adapter, raw: Client, a: str, key: str) -> None:
    plan = f"plan:{a}"
    await client("set", key=plan, value=1, tags=[plan])
    assert (await raw.get(plan), await client("get", tenant=a, key=plan)) == (b"1", 1)
    for tenant in (a, f"{a}b"):
        await client("set", tenant=tenant, key=key, value=1, tags=[plan])
    assert await client("invalidate_tag", tag=plan) == 3
    for refused in [
        client("set", tenant=a, key=plan, value=1, tags=[key]),
        client("set", key=f"plan:@t={a}:1", value=1),
        client("set", tenant=a, key="", value=1),
        client("invalidate_tag", tenant=a, tag=""),
        client("invalidate_prefix", tenant=a, prefix=""),
        client("set", tenant="x" * 129, key=key, value=1),
    ]:
        with pytest.raises(CallError, match=r"^INVALID_ARGUMENT"):
            await refused


async def test_locks_keep_their_keys(client: Adapter, raw: Client, a: str, key: str) -> None:
    assert await client("lock", tenant=a, key=key, ttl_ms=HOUR_MS)
    assert await raw.get(key)
    assert await client("lock", key=key, ttl_ms=HOUR_MS) is None
    assert await client("unlock", key=key)
    with pytest.raises(CallError, match=r"^INVALID_ARGUMENT"):
        await client("lock", key=Scope(a).key(key), ttl_ms=HOUR_MS)


async def test_a_tenant_follows_its_load(client: Adapter, raw: Client, a: str, key: str) -> None:
    calls = {t: client("get_or_load", tenant=t, key=key, background=True) for t in (a, f"{a}b")}
    for _ in calls:
        await client.next_load()
    for tenant, call in calls.items():
        await client("cancel", call=call.id)
        await client("loaded", call=call.id, nested=f"{key}:nested", value=tenant)
    await asyncio.gather(*calls.values(), return_exceptions=True)
    for tenant, name in product(calls, [key, f"{key}:nested"]):
        await until_stored(raw, Scope(tenant).key(name), "HIT", f'"{tenant}"'.encode())


@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("value", ["own", None])
async def test_a_result_belongs_to_the_tenant_for_which_its_call_began(
    client: Adapter, raw: Client, a: str, key: str, background: bool, value: str | None
) -> None:
    b, options = f"{a}b", {"background": True} if background else {}
    call = client("get_or_load", tenant=a, key=key, tags=[key], absent_ttl_ms=HOUR_MS, **options)
    await client.next_load()
    await client("loaded", call=call.id, value=value, becomes=b)
    assert await call == value
    await until_stored(raw, Scope(a).key(key), "HIT" if value else "ABSENT")
    assert await client("lookup", tenant=b, key=key) == "miss"
    assert await client("invalidate_tag", tenant=b, tag=key) == 0
    assert await client("invalidate_tag", tenant=a, tag=key) == 1


async def test_a_call_without_a_tenant_stores_nothing_for_one_that_appears(
    client: Adapter, raw: Client, a: str, key: str
) -> None:
    call = client("get_or_load", key=key)
    await client.next_load()
    await client("loaded", call=call.id, value=1, becomes=a)
    assert await call == 1
    assert await raw.get_many([key, Scope(a).key(key)]) == {}


async def test_a_near_cache_keeps_tenants_apart(
    adapter: Adapter, cluster: LocalCluster, a: str, key: str
) -> None:
    option, tenants = {"prefixes": [key[:-1]], "max_bytes": 1 << 20}, [a, f"{a}b"]
    async with adapter.opened(cluster.addresses[0], tenants=TENANTS, near_cache=option) as client:
        for tenant in tenants:
            await client("set", tenant=tenant, key=key, value=tenant)
        async for _ in polling(0.001):
            before = (await client("near_cache"))["hits"]
            assert await asyncio.gather(*(client("get", tenant=t, key=key) for t in tenants)) == tenants
            if (await client("near_cache"))["hits"] == before + 2:
                break
        assert await client("get", key=key) is None
        await client("invalidate_tenant", name=a)
        assert [await client("get", tenant=t, key=key) for t in tenants] == [None, tenants[1]]
