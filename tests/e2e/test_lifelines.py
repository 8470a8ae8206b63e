"""The kernel's FIN tells a survivor that the others have crashed, and have not gone on without it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cacheservice import Client
from cacheservice.testing import ProcessCluster, wait_until


@pytest.mark.parametrize("transport", ["builtin", "grpcio"])
async def test_the_survivor_of_two_crashes_serves_its_entries(tmp_path: Path, transport: str) -> None:
    with ProcessCluster(
        3, folder=tmp_path, transport=transport, replication_factor=3, replication_timeout_seconds=10
    ) as cluster:
        survivor, *others = cluster.nodes
        async with Client(survivor.address, routing="proxy", timeout=60) as cache:
            await cache.set("key", b"value")
            for node in others:
                node.kill()
            await asyncio.to_thread(
                wait_until, lambda: "without a majority" in survivor.log.read_text(), "the survivor goes on"
            )
            assert await cache.get("key") == b"value"
