"""Gives unary writes a deadline on the node's own clock, so that they expire wherever they are delayed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any

from cachetools import TTLCache
from google.rpc.code_pb2 import DEADLINE_EXCEEDED

from cacheservice.rpc.channel import CallFailed, Channel, ConnectFailed, Connector, encode_headers
from cacheservice.rpc.deadlines import DEADLINE_HEADER, ServerClock
from cacheservice.wire import from_call

MAX_CLOCKS = 256
"""Maximum number of nodes behind one address whose clocks are remembered."""
READING_SECONDS = 300
"""Time for which a reading is used. The allowance for drift grows to 60 ms meanwhile."""

_SERVICES = ("CacheService", "CollectionService", "TopicService")
_HARMLESS_IF_LATE = ("Get", "BatchGet", "Scan", "RenewLeases", "ReleaseLease")


class DeadlineChannel(Channel):
    """A channel whose writes carry DEADLINE_HEADER. A node refuses the first one, and reports its clock."""

    def __init__(self, target: str, connector: Connector, traceparent: Callable[[], str] = str) -> None:
        super().__init__(target, connector, traceparent)
        self._clocks: TTLCache[str, ServerClock] = TTLCache(MAX_CLOCKS, READING_SECONDS)

    def unary_unary(self, path: str, *codecs: Any, **options: Any) -> Callable[..., Awaitable[Any]]:
        call = super().unary_unary(path, *codecs, **options)
        service, _, method = path.rpartition("/")
        is_write = method == "Flush" or (service.endswith(_SERVICES) and method not in _HARMLESS_IF_LATE)
        return partial(self._write, call) if is_write else call

    async def _write(
        self, call: Callable[..., Awaitable[Any]], request: Any, *, timeout: float | None = None
    ) -> Any:
        if timeout is None:
            return await call(request)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while (left := deadline - loop.time()) > 0:
            try:
                return await call(request, timeout=left, headers=self._header(deadline, left))
            except CallFailed as failure:
                reading = from_call(*failure.status).metadata
                if "clock_id" not in reading:
                    if failure.status.code == DEADLINE_EXCEEDED:
                        self._clocks.clear()  # A reading that came late shortens every deadline.
                    raise
            clock = ServerClock()
            clock.observe(max(1, int(reading["clock_ms"])))
            await clock.is_known
            self._clocks[reading["clock_id"]] = clock
        raise ConnectFailed(f"the call did not reach {self._target} in time", DEADLINE_EXCEEDED)

    def _header(self, deadline: float, left: float) -> bytes:
        # Rounded down, because nodes cache the headers that they have decoded.
        step = 16 if left > 0.2 else 1
        clocks = [(name, self._clocks.get(name)) for name in self._clocks]
        times = [f"{name}={clock.deadline_ms(deadline) // step * step}" for name, clock in clocks if clock]
        return _encoded_header(",".join(times) or "unknown")


@lru_cache(maxsize=16)
def _encoded_header(value: str) -> bytes:
    return encode_headers([(DEADLINE_HEADER, value)])
