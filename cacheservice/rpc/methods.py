"""Registers the handlers of generated gRPC code, and tracks their calls."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from functools import partial
from typing import Any

from cacheservice.rpc.call import Method, ServedCall
from cacheservice.rpc.call_tasks import end_all
from cacheservice.rpc.fair_queue import FairQueue
from cacheservice.rpc.http2.dispatch import Handler
from cacheservice.rpc.http2.headers import DEADLINE_EXCEEDED, CallStatus
from cacheservice.rpc.http2.stream import Stream
from cacheservice.rpc.in_flight import InFlight
from cacheservice.rpc.requests import QueueDelayEstimator

START_SECONDS = 0.5
"""Time for which calls wait at a node that is starting."""
CHECK_SECONDS = 0.1
"""Interval at which deadlines are checked. Callers time out by themselves; this ends the methods."""


def _soon(call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(call)


class Methods:
    """Replaces grpcio's server in the generated functions `add_..._to_server`.

    Methods that are None are served by others. Calls of the services in `first` begin at once; all others
    take turns (see FairQueue).
    """

    def __init__(self, first: Collection[str] = ()) -> None:
        self._queue = FairQueue(time.monotonic, _soon)
        self._arrivals = QueueDelayEstimator()
        self._first = first
        self.handlers: dict[str, Handler] = {}
        """Handlers by path."""
        self._open: InFlight[ServedCall] = InFlight()
        self._timer: asyncio.TimerHandle | None = None

    def add_generic_rpc_handlers(self, handlers: Any) -> None:
        """Does nothing, because the same handlers are also registered by name."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        queue = None if service in self._first else self._queue
        for name, handler in handlers.items():
            kinds = handler.unary_unary, handler.unary_stream, handler.stream_unary, handler.stream_stream
            parse, serialize = handler.request_deserializer, handler.response_serializer
            for work in filter(None, kinds):
                method = Method(work, parse, serialize, handler.request_streaming, handler.response_streaming)
                self.handlers[f"/{service}/{name}"] = partial(self._begun, method, queue)

    def hold(self) -> None:
        """Lets calls wait for `release`, for at most START_SECONDS, instead of being refused as too early.

        Proxies that do not check a node's health use it again as soon as it accepts connections.
        """
        self._queue.hold()
        asyncio.get_running_loop().call_later(START_SECONDS, self._queue.release)

    def release(self) -> None:
        """Begins the calls that are waiting since `hold`."""
        self._queue.release()

    def finish(self, seconds: float) -> Coroutine[Any, Any, None]:
        """Waits until no call is in progress. After `seconds`, cancels those that are left."""
        return end_all(self._open, seconds)

    def _begun(self, method: Method, queue: FairQueue | None, call: Stream) -> ServedCall:
        served = ServedCall(method, call, self._open, self._arrivals, queue)
        self._open.add(served)
        if served.deadline is not None and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)
        return served

    def _check(self) -> None:
        """Cancels calls whose deadline has passed."""
        loop = asyncio.get_running_loop()
        now = time.monotonic()
        late: list[ServedCall] = []
        is_any_limited = False
        for call in self._open:
            if (deadline := call.deadline) is not None:
                is_any_limited = True
                if deadline <= now:
                    late.append(call)
        for call in late:
            call.cancel(CallStatus(DEADLINE_EXCEEDED, "its caller waits no longer"))
        self._timer = loop.call_later(CHECK_SECONDS, self._check) if is_any_limited else None
