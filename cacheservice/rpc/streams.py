"""Serves streams whose requests are processed as they arrive."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from cacheservice.rpc.http2.dispatch import Handler
from cacheservice.rpc.http2.headers import DEADLINE_EXCEEDED, CallStatus
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.stream import Stream
from cacheservice.rpc.in_flight import InFlight
from cacheservice.rpc.requests import (
    DirectStream,
    LateRequests,
    MaybePending,
    QueueDelayEstimator,
    Refusal,
    Watch,
    never,
)


class Streams:
    """Serves streams until their callers end them, or `close` does."""

    def __init__(self, arrivals: QueueDelayEstimator | None = None) -> None:
        self._arrivals = arrivals or QueueDelayEstimator()
        self._open: InFlight[DirectStream] = InFlight()
        self._timers: dict[DirectStream, asyncio.TimerHandle] = {}
        """Timers that end streams at their deadlines. Few streams have one."""
        self._closed = False

    def close(self) -> None:
        """Ends the streams, each after it has answered what it has read."""
        self._closed = True
        for stream in list(self._open):
            stream.stop_reading()

    def finished(self, seconds: float) -> Coroutine[Any, Any, object]:
        """Waits until all streams have ended, for at most `seconds`."""
        return self._open.ended(seconds)

    def handler(
        self,
        parse: Callable[[bytes], Any],
        begin: Callable[[Any], MaybePending],
        requests: Callable[[Any], Iterable[Any]] | None = None,
        buffers: MemoryBudget | None = None,
        refusal: Refusal = never,
        watch: Watch | None = None,
    ) -> Handler:
        """Creates the handler of a method. `begin` processes each of the `requests` in a message, or the
        message itself.

        By default, all callers share the memory limits for clients. With `buffers`, callers of this method
        have separate ones, and requests in progress do not count there, because they may be waiting for such
        callers. `watch` is told of late answers.
        """

        def serve(call: Stream) -> DirectStream:
            loop = asyncio.get_running_loop()
            if buffers is not None:
                call.share.move(buffers)
            call.waits_for_memory = True
            call.respond()
            stream = DirectStream(
                call,
                parse,
                begin,
                requests,
                self._discard,
                self._arrivals,
                refusal,
                None if watch is None else LateRequests(watch, self._arrivals),
                counts=buffers is None,
            )
            if call.timeout is not None:
                late = CallStatus(DEADLINE_EXCEEDED, "its caller waits no longer")
                self._timers[stream] = loop.call_later(call.timeout, stream.end, late)
            self._open.add(stream)
            if self._closed:
                loop.call_soon(stream.stop_reading)
            return stream

        return serve

    def _discard(self, stream: DirectStream) -> None:
        self._open.discard(stream)
        timer = self._timers.pop(stream, None)
        if timer is not None:
            timer.cancel()
