"""Keeps the slowest calls of the last minutes, and what they have waited for.

LateRequests finds out which requests of streams are late, and `watched` in timing.py which unary calls.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappush, heappushpop, nlargest
from time import monotonic
from typing import Any, Final, NamedTuple, TypeAlias

from cacheservice.latency import QUEUE, REASONS, CallWaits
from cacheservice.namespace import namespace_of
from cacheservice.node.shard.stats.traffic import MAX_NAME_LENGTH, OTHERS
from cacheservice.rpc.server import OnSlow
from cacheservice.v1 import admin_pb2 as pb
from cacheservice.v1 import cache_pb2, peer_pb2
from cacheservice.wire import EXCHANGE, PEER_EXCHANGE

MINUTES: Final = 5
"""Number of minutes for which calls are kept."""
MOST_KEPT: Final = 5
"""Number of calls that are kept of each minute, and told of all of them, for each reason."""
_MINUTE: Final = 60.0


class LateCall(NamedTuple):
    """A call that was answered late. Times are in seconds, `answered` by `monotonic`."""

    seconds: float
    answered: float
    method: str
    namespace: str
    caller: str
    spent: tuple[float, ...]
    """The seconds by reason."""


Described: TypeAlias = tuple[str, str, str]
"""Which call it was: its method, one of its keys or "", and the name of the calling application or ""."""
Describe: TypeAlias = Callable[[Any], Described]
"""Describes a call by its request."""


class SlowCalls:
    """Calls that were answered late, apart by what they waited for most.

    So those that wait for long loads, as they should, do not displace one that waited for a broken replica.
    """

    def __init__(self, now: Callable[[], float] = monotonic) -> None:
        """`now` returns the time in seconds."""
        self.now = now
        self.counts = [0] * len(REASONS)
        """Number of late calls since the start, by what they waited for most."""
        self._minutes: deque[list[list[LateCall]]] = deque(maxlen=MINUTES + 1)
        """For each minute and reason a heap, whose first call is the fastest; the latest minute is last."""
        self._minute_ends = 0.0

    def add(self, describe: Describe, request: Any, waits: CallWaits, queued: float, seconds: float) -> None:
        """Keeps a call that has just been answered, if it is among the slowest ones. See OnSlow."""
        now = self.now()
        if now >= self._minute_ends:
            self._minute_ends = now + _MINUTE
            self._minutes.append([[] for _ in REASONS])
        if 2 * queued >= seconds and _are_slower(self._minutes[-1][QUEUE], seconds):
            self.counts[QUEUE] += 1
            return  # The short way for an overloaded node, where every call is late.
        spent = waits.divided(queued, seconds)
        reason = spent.index(max(spent))
        self.counts[reason] += 1
        slowest = self._minutes[-1][reason]
        if _are_slower(slowest, seconds):
            return
        method, key, caller = describe(request)
        late = LateCall(seconds, now, method, _name(namespace_of(key)), _name(caller), tuple(spent))
        if len(slowest) < MOST_KEPT:
            heappush(slowest, late)
        else:
            heappushpop(slowest, late)

    def of_client(self, caller: str) -> OnSlow:
        """Returns what keeps the late batches of a stream of that application."""
        return partial(self.add, partial(described_batch, caller))

    def of_nodes(self) -> OnSlow:
        """Returns what keeps the late requests on streams of other nodes."""
        return partial(self.add, described_peer_request)

    def told(self) -> list[pb.SlowCall]:
        """Returns the slowest calls of the last MINUTES for each reason; the slowest of all comes first."""
        now = self.now()
        since = now - MINUTES * _MINUTE
        kept: list[LateCall] = []
        for reason in range(len(REASONS)):
            recent = [call for minute in self._minutes for call in minute[reason] if call.answered > since]
            kept += nlargest(MOST_KEPT, recent)
        return [_told(call, now) for call in sorted(kept, reverse=True)]


def _are_slower(kept: list[LateCall], seconds: float) -> bool:
    """Whether the heap is full of calls that took at least so long."""
    return len(kept) == MOST_KEPT and seconds <= kept[0].seconds


def _name(text: str) -> str:
    """Returns the name of a namespace or caller, or OTHERS if it is so long that it is hardly one."""
    return text if len(text) <= MAX_NAME_LENGTH else OTHERS


def _told(call: LateCall, now: float) -> pb.SlowCall:
    by_reason = sorted(zip(call.spent, REASONS, strict=True), reverse=True)
    return pb.SlowCall(
        method=call.method,
        namespace=call.namespace,
        caller=call.caller,
        seconds=call.seconds,
        seconds_ago=now - call.answered,
        spent=[pb.TimeSpent(reason=reason, seconds=seconds) for seconds, reason in by_reason if seconds],
    )


def described_batch(caller: str, request: cache_pb2.ExchangeRequest) -> Described:
    """Describes a batch of a client."""
    kind = request.WhichOneof("batch")
    if kind is None:
        return EXCHANGE[1:], "", caller
    batch = getattr(request, kind)
    key = _key_of(batch.operations) if kind == "operations" else first_key(batch)
    return f"{EXCHANGE[1:]} {kind}", key, caller


def described_peer_request(request: peer_pb2.PeerServiceExchangeRequest) -> Described:
    """Describes a request of another node, with the application for which that makes it."""
    kind = request.WhichOneof("request")
    if kind is None:
        return PEER_EXCHANGE[1:], "", ""
    asked, key = getattr(request, kind), ""
    if kind == "owned":
        key = described_batch("", asked.batch)[1]
    elif kind == "forward":
        key = _key_of(asked.operations)
    return f"{PEER_EXCHANGE[1:]} {kind}", key, asked.header.caller


def _key_of(operations: Sequence[cache_pb2.KeyOperation | peer_pb2.Operation]) -> str:
    """Returns the first key of a batch of operations; "" if there is none."""
    fields = operations[0].ListFields() if operations else ()
    return first_key(fields[0][1]) if fields else ""


def first_key(request: Any) -> str:
    """Returns the first key in a request of an application, or its prefix; "" if it has neither."""
    if key := getattr(request, "key", "") or getattr(request, "prefix", ""):
        return str(key)
    if keys := getattr(request, "keys", ()):
        return str(keys[0])
    several = getattr(request, "requests", ()) or getattr(request, "leases", ())
    return str(several[0].key) if several else ""
