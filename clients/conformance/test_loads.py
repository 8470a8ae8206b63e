"""Scenarios of read-through loading on a healthy cluster."""

import asyncio
import random
from itertools import product

import pytest

from cacheservice import Client
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.testing import LocalCluster
from cacheservice.v1.cache_pb2 import ERROR_KIND_OUTAGE
from clients.conformance.adapter import WAIT_SECONDS, Adapter, CallError, polling
from clients.conformance.stored import HOUR_MS, ask_for_lease, cause_of_miss, take_lease, until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


async def test_languages_share_a_cached_absence(clients: list[Adapter], raw: Client, key: str) -> None:
    for loader in clients:
        call = loader("get_or_load", key=key, ttl_ms=1, absent_ttl_ms=HOUR_MS)
        await loader.finish_load(value=None)
        assert await call is None
        await until_stored(raw, key, "ABSENT")
        for reader, operation in product(clients, ["get", "get_or_load"]):
            assert await reader(operation, key=key) is None
        await raw.delete(key)


async def test_an_undecodable_value_is_loaded_again(client: Adapter, raw: Client, key: str) -> None:
    await raw.set(key, b"no JSON")
    call = client("get_or_load", key=key)
    load = await client.next_load()
    assert await cause_of_miss(raw, key) == "undecodable"
    await client("loaded", call=load, value=1)
    assert await call == 1
    await until_stored(raw, key, "HIT", b"1")


async def test_a_loader_learns_of_a_recent_change(client: Adapter, key: str) -> None:
    for name in (f"settling:{key}", key):
        await client("delete", key=name)
        call = client("get_or_load", key=name)
        await client.finish_load(value=1)
        assert (await call, client.recently_changed) == (1, name != key)


async def test_300_callers_share_a_load(clients: list[Adapter], key: str) -> None:
    for holder in clients:
        calls = [holder("get_or_load", key=f"{key}:{holder}")]
        load = await holder.next_load()
        calls += [each("get_or_load", key=f"{key}:{holder}") for each in (clients * 300)[1:300]]
        await asyncio.gather(*(each("get", key=f"{key}:{holder}") for each in clients))
        await holder("loaded", call=load, value=holder.language)
        assert await asyncio.gather(*calls) == [holder.language] * 300


async def test_a_lease_is_renewed(clients: list[Adapter], raw: Client) -> None:
    calls = {holder: holder("get_or_load", key=f"renewed:{holder}") for holder in clients}
    for holder in clients:
        await holder.next_load()
    await take_lease(raw, "renewed:never")
    await take_lease(raw, "renewed:never")  # So a lease that began after theirs has expired.
    for holder, call in calls.items():
        assert not (await ask_for_lease(raw, f"renewed:{holder}", exclusive=True)).lease_token, holder
        await holder("loaded", call=call.id, value=1)
        assert await call == 1


@pytest.mark.parametrize(
    ("outcome", "result"), [({"value": 2}, 2), ({"error": "no database", "error_kind": "timeout"}, 1)]
)
async def test_one_caller_refreshes_within_its_call(
    client: Adapter, raw: Client, key: str, outcome: dict[str, object], result: int
) -> None:
    await client("set", key=key, value=1, ttl_ms=1, stale_ms=HOUR_MS)
    await until_stored(raw, key, "STALE")
    refreshing = client("get_or_load", key=key)
    load = await client.next_load()
    assert [await client("get_or_load", key=key) for _ in range(3)] == [1, 1, 1]
    assert not refreshing.done()
    await client("loaded", call=load, **outcome)
    assert await refreshing == result


async def test_no_caller_waits_for_a_refresh_in_the_background(
    client: Adapter, raw: Client, key: str
) -> None:
    await client("set", key=key, value=1, ttl_ms=1, stale_ms=HOUR_MS)
    await until_stored(raw, key, "STALE")
    assert [await client("get_or_load", key=key, tags=[key], background=True) for _ in range(3)] == [1, 1, 1]
    await client.finish_load(value=2)
    await until_stored(raw, key, "HIT", b"2")
    assert await client("invalidate_tag", tag=key) == 1


async def test_a_failed_load_falls_back_to_the_old_value(client: Adapter, raw: Client, key: str) -> None:
    for outcome in ({"value": 1}, {"error": "no database", "error_kind": "connection"}):
        await until_stored(raw, key, "MISS")
        call = client("get_or_load", key=key, ttl_ms=1, stale_if_error_ms=HOUR_MS)
        await client.finish_load(**outcome)
        assert await call == 1


async def test_a_failed_load_is_reported_to_others(client: Adapter, raw: Client, key: str) -> None:
    key = f"slow:{key}"
    call = client("get_or_load", key=key)
    await client.finish_load(error="世" * 1_000)  # More than a node accepts.
    with pytest.raises(CallError, match="LOADER_ERROR"):
        await call
    # Loads are only paused if the client has reported the first of two slow failures.
    second = pb.ReleaseLeaseRequest(
        key=key, lease_token=await take_lease(raw, key), error="no database", error_kind=ERROR_KIND_OUTAGE
    )
    await raw.nodes.at(raw.nodes.targets[0]).driver.ReleaseLease(second)
    with pytest.raises(CallError, match=r"LOAD_FAILED.*no database"):
        await client("get_or_load", key=key)


