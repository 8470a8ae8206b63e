"""Which nested loads need a permit, and for how long a process keeps its permits.

The scenarios that need time play in all languages at once, each with origins of its own.
"""

import asyncio
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.driver.v1.driver_pb2 import ReleaseLeaseRequest
from cacheservice.node.loading.leases import Leases
from cacheservice.origin import AT_LIMIT
from cacheservice.testing import LocalCluster, free_port
from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError, polling
from clients.conformance.loads import assert_queued, begin, end, in_each, leave, load, new_key
from clients.conformance.proxy import Proxy
from clients.conformance.stored import ask_for_lease, take_lease, until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

PERMIT_MS = 2_500
RENEWALS = 9
"""More than a client sends within WAIT_SECONDS if it doubles its pauses."""

_renewals: defaultdict[str, list[int]] = defaultdict(list)
"""The permit_ms of each renewal, by key."""


def settings(adapters: list[Adapter]) -> dict[str, Any]:
    """For each client, users and orders share one permit, and a partner has one. Leases outlast the test."""
    origins = {"users": "shop", "orders": "shop", "partner": "partner"}
    namespaces = {
        f"{name}_{each}": {"origin": f"{origin}_{each}", "max_concurrent_loads": 1}
        for name, origin in origins.items()
        for each in adapters
    }
    return {"lease_seconds": 3_600, "slow_failure_seconds": 3_600, "namespaces": namespaces}


@pytest.fixture(scope="module", autouse=True)
def _noted_renewals() -> Iterator[None]:
    """A renewal may come in RenewLeases or in a batch, so it is noted where both arrive."""
    renew = Leases.renew

    def note(self: Leases, key: str, token: bytes, lease_ms: int, permit_ms: int = 0) -> bool:
        _renewals[key].append(permit_ms)
        return renew(self, key, token, lease_ms, permit_ms)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Leases, "renew", note)
        yield


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(adapters: list[Adapter], _noted_renewals: None) -> AsyncIterator[LocalCluster]:
    async with LocalCluster(1, **settings(adapters)) as cluster:
        yield cluster


async def until_renewed(key: str, times: int) -> None:
    """Waits for so many further renewals."""
    before = len(_renewals[key])
    async for _ in polling():
        if len(_renewals[key]) >= before + times:
            break
    assert set(_renewals[key]) == {PERMIT_MS}


async def release(raw: Client, key: str, token: bytes) -> None:
    await raw.nodes.at(raw.nodes.targets[0]).driver.ReleaseLease(
        ReleaseLeaseRequest(key=key, lease_token=token)
    )


# Nested loads


async def nest(client: Adapter, outer: Call, namespace: str) -> Call:
    """Makes the loader of `outer` ask for a new key. The result has the id of that key's loader."""
    await (request := client("loaded", call=outer.id, nested=new_key(namespace), hold=True))
    return request


async def play_nested_loads(client: Adapter) -> None:
    users, orders, partner = f"users_{client}", f"orders_{client}", f"partner_{client}"
    holder = await begin(client, partner, 1)
    [page] = await begin(client, users, 1)
    price = await nest(client, page, partner)
    await assert_queued(client, partner, AT_LIMIT)  # Neither loader runs.
    await end(client, holder, value=1)
    assert await client.next_load() == price.id
    await assert_queued(client, partner, AT_LIMIT)  # The nested load has the permit.

    innermost = price
    for namespace in (orders, partner):  # Any enclosing load lends its permit, not only the nearest.
        innermost = await nest(client, innermost, namespace)
        assert await client.next_load() == innermost.id
    await client("loaded", call=innermost.id, value=2)
    assert await page == 2
    await end(client, await begin(client, partner, 1), value=1)


async def test_a_nested_load_needs_a_permit_at_another_origin(client: Adapter) -> None:
    await play_nested_loads(client)


async def test_a_nested_load_needs_a_permit_while_no_node_responds(adapter: Adapter) -> None:
    async with AsyncExitStack() as opened:
        async with LocalCluster(1, **settings([adapter])) as cluster:
            client = await opened.enter_async_context(adapter.opened(*cluster.addresses))
            calls = await begin(client, "any", 1)
            await end(client, calls, nested=new_key(f"partner_{client}"), value=1)  # It learns the origins.
        await play_nested_loads(client)


async def test_a_nested_load_waits_for_a_bounded_time(clients: list[Adapter], raw: Client) -> None:
    async def play(client: Adapter) -> None:
        token = await take_lease(raw, key := new_key(f"partner_{client}"))
        [page] = await begin(client, "pages", 1)
        await nest(client, page, f"partner_{client}")
        with pytest.raises(CallError, match="ORIGIN_BUSY"):
            await page
        await release(raw, key, token)

    await in_each(clients, play)


# The permits of a process


async def test_a_silent_process_loses_its_permit_but_not_its_lease(
    clients: list[Adapter], raw: Client
) -> None:
    """A node cannot tell a frozen process from one that has ended."""

    async def play(client: Adapter) -> None:
        call = await load(client, key := new_key(f"users_{client}"))
        await until_renewed(key, 1)
        client.process.send_signal(signal.SIGSTOP)
        try:
            await release(raw, other := new_key(f"orders_{client}"), await take_lease(raw, other))
            assert not (await ask_for_lease(raw, key)).lease_token
        finally:
            client.process.send_signal(signal.SIGCONT)
        await end(client, [call], value=1)
        await until_stored(raw, key, "HIT", b"1")

    await in_each(clients, play)


async def test_a_permit_is_renewed_until_its_loader_ends(clients: list[Adapter], raw: Client) -> None:
    async def play(client: Adapter) -> None:
        keys = [new_key(f"users_{client}"), new_key(f"partner_{client}")]
        voided, cancelled = [await load(client, key) for key in keys]
        await raw.delete(keys[0])
        await leave(client, [cancelled])
        await asyncio.gather(*(until_renewed(key, RENEWALS) for key in keys))
        for namespace in ("users", "partner"):
            await assert_queued(client, f"{namespace}_{client}", AT_LIMIT)
        await end(client, [voided, cancelled], error="cancelled")

    await in_each(clients, play)


async def test_a_broken_connection_does_not_void_a_load(adapters: list[Adapter]) -> None:
    async def play(adapter: Adapter) -> None:
        async with adapter.opened(f"127.0.0.1:{front}") as client:
            call = await load(client, key := new_key(f"users_{client}"))
            await until_renewed(key, 1)
            (await proxy.intercept(key)).cut()
            await until_renewed(key, 2)
            await end(client, [call], value=1)
            await until_stored(raw, key, "HIT", b"1")

    proxy, front, back = Proxy(), free_port(), free_port()
    async with (
        proxy.listening("127.0.0.1", front, back),
        LocalCluster(listen=f"127.0.0.1:{back}", advertise=f"127.0.0.1:{front}", **settings(adapters)),
        Client(f"127.0.0.1:{back}", routing="proxy", timeout=WAIT_SECONDS) as raw,
    ):
        for adapter in adapters:  # One at a time: the clients' keys would be intercepted in any order.
            await play(adapter)
