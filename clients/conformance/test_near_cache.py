"""Scenarios of the near cache. The namespaces `exact` and `other` have `near_cache = true`."""

import asyncio
import secrets
import signal
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from cacheservice.node.operations import Get
from cacheservice.rpc.builtin.pipelines import MAX_IN_FLIGHT
from cacheservice.testing import LocalCluster
from clients.conformance.adapter import polling
from clients.conformance.stored import HOUR_MS
from tests.unit.server.internals import node_of

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

EXACT = {"near_cache": True}
OPTION = {"prefixes": ["asked:"], "max_bytes": 1 << 20}
CHANGES = {
    "set": lambda client, key: client("set", key=key, value=2),
    "delete": lambda client, key: client("delete", key=key),
    "tag": lambda client, key: client("invalidate_tag", tag=key),
    "prefix": lambda client, key: client("invalidate_prefix", prefix=key),
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    checked = EXACT | {"verify": 0.01, "verify_loads_per_second": 1_000}
    async with LocalCluster(3, namespaces={"exact": EXACT, "other": EXACT, "checked": checked}) as cluster:
        yield cluster


def new_key(namespace="exact"):
    return f"{namespace}:{secrets.token_hex(8)}"


def nodes_of(cluster):
    return [node_of(server) for server in cluster.servers.values()]


def primary_of(cluster, key):
    return next(node for node in nodes_of(cluster) if node.ownership.is_primary(key))


async def hits(client):
    return (await client("near_cache"))["hits"]


async def until_local(client, op="get", **arguments):
    """Repeats a read until copies have served it four times in a row. Returns its result."""
    in_a_row, keys = 0, len(arguments.get("keys", [None]))
    async for _ in polling(0.001):
        before = await hits(client)
        result = await client(op, **arguments)
        in_a_row = in_a_row + 1 if await hits(client) == before + keys else 0
        if in_a_row == 4:
            break
    return result


async def test_a_copy_is_never_served_once_a_change_is_acknowledged(client, raw):
    changes = {
        "set": lambda key: raw.set(key, b"2"),
        "delete": raw.delete,
        "tag": raw.invalidate_tag,
        "prefix": raw.invalidate_prefix,
    }
    for name, change in changes.items():
        await raw.set(key := new_key(), b"1", tags=[key])
        assert await until_local(client, key=key) == 1
        await change(key)
        assert await client("get", key=key) == (2 if name == "set" else None), name


async def test_loads_and_reads_of_many_keys_are_served_by_copies(client, raw):
    values = {new_key(): number for number in range(20)}
    await client("set_many", values=values)
    assert await until_local(client, "get_many", keys=[*values, new_key()]) == values
    await raw.set(key := new_key(), b"1")
    assert await until_local(client, "get_or_load", key=key) == 1
    await raw.delete(key)
    call = client("get_or_load", key=key)
    await client.finish_load(value=2)
    assert await call == 2


async def test_a_missing_key_is_kept_but_not_for_a_caller_that_could_load(client, raw):
    created, loaded = new_key(), new_key()
    for key in (created, loaded):
        assert await until_local(client, key=key) is None
    await raw.set(created, b"1")
    assert await client("get", key=created) == 1
    call = client("get_or_load", key=loaded, absent_ttl_ms=HOUR_MS)
    await client.finish_load(value=None)
    assert await call is None
    assert await until_local(client, "get_or_load", key=loaded) is None


async def test_a_process_that_stands_still_serves_no_old_value_afterwards(client, raw):
    await raw.set(key := new_key(), b"1")
    await until_local(client, key=key)
    client.process.send_signal(signal.SIGSTOP)
    try:
        await raw.set(key, b"2")
        read = client("get", key=key)
    finally:
        client.process.send_signal(signal.SIGCONT)
    assert await read == 2


async def test_lookups_and_loaders_ask_a_node(client, raw):
    await raw.set(key := new_key(), b"1")
    await until_local(client, key=key)
    before = await hits(client)
    assert await client("lookup", key=key) == "hit"
    for read in ("get", "get_many"):
        call = client("get_or_load", key=new_key("plain"))
        await client.finish_load(nested=key, read=read, value=0)
        await call
    assert await hits(client) == before


async def test_only_keys_that_are_read_again_and_covered_get_a_copy(client, raw):
    await raw.set_many({(popular := new_key()): b"1", (plain := new_key("plain")): b"1"})
    await until_local(client, key=popular)
    for _ in range(10):
        await client("get", key=new_key())
        await client("get", key=plain)
    assert (await client("near_cache"))["copies"] == 1


async def test_a_client_asks_for_many_copies_only_while_they_are_read(client, raw):
    pages = [[new_key() for _ in range(500)] for _ in range(6)]
    await until_local(client, "get_many", keys=[new_key() for _ in range(30)])
    for keys in pages:
        await raw.set_many(dict.fromkeys(keys, b"1"))
        for _ in range(2):
            await client("get_many", keys=keys)
    stats = await client("near_cache")
    assert stats["copies"] <= 1_000 + stats["hits"] + 3_030 / 32 < 3_000
    await until_local(client, "get_many", keys=pages[0])
    await until_local(client, "get_many", keys=pages[-1])


async def test_a_client_can_decline_copies(adapter, cluster, raw):
    await raw.set(key := new_key(), b"1")
    async with adapter.opened(cluster.addresses[0], near_cache=False) as client:
        for _ in range(50):
            assert await client("get", key=key) == 1
        assert await client("near_cache") == {"hits": 0, "copies": 0, "bytes": 0}


async def test_a_copy_ends_with_its_entry_and_a_stale_value_has_none(client, raw):
    await raw.set(expiring := new_key(), b"1", ttl=2)
    await raw.set(stale := new_key(), b"1", ttl=0.001, stale=3_600)
    async for _ in polling():
        is_gone = not (await raw.lookup(expiring)).found
        value = await client("get", key=expiring)
        if is_gone:
            assert value is None
            break
    before = await hits(client)
    assert [await client("get", key=stale) for _ in range(5)] == [1] * 5
    assert await hits(client) == before


async def test_with_the_option_a_client_sees_its_own_changes_at_once_and_others_soon(adapter, cluster, raw):
    async with adapter.opened(cluster.addresses[0], near_cache=OPTION) as client:
        await raw.set(unrelated := new_key("asked"), b"1")
        await until_local(client, key=unrelated)
        for name, change in CHANGES.items():
            await raw.set(key := new_key("asked"), b"1", tags=[key])
            await until_local(client, key=key)
            await change(client, key)
            assert await client("get", key=key) == (2 if name == "set" else None), name
        assert primary_of(cluster, unrelated).shard.holds(unrelated)
        assert await until_local(client, key=unrelated) == 1
        await raw.set(unrelated, b"2")
        async for _ in polling():
            if await client("get", key=unrelated) == 2:
                break


async def test_no_writer_waits_for_a_copy_of_the_option(adapter, cluster, raw):
    await raw.set(key := new_key("asked"), b"1")
    async with adapter.opened(cluster.addresses[0], near_cache=OPTION) as client:
        await until_local(client, key=key)
        near_caches = primary_of(cluster, key).near_caches
        before = near_caches.waits
        await raw.set(key, b"2")
        assert near_caches.waits == before


async def test_the_copies_keep_to_their_size(adapter, cluster, raw):
    value = b'"%s"' % secrets.token_hex(2_000).encode()
    async with adapter.opened(cluster.addresses[0], near_cache=OPTION | {"max_bytes": 20_000}) as client:
        for _ in range(8):
            await raw.set(key := new_key("asked"), value)
            await until_local(client, key=key)
        stats = await client("near_cache")
        assert stats["copies"] * len(value) < stats["bytes"] <= 20_000


async def test_local_hits_are_reported_and_an_idle_client_lets_its_leases_end(client, cluster, raw):
    await raw.set(key := new_key("other"), b"1")
    node = primary_of(cluster, key)
    before = node.shard.traffic()["other"].local_hits
    await until_local(client, key=key)
    served = await hits(client)
    async for _ in polling():
        is_idle = all(node.now_ms() > holder.lease_until for holder in node.near_caches.holders)
        if is_idle and node.shard.traffic()["other"].local_hits == before + served:
            break
    assert await until_local(client, key=key) == 1
    assert (await client("near_cache"))["copies"] == 1


async def test_a_client_that_closes_releases_its_leases(adapter, cluster, raw):
    await raw.set(key := new_key(), b"1")
    near_caches = primary_of(cluster, key).near_caches
    others = set(near_caches.holders)
    async with adapter.opened(cluster.addresses[0]) as client:
        await until_local(client, key=key)
        [holder] = near_caches.holders.keys() - others
    async for _ in polling():
        if not holder.is_connected:
            break
    assert holder.exact_until == 0
    assert f"/{client.process.pid}" in holder.name


async def test_a_write_that_waits_delays_no_other_namespace(client, cluster):
    held = new_key()
    node = primary_of(cluster, held)
    keys = [new_key(name) for name in ("other", "plain") for _ in range(30)]
    await until_local(client, key=new_key())  # The client knows the namespaces by now.
    holder = node.near_caches.open("", lambda _: None)
    async for _ in polling():
        if node.near_caches.read(holder, node.near_caches.renew(holder), Get(held)):
            break
    holder.grant(node.now_ms(), 0, HOUR_MS)
    try:
        waiting = [client("delete", key=held), client("set", key=held, value=1)]
        for _ in range(3):
            await asyncio.gather(*(client("delete", key=key) for key in keys))
            await asyncio.gather(*(client("set", key=key, value=1) for key in keys))
            waiting.append(client("delete", key=held))
        for _ in range(MAX_IN_FLIGHT):  # Each is a batch of its own.
            before = node.near_caches.waits
            waiting.append(client("delete", key=held))
            async for _ in polling(0.001):
                if node.near_caches.waits > before:
                    break
        await asyncio.gather(*(client("set", key=key, value=2) for key in keys))
        assert not any(call.done() for call in waiting)
    finally:
        holder.release()
        node.near_caches.close(holder)
    await asyncio.gather(*waiting)


async def test_local_hits_are_verified_too(client, raw):
    await raw.set(key := new_key("checked"), b"1")
    verified = 0
    async for _ in polling(0):
        before, call = await hits(client), client("get_or_load", key=key)
        load = asyncio.create_task(client.next_load())
        await asyncio.wait((call, load), return_when=asyncio.FIRST_COMPLETED)
        if not load.cancel():
            await client("loaded", call=load.result(), value=1)
            verified += before > 100
        assert await call == 1
        if verified:
            break


async def test_a_node_that_leaves_takes_only_its_own_copies(adapter):
    async with (
        LocalCluster(3, namespaces={"exact": EXACT}) as cluster,
        adapter.opened(cluster.addresses[0]) as client,
    ):
        values = {new_key(): 1 for _ in range(30)}
        await client("set_many", values=values)
        await until_local(client, "get_many", keys=list(values))
        moved = [key for key in values if primary_of(cluster, key).node_id == "n3"]
        await cluster.remove("n3")
        async for _ in polling():
            if (await client("near_cache"))["copies"] == len(values) - len(moved):
                break
        changed = dict.fromkeys(values, 2)
        await client("set_many", values=changed)
        assert await until_local(client, "get_many", keys=list(values)) == changed
