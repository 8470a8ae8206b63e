"""Scripted work for direct streams."""

import asyncio
from typing import Any

from cacheservice.node.deferred import Deferred
from cacheservice.rpc.server import PendingResponse
from cacheservice.v1 import cache_pb2 as pb


class Work:
    """What is begun: by its key, each is answered at once, later, or not at all."""

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.done: list[str] = []
        self.let_go = asyncio.Event()

    def begin(self, asked: pb.GetRequest) -> Any:
        self.begun.append(asked.key)
        if asked.key == "defect":
            raise ZeroDivisionError("secret")
        if asked.key.startswith("slow"):
            later = Deferred[bytes](asyncio.create_task(self._later(asked.key)))
            return PendingResponse(later.future, later.result)
        return pb.GetResponse(value=asked.key.encode() * max(1, asked.known_version)).SerializeToString()

    async def _later(self, key: str) -> bytes:
        await self.let_go.wait()
        self.done.append(key)
        if key == "slow defect":
            raise ZeroDivisionError("secret")
        return pb.GetResponse(value=key.encode()).SerializeToString()
