"""Whole nodes that are cut off, or whose settings differ."""

import pytest

from cacheservice import Client
from cacheservice.node.cluster.messages import Message
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.testing import LocalCluster
from tests.waiting import until


def key_of(cluster: LocalCluster, *owners: str) -> str:
    ring = cluster.servers["n1"]._node.ring
    return next(key for key in map(str, range(1_000)) if ring.owners(key, len(owners)) == owners)


async def test_a_replica_keeps_a_value_above_its_own_limit_for_clients() -> None:
    async with LocalCluster() as cluster, Client(cluster.addresses, timeout=60) as cache:
        await cluster.add("n2", max_value_bytes=1_000)
        await cluster.wait_converged()
        await cache.set(key := key_of(cluster, "n1"), bytes(2_000))
        await until(lambda: cluster.servers["n2"]._node.shard.holds(key))


@pytest.mark.parametrize("tags", [(), ("tag",)])
async def test_a_replica_that_rejects_an_entry_drops_the_older_one(tags: tuple[str, ...]) -> None:
    async with LocalCluster() as cluster, Client(cluster.addresses, timeout=60) as cache:
        await cluster.add("n2", max_value_bytes=1_024, max_message_bytes=1 << 20)
        await cluster.wait_converged()
        key, replica = key_of(cluster, "n1"), cluster.servers["n2"]._node.shard
        await cache.set(key, b"old")
        assert replica.holds(key)
        await cache.set(key, bytes(1 + (1 << 20)), tags=tags)
        assert not replica.holds(key)


async def test_a_closed_port_is_recognized() -> None:
    async with LocalCluster() as cluster:
        transport = cluster.servers["n1"]._transport
        for _ in range(2):
            transport.set_addresses({"n2": "127.0.0.1:1"})
            with pytest.raises(PeerUnreachable) as caught:
                await transport.agree("n2", Message(0), timeout_ms=60_000)
            assert caught.value.is_refused


async def test_nodes_warn_once_of_other_guarantees(caplog: pytest.LogCaptureFixture) -> None:
    async with LocalCluster(namespaces={"lock": {"consistency": "strict"}}) as cluster:
        await cluster.add("n2", namespaces={"locks": {"consistency": "strict"}})
        await until(lambda: "n1 differs" in caplog.text and "n2 differs" in caplog.text)
    assert caplog.text.count("differs from this node") == 2


@pytest.mark.slow
async def test_the_client_gets_past_nodes_that_refuse_and_then_avoids_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cacheservice.client.batching.router.PENALTY_SECONDS", 600.0)
    async with (
        LocalCluster(3, replication_factor=3) as cluster,
        Client(cluster.addresses, timeout=60, read_preference="nearest") as cache,
    ):
        key = key_of(cluster, "n1", "n2")
        await cache.set(key, b"v")
        await until(lambda: cache.placement is not None)
        for name in ("n1", "n2"):
            cluster.servers[name]._admission.is_open = False
        assert await cache.get(key) == b"v"
        assert cache._router().stream(key).address == cluster.addresses[2]


async def test_a_cluster_starts_and_stops_without_missing_replicas(caplog: pytest.LogCaptureFixture) -> None:
    async with LocalCluster(2):
        pass
    assert "replication_factor" not in caplog.text
