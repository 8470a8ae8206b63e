"""Scenarios on a healthy cluster: operations, values, loads and locks."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.client.values.values import COMPRESSED
from cacheservice.testing import LocalCluster
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2 import StatsRequest
from clients.conformance.adapter import WAIT_SECONDS, Adapter, CallError, polling
from clients.conformance.write_vectors import JSON_VALUES
from tests.certificates import NAME, Authority, settings_of

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

HOUR_MS = 3_600_000
LEASE_MS = 6_000
"""The length of leases and locks that have to be renewed. All others outlast their scenario."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    namespaces = {"renewed": {"lease_seconds": LEASE_MS / 1_000}, "settling": {"settle_seconds": 600}}
    async with LocalCluster(3, lease_seconds=3_600, retry_seconds=3_600, namespaces=namespaces) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def raw(cluster: LocalCluster) -> AsyncIterator[Client]:
    """The runner's own client, which reads and writes the stored bytes."""
    async with Client(cluster.addresses, timeout=WAIT_SECONDS) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="module")
async def client(adapter: Adapter, cluster: LocalCluster) -> AsyncIterator[Adapter]:
    async with adapter.opened(cluster.addresses[0]):
        yield adapter


@pytest_asyncio.fixture(loop_scope="module")
async def clients(adapters: list[Adapter], cluster: LocalCluster) -> AsyncIterator[list[Adapter]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(each.opened(cluster.addresses[0])) for each in adapters]


async def ask_for_lease(raw: Client, key: str) -> pb.GetResponse:
    request = pb.GetRequest(key=key, lease=pb.LeaseOptions())
    return await raw.nodes.at(raw.nodes.targets[0]).cache.Get(request, timeout=WAIT_SECONDS)


async def take_lease(raw: Client, key: str) -> bytes:
    """Waits until the runner gets the key's lease, and returns its token."""
    async for _ in polling():
        if token := (await ask_for_lease(raw, key)).lease_token:
            break
    return token


async def until_stored(raw: Client, key: str, outcome: str, value: bytes | None = None) -> None:
    async for _ in polling():
        found = await raw.lookup(key)
        if found.outcome.name == outcome and value in (None, found.value):
            break


async def test_set_get_touch_and_delete(client: Adapter, raw: Client, key: str) -> None:
    assert await client("get", key=key) is None
    assert await client("touch", key=key, ttl_ms=HOUR_MS) is False
    version = await client("set", key=key, value="Ada", ttl_ms=HOUR_MS)
    found = await raw.lookup(key)
    assert (found.value, str(found.version)) == (b'"Ada"', version)
    assert found.ttl == pytest.approx(3_600, 0.1)
    assert await client("get", key=key) == "Ada"
    assert await client("touch", key=key, ttl_ms=2 * HOUR_MS) is True
    assert (await raw.lookup(key)).ttl == pytest.approx(7_200, 0.1)
    assert [await client("delete", key=key) for _ in range(2)] == [True, False]


async def test_conditions(client: Adapter, key: str) -> None:
    assert await client("set", key=key, value=0, if_present=True) is None
    first = await client("set", key=key, value=1, if_absent=True)
    assert await client("set", key=key, value=0, if_absent=True) is None
    second = await client("set", key=key, value=2, if_version=first)
    assert await client("set", key=key, value=0, if_version=first) is None
    assert await client("delete", key=key, if_version=first) is False
    assert await client("get", key=key) == 2
    assert await client("delete", key=key, if_version=second) is True


async def test_counters_have_64_bits(client: Adapter, key: str) -> None:
    assert await client("increment", key=key, delta="-2") == "-2"
    assert await client("get", key=key) == -2
    assert await client("increment", key=key, delta=str(2**63 - 1)) == str(2**63 - 3)
    with pytest.raises(CallError, match="COUNTER_OVERFLOW"):
        await client("increment", key=key, delta="3")


async def test_a_bad_call_does_not_fail_its_batch(client: Adapter, key: str) -> None:
    await client("set", key=key, value="Ada")
    calls = [
        (client("get", key=key), "Ada"),
        (client("get", key=""), "INVALID_ARGUMENT"),
        (client("get", key=f"{{{key}}}" + "é" * 512), "INVALID_ARGUMENT"),
        (client("set", key=key, value=1, tags=["a" * 129]), "INVALID_ARGUMENT"),
        (client("set", key=key, value=1, ttl_ms=10**12), "INVALID_ARGUMENT"),
        (client("set_many", values={key: "Ada"}), "None"),
        (client("increment", key=key, delta="1"), "NOT_A_COUNTER"),
        (client("increment", key=f"{{{key}}}", delta="1"), "1"),
    ]
    results = await asyncio.gather(*(call for call, _ in calls), return_exceptions=True)
    assert [str(result).partition(":")[0] for result in results] == [expected for _, expected in calls]


