"""Keeps a stream to a node open: reopens it whenever it ends, with exponential backoff."""

from __future__ import annotations

import asyncio
from typing import Protocol

from cacheservice.client.cluster.channel import Backoff, NodeStubs
from cacheservice.client.cluster.nodes import error_of
from cacheservice.errors import CacheServiceError, NotReady, Unavailable
from cacheservice.rpc.channel import CONNECT_SECONDS, CallFailed, ClientCall, ConnectFailed

_FIRST_PAUSE_SECONDS = 0.1
_LONGEST_PAUSE_SECONDS = 2.0


class StreamUser(Protocol):
    """The callbacks of NodeStream. Its coroutines are in this module because compiled modules have none."""

    address: str

    def opened(self, call: ClientCall) -> None: ...
    def receive(self, message: bytes) -> None: ...
    def wake(self) -> None: ...
    def ended(self) -> bool: ...
    def failed(self, error: CacheServiceError, *, maybe_executed: bool) -> None: ...
    def begin_idle(self) -> asyncio.Future[None] | None: ...
    def end_idle(self) -> None: ...


async def keep_open(node: StreamUser, stubs: NodeStubs) -> None:
    """Opens one stream after another for the node, until it is cancelled."""
    backoff = Backoff(_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)
    while True:
        try:
            stream = await stubs.exchange(node.receive, node.wake, CONNECT_SECONDS)
        except ConnectFailed as error:
            failure, maybe_executed = error_of(error)
        else:
            failure, maybe_executed = await _use(node, stream, backoff)
        node.failed(failure, maybe_executed=maybe_executed)
        await _pause(node, backoff.next())


async def _use(node: StreamUser, stream: ClientCall, backoff: Backoff) -> tuple[CacheServiceError, bool]:
    """Attaches the stream to `node`, and waits for its end.

    Returns the reason, and whether the node may have executed the batches that are still in flight.
    """
    node.opened(stream)
    try:
        await stream.finished()
    except CallFailed as failure:
        error, maybe_executed = error_of(failure)
        if type(error) is Unavailable and not maybe_executed:
            error = NotReady(error.message)
        return error, maybe_executed
    else:
        return NotReady(f"{node.address} is about to stop"), False
    finally:
        had_responses = node.ended()
        await stream.close()
        if had_responses:
            backoff.reset()


async def _pause(node: StreamUser, seconds: float) -> None:
    """Sleeps for the minimum backoff, then for up to `seconds` more while no operation is queued."""
    await asyncio.sleep(_FIRST_PAUSE_SECONDS)
    wakeup = node.begin_idle()
    if wakeup is not None:
        await asyncio.wait((wakeup,), timeout=seconds)
        node.end_idle()
