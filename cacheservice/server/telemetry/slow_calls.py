"""The slow call log: the slowest calls of the last minutes, with a breakdown of their time.

The transport reports slow requests on streams; `with_slow_log` in timing.py reports slow unary calls.
The scheduler reports long steps of background jobs.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappush, heappushpop, nlargest
from time import monotonic
from typing import Any, Final, NamedTuple, TypeAlias

from google.protobuf.message import DecodeError

from cacheservice.driver.v1 import driver_pb2
from cacheservice.key_filters import prefix_of
from cacheservice.keys import namespace_of
from cacheservice.node.shard.stats.traffic import OTHERS
from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.server import OnSlow
from cacheservice.rpc.traces import trace_id_of
from cacheservice.telemetry.latency import QUEUE, REASONS, CallWaits
from cacheservice.v1 import admin_pb2 as pb
from cacheservice.wire import flat
from cacheservice.wire.flat import PEER_GET, FlatPeerRequest, FlatRequest
from cacheservice.wire.status import EXCHANGE, PEER_EXCHANGE

MAX_NAME_LENGTH: Final = 64
"""Longer names of namespaces and callers are not recorded."""
MINUTES: Final = 5
"""Number of minutes for which calls are kept."""
MAX_KEPT: Final = 5
"""Number of slow calls that are kept per minute and cause, and reported per cause."""
JOB_METHOD: Final = "background job"
"""The method under which a long step is listed as a slow call. The job's name is its only cause of delay."""
_JOBS: Final = len(REASONS)
"""Index of the long steps among the causes."""
_MINUTE: Final = 60.0
_BATCH_OF_KIND: Final = {
    flat.GET: "get",
    flat.GET_NEAREST: "get",
    flat.GET_OR_LEASE: "get",
    flat.SET: "set",
    flat.DELETE: "delete",
}
"""The name in the log for each kind of flat message: that of the batch with the same operation."""


class SlowCall(NamedTuple):
    """An entry of the slow call log. Times are in seconds; `finished` is a `monotonic` reading."""

    seconds: float
    finished: float
    method: str
    namespace: str
    caller: str
    spent: list[tuple[float, str]]
    """Seconds spent on each cause of delay, with its name."""
    trace_id: str = ""


CallDescription: TypeAlias = tuple[str, str, str]
"""A call's method, one of its keys or "", and the name of the calling application or ""."""
Describe: TypeAlias = Callable[[Any], CallDescription]
"""Describes a call by its request."""


class SlowCalls:
    """Keeps the slowest recent calls, separately for each main cause of delay.

    So calls that wait for a slow loader do not displace a call that waited for a broken replica.
    """

    def __init__(self, now: Callable[[], float] = monotonic) -> None:
        """Creates an empty log. `now` is a monotonic clock in seconds."""
        self.now = now
        self.counts = [0] * len(REASONS)
        """Number of slow calls since startup, by main cause, in the order of REASONS."""
        self._minutes: deque[list[list[SlowCall]]] = deque(maxlen=MINUTES + 1)
        """One min-heap of calls per minute and cause, the latest minute last."""
        self._minute_ends = 0.0

    def add(
        self,
        describe: Describe,
        request: Any,
        waits: CallWaits,
        queued: float,
        seconds: float,
        span: str = "",
    ) -> None:
        """Counts a slow call that took `seconds`, and keeps it if it is among this minute's slowest.

        `span` is its `traceparent`, if it has one.
        """
        now = self.now()
        minute = self._minute(now)
        if 2 * queued >= seconds and _are_slower(minute[QUEUE], seconds):
            self.counts[QUEUE] += 1
            return  # Fast path for an overloaded node, where every call is slow.
        spent = waits.breakdown(queued, seconds)
        reason = QUEUE
        for other in range(len(spent)):
            if spent[other] > spent[reason]:
                reason = other
        self.counts[reason] += 1
        if _are_slower(minute[reason], seconds):
            return
        method, key, caller = describe(request)
        named = list(zip(spent, REASONS, strict=True))
        namespace, trace_id = _name(namespace_of(key)), trace_id_of(span)
        _keep(minute[reason], SlowCall(seconds, now, method, namespace, _name(caller), named, trace_id))

    def add_step(self, job: str, cpu_ns: int) -> None:
        """Keeps a long step of a background job if it is among this minute's longest."""
        now, seconds = self.now(), cpu_ns / 1e9
        _keep(self._minute(now)[_JOBS], SlowCall(seconds, now, JOB_METHOD, "", "", [(seconds, job)]))

    def _minute(self, now: float) -> list[list[SlowCall]]:
        """Returns the heaps of the current minute."""
        if now >= self._minute_ends:
            self._minute_ends = now + _MINUTE
            self._minutes.append([[] for _ in range(_JOBS + 1)])
        return self._minutes[-1]

    def of_client(self, caller: str) -> OnSlow:
        """Returns the callback that logs slow batches on a stream of the application `caller`."""
        return partial(self.add, partial(describe_batch, caller))

    def of_nodes(self) -> OnSlow:
        """Returns the callback that logs slow requests on streams from other nodes."""
        return self._add_of_node

    def _add_of_node(self, request: Any, waits: CallWaits, queued: float, seconds: float) -> None:
        # Messages of the agreement protocol are not logged, since no application sends them.
        if isinstance(request, FlatPeerRequest) or not request.HasField("agree"):
            self.add(describe_peer_request, request, waits, queued, seconds)

    def slowest(self) -> list[pb.SlowCall]:
        """Returns the slowest calls of the last MINUTES for each reason; the slowest of all comes first."""
        now = self.now()
        since = now - MINUTES * _MINUTE
        kept: list[SlowCall] = []
        for reason in range(_JOBS + 1):
            recent = [call for minute in self._minutes for call in minute[reason] if call.finished > since]
            kept += nlargest(MAX_KEPT, recent)
        return [_to_proto(call, now) for call in sorted(kept, reverse=True)]


