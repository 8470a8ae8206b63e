"""Gives unary writes a deadline on the node's own clock, so that they expire wherever they are delayed."""

from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any

from google.rpc.code_pb2 import DEADLINE_EXCEEDED

from cacheservice.rpc.channel import BlockingChannel, CallFailed, Channel, ConnectFailed, encode_headers
from cacheservice.rpc.deadlines import DEADLINE_HEADER, ClockEstimate
from cacheservice.wire.status import from_call

MAX_CLOCKS = 256
"""Maximum number of nodes behind one address whose clocks are remembered."""
READING_SECONDS = 300
"""Time for which a reading is used. The allowance for drift grows to 60 ms meanwhile."""

Metadata = tuple[tuple[str, str], ...]
DRY_RUN: Metadata = ((DEADLINE_HEADER, "unknown"),)
"""No node executes a write with this metadata."""

_SERVICES = ("CacheService", "CollectionService", "DriverService", "TopicService")
_HARMLESS_IF_LATE = ("Get", "BatchGet", "Scan", "Export", "RenewLeases", "ReleaseLease")


class DeadlineChannel:
    """Adds DEADLINE_HEADER to a channel's writes. A node refuses the first one, and reports its clock."""

    def __init__(self, target: str, channel: Channel | BlockingChannel) -> None:
        self._target = target
        self._channel = channel
        self.unary_stream = channel.unary_stream if isinstance(channel, Channel) else None
        self._clocks: dict[str, tuple[ClockEstimate, float]] = {}
        """The clocks by id, with their times of expiry. Threads share it, so it is replaced, not changed."""

    def unary_unary(self, path: str, *codecs: Any) -> Callable[..., Awaitable[Any]]:
        call = self._channel.unary_unary(path, *codecs)
        service, _, method = path.rpartition("/")
        is_write = method == "Flush" or (service.endswith(_SERVICES) and method not in _HARMLESS_IF_LATE)
        return partial(self._write, call) if is_write else call

    async def _write(
        self,
        call: Callable[..., Awaitable[Any]],
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> Any:
        if metadata == DRY_RUN:
            return await call(request, timeout=timeout, headers=_encoded_header("unknown"))
        if timeout is None:
            return await call(request)
        now = self._channel.time
        deadline = now() + timeout
        attempt = getattr(getattr(request, "options", request), "attempt", None)
        while (left := deadline - now()) > 0:
            if attempt is not None and attempt.request_id:
                attempt.timeout_seconds = max(1, int(left * 1_000)) / 1_000
            try:
                return await call(request, timeout=left, headers=self._header(deadline, left))
            except CallFailed as failure:
                reading = from_call(*failure.status).metadata
                if "resend" in reading:
                    self._clocks = {}  # A reading that came late makes every attempt seem old.
                    continue
                if "clock_id" not in reading:
                    if failure.status.code == DEADLINE_EXCEEDED:
                        self._clocks = {}  # A reading that came late shortens every deadline.
                    raise
            await self._channel.update_time()  # It must not be from before the reading.
            clock = ClockEstimate(now)
            clock.observe(max(1, int(reading["clock_ms"])))
            recent = dict(list(self._clocks.items())[1 - MAX_CLOCKS :])
            self._clocks = recent | {reading["clock_id"]: (clock, now() + READING_SECONDS)}
        raise ConnectFailed(f"the call did not reach {self._target} in time", DEADLINE_EXCEEDED)

    def _header(self, deadline: float, left: float) -> bytes:
        # Rounded down, because nodes cache the headers that they have decoded.
        step = 16 if left > 0.2 else 1
        times = [
            f"{name}={clock.deadline_ms(deadline) // step * step}"
            for name, (clock, expires_at) in self._clocks.items()
            if expires_at > deadline - left
        ]
        return _encoded_header(",".join(times) or "unknown")


@lru_cache(maxsize=16)
def _encoded_header(value: str) -> bytes:
    return encode_headers([(DEADLINE_HEADER, value)])