async def test_more_keys_than_fit_in_a_batch(client: Adapter, key: str) -> None:
    values = {f"{key}:{number}": number for number in range(100)}
    keys = [*values, *(f"{{{key}}}{number}" for number in range(10_001))]
    await client("set_many", values=values)
    assert await client("get_many", keys=keys) == values
    assert await client("delete_many", keys=[key, *values]) == len(values)
    assert await client("get_many", keys=[]) == {}


async def test_a_value_above_the_default_limit_of_grpc(client: Adapter, raw: Client, key: str) -> None:
    await raw.set(key, b" " * 5_000_000 + b"1")
    assert await client("get", key=key) == 1


async def test_invalidation(client: Adapter, key: str) -> None:
    await client("set", key=f"{key}:tagged", value=1, tags=["other", key])
    await client("set_many", values={key: 2, f"{key}:a": 3, f"{key}:b": 4})
    assert await client("invalidate_tag", tag=key) == 1
    assert await client("invalidate_prefix", prefix=f"{key}:") == 2
    assert await client("get_many", keys=[key, f"{key}:a", f"{key}:tagged"]) == {key: 2}


@pytest.mark.parametrize("pattern", ["tag", "prefix"])
async def test_gradual_invalidation(client: Adapter, key: str, pattern: str) -> None:
    keys, call, named = [f"{key}:{number}" for number in range(20)], f"invalidate_{pattern}", {pattern: key}
    for each in keys:
        await client("set", key=each, value=1, tags=[key])
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await client(call, over_ms=HOUR_MS + 1, **named)
    assert await client(call, over_ms=HOUR_MS, **named) == 0
    assert len(await client("get_many", keys=keys)) > len(keys) / 2
    await client(call, over_ms=1_000, **named)
    await client("set", key=keys[0], value=2, tags=[key])
    async for _ in polling():
        if await client("get_many", keys=keys) == {keys[0]: 2}:
            break


async def test_calls_go_to_the_primary(client: Adapter, cluster: LocalCluster, raw: Client, key: str) -> None:
    async def forwarded() -> int:
        calls = (raw.nodes.at(address).admin.Stats(StatsRequest()) for address in cluster.addresses)
        return sum(stats.forwarded for stats in await asyncio.gather(*calls))

    async for _ in polling():  # The client may still be learning the ring.
        before = await forwarded()
        await asyncio.gather(*(client("get", key=f"{key}:{number}") for number in range(50)))
        if await forwarded() == before:
            break


