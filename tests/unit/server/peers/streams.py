"""A stream between nodes whose other end is the test."""

import asyncio
from collections.abc import Callable
from typing import Any

from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.deadlines import ServerClock
from cacheservice.server.peers.requests import PeerRequest, RequestBatcher
from tests.unit.server.codecs.copies import changes_in


class Call:
    """A stream whose other end is the test."""

    is_blocked = False
    is_in_outage = False
    patience = 0.0

    def __init__(self, on_message: Callable[[bytes], None]) -> None:
        self.sent: asyncio.Queue[peer_pb2.PeerServiceExchangeRequest] = asyncio.Queue()
        self.stream = self
        self.is_cancelled = False
        self.clock = ServerClock()
        self.respond = on_message
        self.end: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def send(self, message: bytes, is_alone: bool = False) -> None:
        self.sent.put_nowait(peer_pb2.PeerServiceExchangeRequest.FromString(message))

    def send_parts(self, parts: list[bytes | memoryview]) -> None:
        self.parts = parts
        self.send(b"".join(parts))

    async def finished(self) -> None:
        await asyncio.shield(self.end)

    def is_backing_off(self) -> bool:
        return self.is_in_outage

    def cancel(self) -> None:
        self.is_cancelled = True

    async def close(self) -> None:
        self.cancel()

    def answer(self, request: peer_pb2.PeerServiceExchangeRequest) -> None:
        """Answers each copy with its version."""
        response = peer_pb2.PeerServiceExchangeResponse(request_id=request.request_id)
        response.replicate.versions.extend(entry.version for entry in changes_in(request))
        self.respond(response.SerializeToString())


def submit(batcher: RequestBatcher, request: PeerRequest) -> asyncio.Future[list[Any]]:
    batcher.submit(request)
    return request.future
