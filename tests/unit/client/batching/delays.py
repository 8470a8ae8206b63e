"""Holds requests back on their way to a node, and delivers them late."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from typing import Any

import pytest
from google.rpc.code_pb2 import UNAVAILABLE

from cacheservice.client import Client
from cacheservice.client.batching.operations import MAX_ON_STREAM
from cacheservice.rpc.channel import CallFailed, Channel, node_connector
from cacheservice.rpc.deadlines import CLOCK_ID
from cacheservice.rpc.http2.headers import CallStatus
from cacheservice.testing import LocalCluster
from cacheservice.testing.relay import Relay
from cacheservice.util.address import split_address
from cacheservice.wire.status import EXCHANGE
from tests.waiting import until


def message_with(value: bytes, frames: bytes) -> bytes:
    """Returns the gRPC message in the first HTTP/2 frame that contains the value."""
    while value not in frames[: (end := 9 + int.from_bytes(frames[:3]))]:
        frames = frames[end:]
    return frames[14:end]


async def relayed_pair(stack: AsyncExitStack) -> tuple[list[Relay], list[str]]:
    """Starts two nodes, and returns a relay to each, and the relays' addresses."""
    cluster = await stack.enter_async_context(LocalCluster(2, max_value_bytes=2 * MAX_ON_STREAM))
    relays = [await Relay.start(split_address(address)[1], stack) for address in cluster.addresses]
    return relays, [f"127.0.0.1:{relay.port}" for relay in relays]


async def deliver(relay: Relay) -> None:
    """Releases the request that the relay holds, and waits for the response."""
    before = relay.response_bytes
    relay.release()
    await until(lambda: relay.response_bytes > before)


async def cancel_in_flight(relay: Relay, call: Coroutine[Any, Any, object]) -> None:
    """Cancels a call whose request contains b"abandoned", and leaves that request in the relay."""
    relay.holds_at = b"abandoned"
    task = asyncio.create_task(call)
    await until(lambda: relay.is_holding)
    task.cancel()
    await asyncio.wait([task])


async def replay(stack: AsyncExitStack, address: str, message: bytes) -> None:
    """Delivers a message of an Exchange stream to a node, and waits for the response."""
    responses = asyncio.Queue[bytes]()
    call = await node_connector(1 << 20, None).open_pipeline(
        address, EXCHANGE, responses.put_nowait, lambda: None, 20
    )
    stack.push_async_callback(call.close)
    call.stream.send(message)
    await responses.get()


send_unary = Channel._call_unary


def intercept_unary(monkeypatch: pytest.MonkeyPatch, send: Callable[..., Coroutine[Any, Any, bytes]]) -> None:
    """Gives all unary calls to `send`, which may pass them on to `send_unary`."""
    monkeypatch.setattr(Channel, "_call_unary", send)


class DelayedCall:
    """Holds the next unary write back, as a proxy may, even if its caller or its connection is gone."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, disconnects: bool = False) -> None:
        self._released = asyncio.Event()
        self.held: list[asyncio.Task[bytes]] = []

        async def send_later(*call: Any) -> bytes:
            await self._released.wait()
            return await send_unary(*call)

        async def delayed(channel: Channel, head: bytes, request: bytes, timeout: float | None) -> bytes:
            if self.held or CLOCK_ID.encode() not in head:
                return await send_unary(channel, head, request, timeout)
            self.held.append(asyncio.create_task(send_later(channel, head, request, timeout)))
            if disconnects:
                raise CallFailed(CallStatus(UNAVAILABLE, "the connection was lost"))
            return await asyncio.shield(self.held[0])

        intercept_unary(monkeypatch, delayed)

    async def deliver(self) -> None:
        self._released.set()
        await asyncio.gather(*self.held, return_exceptions=True)


Call = Callable[[Client], Coroutine[Any, Any, object]]