async def test_tls_and_tokens(adapter: Adapter, tmp_path: Path) -> None:
    tls, stranger = Authority().issue(tmp_path / "node"), Authority().issue(tmp_path / "stranger")
    access = tmp_path / "access.toml"
    access.write_text(
        f'nodes.certificates = ["{NAME}"]\n[applications.shop]\nread = ["cart:"]\nwrite = ["cart:"]\n'
        f'tokens = ["sha256:{hashlib.sha256(b"test-token").hexdigest()}"]'
    )
    async with LocalCluster(1, access_file=access, tls_client_auth="optional", **settings_of(tls)) as node:
        async with adapter.opened(*node.addresses, ca_file=str(tls.ca), token="test-token") as client:
            assert await client("set", key="cart:1", value=1)
            with pytest.raises(CallError, match="PERMISSION_DENIED"):
                await client("get", key="user:1")
        async with adapter.opened(*node.addresses, ca_file=str(tls.ca), token="other-token") as client:
            with pytest.raises(CallError, match="UNAUTHENTICATED"):
                await client("get", key="cart:1")
        async with adapter.opened(*node.addresses, ca_file=str(stranger.ca), timeout_ms=300) as client:
            with pytest.raises(CallError, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
                await client("get", key="cart:1")


async def test_languages_read_each_others_values(clients: list[Adapter], raw: Client, key: str) -> None:
    values = {f"{key}:é🙂{number}": value for number, value in enumerate(JSON_VALUES)}
    values[key] = random.Random(0).randbytes(50_000).hex()
    for writer in clients:
        await writer("set_many", values=values)
        assert (await raw.get(key, b"")).startswith(COMPRESSED), writer
        for reader in clients:
            assert await reader("get_many", keys=list(values)) == values, (writer, reader)
            assert [await reader("get_or_load", key=each) for each in values] == list(values.values())
        await raw.delete_many(values)


async def test_languages_share_a_cached_absence(clients: list[Adapter], raw: Client, key: str) -> None:
    for loader in clients:
        call = loader("get_or_load", key=key, ttl_ms=1, absent_ttl_ms=HOUR_MS)
        await loader.finish_load(value=None)
        assert await call is None
        await until_stored(raw, key, "ABSENT")
        for reader, operation in product(clients, ["get", "get_or_load"]):
            assert await reader(operation, key=key) is None
        await raw.delete(key)


async def test_languages_share_counters_and_rate_limits(clients: list[Adapter], key: str) -> None:
    counts = await asyncio.gather(*(each("increment", key=key, delta="1") for each in clients * 50))
    assert sorted(map(int, counts)) == list(range(1, len(counts) + 1))
    calls = (each("rate_limit", key=f"{key}:rate", limit=5, period_ms=HOUR_MS) for each in clients * 10)
    allowed = [decision["remaining"] for decision in await asyncio.gather(*calls) if decision["allowed"]]
    assert sorted(allowed) == [0, 1, 2, 3, 4]


async def test_an_undecodable_value_is_loaded_again(client: Adapter, raw: Client, key: str) -> None:
    await raw.set(key, b"no JSON")
    call = client("get_or_load", key=key)
    await client.finish_load(value=1)
    assert await call == 1
    await until_stored(raw, key, "HIT", b"1")


async def test_a_loader_learns_of_a_recent_change(client: Adapter, key: str) -> None:
    for name in (f"settling:{key}", key):
        await client("delete", key=name)
        call = client("get_or_load", key=name)
        await client.finish_load(value=1)
        assert (await call, client.recently_changed) == (1, name != key)


async def test_300_callers_share_a_load_that_outlasts_its_lease(clients: list[Adapter], raw: Client) -> None:
    keys = {holder: f"renewed:{holder}" for holder in clients}
    calls = {holder: [holder("get_or_load", key=keys[holder])] for holder in clients}
    loads = {holder: await holder.next_load() for holder in clients}
    for holder in clients:
        calls[holder] += [each("get_or_load", key=keys[holder]) for each in (clients * 300)[1:300]]
    await take_lease(raw, "renewed:never")
    await take_lease(raw, "renewed:never")  # So a lease that began after theirs has expired.
    for holder in clients:
        assert not (await ask_for_lease(raw, keys[holder])).lease_token, holder
        await holder("loaded", call=loads[holder], value=holder.language)
        assert holder.loads.empty(), holder
        assert await asyncio.gather(*calls[holder]) == [holder.language] * 300


async def test_a_stale_value_is_served_during_its_refresh(client: Adapter, raw: Client, key: str) -> None:
    await client("set", key=key, value=1, ttl_ms=1, stale_ms=HOUR_MS)
    await until_stored(raw, key, "STALE")
    assert [await client("get_or_load", key=key, tags=[key]) for _ in range(3)] == [1, 1, 1]
    await client.finish_load(value=2)
    await until_stored(raw, key, "HIT", b"2")
    assert await client("invalidate_tag", tag=key) == 1


async def test_a_failed_load_falls_back_to_the_old_value(client: Adapter, raw: Client, key: str) -> None:
    for outcome in ({"value": 1}, {"error": "no database"}):
        await until_stored(raw, key, "MISS")
        call = client("get_or_load", key=key, ttl_ms=1, stale_if_error_ms=HOUR_MS)
        await client.finish_load(**outcome)
        assert await call == 1


async def test_a_failed_load_is_reported_to_others(client: Adapter, raw: Client, key: str) -> None:
    call = client("get_or_load", key=key)
    await client.finish_load(error="世" * 1_000)  # More than a node accepts.
    with pytest.raises(CallError, match="LOADER_ERROR"):
        await call
    # Loads are only paused if the client has reported the first of two failures.
    second = pb.ReleaseLeaseRequest(key=key, lease_token=await take_lease(raw, key), error="no database")
    await raw.nodes.at(raw.nodes.targets[0]).cache.ReleaseLease(second)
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


async def test_locks_are_renewed_and_exclude_all_languages(
    clients: list[Adapter], raw: Client, key: str
) -> None:
    tokens = [await holder("lock", key=f"{key}:{holder}", ttl_ms=LEASE_MS) for holder in clients]
    await raw.set(key, b"", ttl=LEASE_MS / 1_000)
    await until_stored(raw, key, "MISS")
    for holder, successor, token in zip(clients, clients[1:] + clients[:1], tokens, strict=True):
        name = f"{key}:{holder}"
        waiting = successor("lock", key=name, ttl_ms=HOUR_MS, wait=True)
        for other in clients:
            assert await other("lock", key=name, ttl_ms=HOUR_MS) is None
        assert not waiting.done()
        assert await holder("unlock", key=name) is True
        assert int(await waiting) > int(token)
        assert await successor("unlock", key=name) is True


async def test_a_lost_lock_is_left_to_its_new_holder(client: Adapter, raw: Client, key: str) -> None:
    assert await client("lock", key=key, ttl_ms=HOUR_MS)
    await raw.set(key, b"another holder")
    assert await client("unlock", key=key) is False
    assert await raw.get(key) == b"another holder"
