"""Scenarios of loading many keys with one query, and of scans."""

import asyncio

import pytest

from cacheservice import Client
from cacheservice.testing import LocalCluster, free_port
from clients.conformance.adapter import Adapter, CallError
from clients.conformance.stored import HOUR_MS, take_lease

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


async def test_one_query_loads_all_missing_keys(client: Adapter, raw: Client, key: str) -> None:
    cached, absent, undecodable, *missing = keys = [f"{key}:{number}" for number in range(200)]
    await client("set", key=cached, value=0)
    await raw.set(undecodable, b"\xff")
    values = dict.fromkeys([undecodable, *missing], 1)
    call = client("get_or_load_many", keys=[*keys, cached, absent], absent_ttl_ms=HOUR_MS, tags=[key])
    await client.finish_load(value=values | {f"{key}:unasked": 2})
    assert sorted(client.asked_keys) == sorted(keys[1:])
    assert await call == await client("get_or_load_many", keys=keys) == {cached: 0} | values
    assert (await client("lookup", key=absent), await client("get", key=f"{key}:unasked")) == ("absent", None)
    assert await client("invalidate_tag", tag=key) == len(keys) - 1
    assert await client("get_or_load_many", keys=[]) == {}


async def test_languages_share_the_loads_of_many_keys(clients: list[Adapter], key: str) -> None:
    for first, second in zip(clients, clients[1:] + clients[:1], strict=True):
        a, b, c = (f"{key}:{first}:{name}" for name in "abc")
        calls = [first("get_or_load_many", keys=[a, b])]
        load = await first.next_load()
        calls += [second("get_or_load_many", keys=[b, c]), second("get_or_load", key=a)]
        await second.finish_load(value={c: 3})  # It must not hold this lease while it waits for the other.
        assert second.asked_keys == [c]
        await first("loaded", call=load, value={a: 1, b: 2})
        assert await asyncio.gather(*calls) == [{a: 1, b: 2}, {b: 2, c: 3}, 1]


async def test_a_key_that_is_deleted_during_the_query_is_not_cached(client: Adapter, key: str) -> None:
    values = {f"{key}:a": 1, f"{key}:b": 2}
    call = client("get_or_load_many", keys=list(values))
    load = await client.next_load()
    await client("delete", key=f"{key}:a")
    await client("loaded", call=load, value=values)
    assert await call == values
    assert await client("get_many", keys=list(values)) == {f"{key}:b": 2}


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["failed", "cancelled"])
async def test_all_leases_are_released_after_a_query_has(
    client: Adapter, raw: Client, key: str, is_cancelled: bool
) -> None:
    keys = [f"{key}:a", f"{key}:b"]
    call = client("get_or_load_many", keys=keys)
    load = await client.next_load()
    if is_cancelled:
        await client("cancel", call=load)
        assert await client.stops.get() == load
    await client("loaded", call=load, error="the origin is down")
    with pytest.raises(CallError, match=r"CANCELLED|LOADER_ERROR: the origin is down"):
        await call
    for each in keys:
        assert await take_lease(raw, each)


async def test_without_nodes_one_query_loads_all_keys(adapter: Adapter, key: str) -> None:
    values = {f"{key}:a": 1, f"{key}:b": 2}
    async with adapter.opened(f"127.0.0.1:{free_port()}", timeout_ms=200) as client:
        call = client("get_or_load_many", keys=list(values))
        await client.finish_load(value=values)
        assert (await call, sorted(client.asked_keys)) == (values, list(values))


async def test_a_scan_describes_entries(client: Adapter, raw: Client, key: str) -> None:
    version = await client("set", key=f"{key}:a", value=[1], ttl_ms=HOUR_MS, tags=["t"])
    await client("sorted_set.add", key=f"{key}:b", scores={"m": 1})
    await raw.set(f"{key}:c", b"\xff")
    call = client("get_or_load", key=f"{key}:d", absent_ttl_ms=HOUR_MS)
    await client.finish_load(value=None)
    await call
    for values in (True, False):
        entries = sorted(await client("scan", prefix=f"{key}:", values=values), key=lambda each: each["key"])
        assert entries[0]["version"] == version
        names = "key", "value", "expires", "tags", "absent", "collection"
        assert [[each[name] for name in names] for each in entries] == [
            [f"{key}:a", [1] if values else None, True, ["t"], False, ""],
            [f"{key}:b", None, False, [], False, "sorted_set"],
            [f"{key}:c", None, False, [], False, ""],
            [f"{key}:d", None, True, [], True, ""],
        ]


async def test_a_scan_goes_beyond_a_page(clients: list[Adapter], raw: Client, key: str) -> None:
    keys = [f"{key}:{number:04}" for number in range(2_100)]
    await raw.set_many(dict.fromkeys(keys, b"1"))
    for client in clients:
        assert sorted(each["key"] for each in await client("scan", prefix=key)) == keys


async def test_many_keys_follow_the_tenant(adapter: Adapter, cluster: LocalCluster, key: str) -> None:
    namespace = key.replace(":", "")
    keys = [f"{namespace}:a", f"{namespace}:b"]
    async with adapter.opened(cluster.addresses[0], tenants={"shared": ["plan:"]}) as client:
        for tenant in ("a", "b", "", ""):
            values = dict.fromkeys(keys, f"of {tenant}")
            call = client("get_or_load_many", keys=keys, tags=["t"], tenant=tenant)
            await client.finish_load(value=values)
            assert (await call, sorted(client.asked_keys)) == (values, keys)
        assert await client("get_or_load_many", keys=keys, tenant="a") == dict.fromkeys(keys, "of a")

        for prefix in (namespace, f"{namespace}:"):
            entries = await client("scan", prefix=prefix, values=True, tenant="b")
            found = sorted([each["key"], each["value"], each["tags"]] for each in entries)
            assert found == [[each, "of b", ["t"]] for each in keys]
            with pytest.raises(CallError, match="INVALID_ARGUMENT"):
                await client("scan", prefix=prefix)
        await client("set", key=f"plan:{key}", value=1)
        assert [each["key"] for each in await client("scan", prefix=f"plan:{key}")] == [f"plan:{key}"]
