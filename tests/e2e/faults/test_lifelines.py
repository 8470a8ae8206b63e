"""The kernel's FIN tells a survivor that the others have crashed, and have not gone on without it."""

import asyncio
from pathlib import Path

import pytest

from cacheservice import Client
from cacheservice.testing import ProcessCluster, wait_until
from tests.certificates import Authority


@pytest.mark.parametrize(("transport", "has_tls"), [("builtin", True), ("grpcio", False)])
async def test_the_survivor_of_two_crashes_serves_its_entries(
    tmp_path: Path, transport: str, has_tls: bool
) -> None:
    tls = Authority().issue(tmp_path / "tls") if has_tls else None
    with ProcessCluster(
        3, folder=tmp_path, tls=tls, transport=transport, replication_factor=3, replication_timeout_seconds=10
    ) as cluster:
        survivor, *others = cluster.nodes
        async with Client(survivor.address, routing="proxy", tls=tls, timeout=60) as cache:
            await cache.set("key", b"value")
            for node in others:
                node.kill()
            await asyncio.to_thread(
                wait_until, lambda: "without a majority" in survivor.log.read_text(), "the survivor goes on"
            )
            assert await cache.get("key") == b"value"
