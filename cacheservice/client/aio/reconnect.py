"""Keeps a stream to a node open: reopens it whenever it ends, with exponential backoff."""

import asyncio
from contextlib import suppress
from typing import Protocol

from cacheservice.client.batching.node_stream import NodeStream
from cacheservice.client.cluster.channel import (
    FIRST_PAUSE_SECONDS,
    LONGEST_PAUSE_SECONDS,
    NodeStubs,
    reconnect_pauses,
)
from cacheservice.client.cluster.nodes import stream_error
from cacheservice.client.near_cache.tracked.watch import NearWatch, TrackedStream
from cacheservice.rpc.channel import CONNECT_SECONDS, CallFailed, ClientCall, ConnectFailed
from cacheservice.util.backoff import Backoff


class LinkState(Protocol):
    """The state of an AsyncioLink. Its coroutines are in this module because compiled modules have none."""

    stream: NodeStream
    call: ClientCall | None
    is_wanted: asyncio.Event
    near: NearWatch | None


async def keep_open(link: LinkState, stubs: NodeStubs) -> None:
    """Opens one Exchange call after another, from the first need until it is cancelled."""
    await link.is_wanted.wait()
    stream, backoff = link.stream, Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
    while True:
        failure = None
        try:
            await _use(link, await _open(stream, stubs), backoff)
        except CallFailed as ended:
            failure = ended
        error, maybe_executed = stream_error(stream.address, failure)
        link.is_wanted.clear()
        stream.failed(error, maybe_executed=maybe_executed)
        is_refused = isinstance(failure, ConnectFailed) and failure.is_refused
        shortest, longest = reconnect_pauses(backoff, is_refused=is_refused)
        await asyncio.sleep(shortest)
        with suppress(TimeoutError):
            async with asyncio.timeout(longest - shortest):
                await link.is_wanted.wait()


async def _open(stream: NodeStream, stubs: NodeStubs) -> ClientCall:
    """Makes one attempt to open the stream. While it is slow, waiting batches go to other nodes."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def fail_over() -> None:
        nonlocal timer
        timer = loop.call_later(CONNECT_SECONDS, fail_over)
        error, _ = stream_error(stream.address, ConnectFailed.late(stream.address, CONNECT_SECONDS))
        stubs.connect_error = error.message
        stream.failed(error, maybe_executed=False)

    timer = loop.call_later(CONNECT_SECONDS, fail_over)
    try:
        return await stubs.exchange(stream.receive, stream.wake, CONNECT_SECONDS)
    finally:
        timer.cancel()


async def _use(link: LinkState, call: ClientCall, backoff: Backoff) -> None:
    """Attaches the call to the link, and waits for its end. Raises CallFailed."""
    link.call = call
    link.stream.tracking = source = None if link.near is None else TrackedStream(link.near, call.stream.send)
    link.stream.opened(call.clock)
    try:
        await call.finished()
    finally:
        link.call = None
        if source is not None:
            source.ended()
        if link.stream.ended():
            backoff.reset()
        await call.close()