def _keep(slowest: list[SlowCall], call: SlowCall) -> None:
    if len(slowest) < MAX_KEPT:
        heappush(slowest, call)
    else:
        heappushpop(slowest, call)


def _are_slower(kept: list[SlowCall], seconds: float) -> bool:
    """Whether the heap is full, and all its calls took at least `seconds`."""
    return len(kept) == MAX_KEPT and seconds <= kept[0].seconds


def _name(text: str) -> str:
    """Returns a namespace or caller name, or OTHERS if it exceeds MAX_NAME_LENGTH."""
    return text if len(text) <= MAX_NAME_LENGTH else OTHERS


def _to_proto(call: SlowCall, now: float) -> pb.SlowCall:
    by_reason = sorted(call.spent, reverse=True)
    return pb.SlowCall(
        method=call.method,
        namespace=call.namespace,
        caller=call.caller,
        trace_id=call.trace_id,
        seconds=call.seconds,
        seconds_ago=now - call.finished,
        spent=[pb.TimeSpent(reason=reason, seconds=seconds) for seconds, reason in by_reason if seconds],
    )


def describe_batch(caller: str, request: driver_pb2.ExchangeRequest | FlatRequest) -> CallDescription:
    """Returns the method, first key and caller of a client's batch, for the slow call log."""
    if isinstance(request, FlatRequest):
        return f"{EXCHANGE[1:]} {_BATCH_OF_KIND.get(request.kind, 'operations')}", request.key, caller
    kind = request.WhichOneof("batch")
    if kind is None:
        return EXCHANGE[1:], "", caller
    batch = getattr(request, kind)
    key = _key_of(batch.operations) if kind == "operations" else first_key(batch)
    return f"{EXCHANGE[1:]} {kind}", key, caller


def describe_peer_request(request: peer_pb2.PeerServiceExchangeRequest | FlatPeerRequest) -> CallDescription:
    """Returns the method, first key and original caller of another node's request, for the slow call log."""
    if isinstance(request, FlatPeerRequest):
        if request.is_copy:
            return f"{PEER_EXCHANGE[1:]} replicate", "", ""
        try:
            caller = peer_pb2.PeerHeader.FromString(request.header).caller
        except DecodeError:
            caller = ""
        call = "owned" if request.kind == PEER_GET else "forward"
        return f"{PEER_EXCHANGE[1:]} {call}", request.key, caller
    kind = request.WhichOneof("request")
    if kind is None:
        return PEER_EXCHANGE[1:], "", ""
    key = ""
    if kind == "owned":
        key = describe_batch("", request.owned.batch)[1]
    elif kind == "forward":
        key = _key_of(request.forward.operations)
    return f"{PEER_EXCHANGE[1:]} {kind}", key, request.header.caller


def _key_of(operations: Sequence[driver_pb2.KeyOperation | peer_pb2.Operation]) -> str:
    """Returns the first key of a batch of operations; "" if there is none."""
    fields = operations[0].ListFields() if operations else ()
    return first_key(fields[0][1]) if fields else ""


def first_key(request: Any) -> str:
    """Returns the first key in a request of an application, or its prefix; "" if it has neither."""
    if key := getattr(request, "key", "") or getattr(request, "prefix", ""):
        return prefix_of(key)
    if keys := getattr(request, "keys", ()):
        return str(keys[0])
    items = getattr(request, "requests", ()) or getattr(request, "leases", ())
    return str(items[0].key) if items else ""
