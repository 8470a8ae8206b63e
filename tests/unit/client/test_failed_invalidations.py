"""Repeats of invalidations in the Python clients; clients/conformance has the scenarios for all languages."""

import asyncio
from pathlib import Path

import pytest

from cacheservice import Client, SyncClient
from cacheservice.errors import NotReady
from cacheservice.testing import LocalCluster, wait_until
from tests.unit.client.internals import has_lost_invalidations, paused_for_fork, renew_now
from tests.unit.client.invalidations import NAMESPACES, Coordinator


async def test_equal_invalidations_share_repeats_and_locks_are_renewed_meanwhile(tmp_path: Path) -> None:
    async with (
        LocalCluster(namespaces=NAMESPACES, data_dir=tmp_path) as cluster,
        Client(cluster.addresses, timeout=30) as cache,
    ):
        node, lock = Coordinator(cluster), cache.lock("lock", 60)
        await lock.acquire()
        await asyncio.gather(*(cache.invalidate_tag("t") for _ in range(20)), return_exceptions=True)
        await renew_now(cache, lock)
        assert (await cache.lookup("lock")).version > lock.token
        node.error = None
        assert await lock.release()
        assert 1 <= node.executed <= 2  # The first repeat may begin before all calls have failed.


async def test_a_client_without_a_topology_asks_for_it_before_it_repeats() -> None:
    async with LocalCluster() as cluster, Client(cluster.addresses, routing="proxy", timeout=30) as cache:
        node = Coordinator(cluster)
        with pytest.raises(NotReady):
            await cache.invalidate_tag("t")
        calls = node.calls
        await cache.set("later", b"v")
        assert node.calls == calls


@pytest.mark.parametrize("meanwhile", ["nothing", "fork", "close"])
async def test_a_sync_client_repeats_until_it_is_closed(meanwhile: str, tmp_path: Path) -> None:
    def play(node: Coordinator) -> bytes | None:
        with SyncClient(node.address, timeout=30) as cache:
            cache.set("cart:a", b"old", tags=["t"])
            with pytest.raises(NotReady):
                cache.invalidate_tag("t")
            assert cache.get("cart:a") == b"old"
            if meanwhile == "fork":
                node.seconds = 0.1
                calls = node.calls
                wait_until(lambda: node.calls > calls, "an attempt is in flight")
                with paused_for_fork():
                    node.seconds = 0
                    assert not has_lost_invalidations(cache), (
                        "later writes would wait until the attempt has expired"
                    )
            if meanwhile == "close":
                cache.close()  # The node keeps failing, so a repeat would block the write.
            else:
                node.error = None
            cache.set("later", b"v")
            return cache.get("cart:a")

    async with LocalCluster(namespaces=NAMESPACES, data_dir=tmp_path) as cluster:
        left = await asyncio.to_thread(play, Coordinator(cluster))
        assert left == (b"old" if meanwhile == "close" else None)


async def test_a_repeat_continues_in_the_next_event_loop(tmp_path: Path) -> None:
    async def fail(cache: Client) -> None:
        await cache.set("cart:a", b"old", tags=["t"])
        with pytest.raises(NotReady):
            await cache.invalidate_tag("t")
        await cache.nodes.close()  # Or the sockets would outlive their loop.

    async def go_on(cache: Client) -> bytes | None:
        async with cache:
            await cache.set("later", b"v")
            return await cache.get("cart:a")

    async with LocalCluster(namespaces=NAMESPACES, data_dir=tmp_path) as cluster:
        node, cache = Coordinator(cluster), Client(cluster.addresses, timeout=30, routing="proxy")
        await asyncio.to_thread(asyncio.run, fail(cache))
        node.error = None
        assert await asyncio.to_thread(asyncio.run, go_on(cache)) is None