@pytest.mark.parametrize(("operation", "argument"), [("delete", "key"), ("invalidate_tag", "tag")])
async def test_a_load_from_before_an_invalidation_is_neither_shared_nor_cached(
    client: Adapter, raw: Client, key: str, operation: str, argument: str
) -> None:
    before = client("get_or_load", key=key, tags=[key])
    load = await client.next_load()
    await client(operation, **{argument: key})
    after = client("get_or_load", key=key, tags=[key])
    await client("get", key=key)  # Gives `after` time to join the load, wrongly.
    await client("loaded", call=load, value=1)
    await client.finish_load(value=2)
    assert await after == 2
    assert await before in (1, 2)
    await until_stored(raw, key, "HIT", b"2")


async def test_a_cancelled_caller_does_not_fail_the_others(client: Adapter, raw: Client, key: str) -> None:
    await take_lease(raw, key)
    first, second = client("get_or_load", key=key), client("get_or_load", key=key)
    await client("get", key=key)
    await client("cancel", call=first.id)
    with pytest.raises(CallError, match="CANCELLED"):
        await first
    await raw.set(key, b"1")
    assert await second == 1


@pytest.mark.parametrize("late", [{"value": 1}, {"error": "the session is closed"}], ids=["value", "error"])
async def test_a_cancelled_callers_loader_is_stopped_and_a_waiter_runs_its_own(
    client: Adapter, raw: Client, key: str, late: dict[str, object]
) -> None:
    first = client("get_or_load", key=key)
    await client.next_load()
    second = client("get_or_load", key=key)
    await client("get", key=key)
    await client("cancel", call=first.id)
    assert await asyncio.wait_for(client.stops.get(), WAIT_SECONDS) == first.id
    await client("loaded", call=first.id, **late)
    assert await client.next_load() == second.id
    with pytest.raises(CallError, match="CANCELLED"):
        await first
    await client("loaded", call=second.id, value=2)
    assert await second == 2
    await until_stored(raw, key, "HIT", b"2")


async def test_a_load_in_the_background_outlives_its_call(client: Adapter, raw: Client, key: str) -> None:
    call = client("get_or_load", key=key, background=True)
    await client.next_load()
    await client("cancel", call=call.id)
    with pytest.raises(CallError, match="CANCELLED"):
        await call
    await client("loaded", call=call.id, value=1)
    await until_stored(raw, key, "HIT", b"1")
    assert client.stops.empty()


async def test_the_failure_of_a_load_in_the_background_counts(client: Adapter, raw: Client, key: str) -> None:
    key = f"slow:{key}"
    call = client("get_or_load", key=key, background=True)
    await client.next_load()
    await client("cancel", call=call.id)
    await asyncio.gather(call, return_exceptions=True)
    await client("loaded", call=call.id, error="no database")
    second = pb.ReleaseLeaseRequest(
        key=key, lease_token=await take_lease(raw, key), error="still none", error_kind=ERROR_KIND_OUTAGE
    )
    await raw.nodes.at(raw.nodes.targets[0]).driver.ReleaseLease(second)
    with pytest.raises(CallError, match="LOAD_FAILED"):  # Only a second failure pauses the loads.
        await client("get_or_load", key=key)


async def test_a_caller_that_tries_again_after_an_error_loads_again(client: Adapter, key: str) -> None:
    failing = client("get_or_load", key=key)
    await client.finish_load(error="no database")
    with pytest.raises(CallError, match="LOADER_ERROR"):
        await failing
    again = client("get_or_load", key=key)
    await client.finish_load(value=1)
    assert await again == 1


async def test_a_loader_that_asks_for_its_own_key_is_reported(client: Adapter, key: str) -> None:
    call = client("get_or_load", key=key)
    await client.finish_load(value=1, nested=key)
    with pytest.raises(CallError, match="RECURSIVE_LOAD"):
        await call


async def test_a_loader_does_not_wait_for_ever_for_another_process(
    clients: list[Adapter], raw: Client, key: str
) -> None:
    """That one may be waiting for this loader's key. All languages at once, because it takes ten seconds."""
    await take_lease(raw, key)
    calls = [each("get_or_load", key=f"{key}:{each}") for each in clients]
    for each in clients:
        await each.finish_load(value=1, nested=key)
    assert await asyncio.gather(*calls) == [1] * len(clients)


async def test_a_value_that_the_cache_does_not_take_is_returned(adapter: Adapter, key: str) -> None:
    value = random.Random(0).randbytes(5_000).hex()
    async with (
        LocalCluster(max_value_bytes=1_024, lease_seconds=3_600) as node,
        adapter.opened(*node.addresses) as client,
    ):
        for _ in range(2):
            call = client("get_or_load", key=key)
            await client.finish_load(value=value)
            assert await call == value


async def test_a_value_too_large_for_a_message_is_the_cause_of_later_misses(
    adapter: Adapter, key: str
) -> None:
    """The node never reads that message, so only the client can tell it."""
    value = random.Random(0).randbytes(200_000).hex()
    async with (
        LocalCluster(max_value_bytes=1_024, max_message_bytes=131_072, lease_seconds=3_600) as node,
        Client(node.addresses, timeout=WAIT_SECONDS) as raw,
        adapter.opened(*node.addresses) as client,
    ):
        call = client("get_or_load", key=key)
        await client.finish_load(value=value)
        assert await call == value
        async for _ in polling():
            if await cause_of_miss(raw, key) == "too_large":
                break
