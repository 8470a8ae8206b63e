"""A scenario in which a node may be the minority of a partition."""

import socket

import pytest

from cacheservice import Client
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import ForgetRequest
from clients.conformance.adapter import WAIT_SECONDS, Adapter, CallError

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


async def test_a_minority_refuses_locks_until_the_others_are_forgotten(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.server.peers.gossip._SEND_TIMEOUT_SECONDS", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        seed = f"127.0.0.1:{silent.getsockname()[1]}"
        async with (
            LocalCluster(seeds=[seed], join_timeout_seconds=0) as cluster,
            Client(cluster.addresses, timeout=WAIT_SECONDS) as raw,
            adapter.opened(*cluster.addresses) as client,
        ):
            with pytest.raises(CallError, match=f"^LOCK_UNAVAILABLE.*`cacheservice forget {seed}`"):
                await client("lock", key="job", ttl_ms=3_600_000)
            assert await raw.get("job") is None
            await raw.nodes.at(cluster.addresses[0]).admin.Forget(
                ForgetRequest(node_ids=[seed]), timeout=WAIT_SECONDS
            )
            assert await client("lock", key="job", ttl_ms=3_600_000)
            assert await client("unlock", key="job") is True
