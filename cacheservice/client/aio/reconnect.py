"""Keeps a stream to a node open: reopens it whenever it ends, with exponential backoff."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Protocol

from cacheservice.client.batching.node_stream import NodeStream
from cacheservice.client.cluster.channel import FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS, Backoff, NodeStubs
from cacheservice.client.cluster.nodes import stream_error
from cacheservice.rpc.channel import CONNECT_SECONDS, CallFailed, ClientCall


class LinkState(Protocol):
    """The state of an AsyncioLink. Its coroutines are in this module because compiled modules have none."""

    stream: NodeStream
    call: ClientCall | None
    is_wanted: asyncio.Event


async def keep_open(link: LinkState, stubs: NodeStubs) -> None:
    """Opens one Exchange call after another, until it is cancelled."""
    stream, backoff = link.stream, Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
    while True:
        failure = None
        try:
            await _use(link, await stubs.exchange(stream.receive, stream.wake, CONNECT_SECONDS), backoff)
        except CallFailed as ended:
            failure = ended
        error, maybe_executed = stream_error(stream.address, failure)
        link.is_wanted.clear()
        stream.failed(error, maybe_executed=maybe_executed)
        await asyncio.sleep(FIRST_PAUSE_SECONDS)
        with suppress(TimeoutError):
            async with asyncio.timeout(backoff.next()):
                await link.is_wanted.wait()


async def _use(link: LinkState, call: ClientCall, backoff: Backoff) -> None:
    """Attaches the call to the link, and waits for its end. Raises CallFailed."""
    link.call = call
    link.stream.opened(call.clock)
    try:
        await call.finished()
    finally:
        link.call = None
        if link.stream.ended():
            backoff.reset()
        await call.close()
