"""The first step of docs/guides/replacing-redis.md: its settings, behind its configuration of HAProxy."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import redis.asyncio

from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.testing import LocalCluster, free_port
from cacheservice.testing.local import TEST_SETTINGS
from tests.documents import ROOT, blocks_of
from tests.programs import installed

FREE_PORTS = {"redis_listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0"}


async def test_clients_reach_only_nodes_that_serve(stack: AsyncExitStack, tmp_path: Path) -> None:
    haproxy, port = installed("haproxy"), free_port()
    settings, recipe, *_ = blocks_of(ROOT / "docs/guides/replacing-redis.md")
    (config := tmp_path / "node.toml").write_text(settings.code)
    cluster = await stack.enter_async_context(LocalCluster(2, config=config, **FREE_PORTS))
    starting = NodeServer(Settings(**{**TEST_SETTINGS, **FREE_PORTS, "node_id": "n3", "config": config}))
    await starting.start()
    stack.push_async_callback(starting.stop)
    text = recipe.code.replace("bind :6379", f"bind 127.0.0.1:{port}")
    for number, node in enumerate([*cluster.servers.values(), starting], 1):
        address = f"127.0.0.1:{node.redis_port} port {node.http_port}"
        text = text.replace(f"10.0.0.{number}:6379 port 7710", address)
    (tmp_path / "haproxy.cfg").write_text(text)
    process = await asyncio.create_subprocess_exec(
        haproxy, "-db", "-f", tmp_path / "haproxy.cfg", stderr=asyncio.subprocess.PIPE
    )
    stack.push_async_callback(process.wait)
    stack.callback(process.kill)
    assert process.stderr
    await process.stderr.readuntil(b"Server nodes/c is DOWN")

    async def count_through_a_new_connection() -> list[int]:
        async with redis.asyncio.from_url(f"redis://127.0.0.1:{port}") as client:
            transaction = client.pipeline()
            transaction.incr("a")
            transaction.incr("b")
            return list(await transaction.execute())

    for count in range(1, 9):
        if count == 5:
            await cluster.remove("n2")
        assert await count_through_a_new_connection() == [count, count]
