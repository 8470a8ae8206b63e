"""In-process nodes with a data folder: their snapshots, and what they leave after a crash."""

import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from cacheservice.client import Client
from cacheservice.rpc.http2.calls import CallFailed
from cacheservice.server.app import NodeServer
from cacheservice.v1.admin_pb2 import SnapshotRequest, SnapshotResponse
from cacheservice.wire.status import from_call
from tests.unit.server.serving import address_of, started

KEYS = [f"cart:{number}" for number in range(300)]


async def left_by(folder: Path, keys: list[str] = KEYS, **settings: Any) -> dict[str, bytes]:
    """What a node finds that starts from a copy of the folder as it is now, as after a power cut."""
    copy = folder.with_name(f"{folder.name}-copy")
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(folder, copy)
    async with AsyncExitStack() as stack:
        _, client = await serving(stack, copy, **settings)
        found = await client.get_many(keys)
    return {key: value for key, value in found.items() if value is not None}


async def serving(
    stack: AsyncExitStack, folder: Path, journal: str = "write", **settings: Any
) -> tuple[NodeServer, Client]:
    server = await started(stack, data_dir=folder, journal=journal, **settings)
    return server, await stack.enter_async_context(Client(address_of(server), timeout=20))


async def snapshot(server: NodeServer, client: Client) -> SnapshotResponse:
    try:
        return await client.nodes.at(address_of(server)).admin.Snapshot(SnapshotRequest())
    except CallFailed as error:
        raise from_call(*error.status) from None
