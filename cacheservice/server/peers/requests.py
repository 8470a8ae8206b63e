"""Batches the requests to a peer on one stream, and splits the responses among their callers.

The clients have a batcher of their own, in client/batching/batcher.py, because they collect single operations
into columns, while a node forwards requests that are complete.
"""

import asyncio
import logging
from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol

from cacheservice.errors import (
    CacheServiceError,
    ClusterIdMismatch,
    DeadlineExceeded,
    EntriesLost,
    NodeIdMismatch,
    NotReady,
    Postponed,
    ProtocolMismatch,
    Unavailable,
)
from cacheservice.limits import BYTES_PER_TURN, MAX_COMBINED, MAX_COMBINED_BYTES, MAX_TRACES, SLOW_SECONDS
from cacheservice.membership import OLDEST_PROTOCOL, PROTOCOL
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.deadlines import ServerClock
from cacheservice.rpc.traces import TRACES
from cacheservice.server.codecs.replication import ReplicaCompressor
from cacheservice.telemetry.otel import Trace, add_traces
from cacheservice.util.eager_future import EagerFuture
from cacheservice.wire.flat import (
    MAX_ROWS_BYTES,
    PEER_RESPONSE_TAG,
    FlatPeerRequest,
    fits_flat,
    read_response,
)
from cacheservice.wire.status import from_status

_log = logging.getLogger(__name__)

EXPIRY_SECONDS = 0.01
"""Time between two searches for requests that have timed out, while a peer does not respond."""
CHECK_SECONDS = 0.1
"""Interval at which a connection with requests in flight is checked for an outage."""
SILENT_SECONDS = 0.4
"""Time without any response after which a timeout moves new requests to a new connection."""
TARGET_RESPONSE_BYTES: Final = 4 * 1024 * 1024
"""Target for the size of the response to a combined message. The peer builds it in one step."""
MAX_CACHED: Final = 1_000
"""Maximum number of cached headers. The cache is then cleared, as some of its nodes will have left."""


class StreamEnded(Exception):
    """The stream ended before the response arrived. With `was_sent`, the peer may have received the
    request. With `is_refused`, the peer's port is closed."""

    def __init__(self, reason: str, *, was_sent: bool, is_refused: bool = False) -> None:
        super().__init__(reason)
        self.was_sent = was_sent
        self.is_refused = is_refused


class PeerRequest(EagerFuture[Any]):
    """A caller's request, whose rows can be combined with those of other requests.

    Requests with the same `kind` can be sent together; those with an empty `kind` are sent alone. `size` is
    the approximate payload in bytes. With `has_changes`, the rows are changes, whose values may be sent
    compressed.
    """

    def __init__(self, kind: str, rows: list[Any], size: int, timeout_ms: int, has_changes: bool) -> None:
        super().__init__()
        self.kind = kind
        self.rows = rows
        self.size = size
        self.timeout_ms = timeout_ms
        self.was_sent = False
        self.traces = TRACES.get()
        self.has_changes = has_changes
        self.deadline = 0.0
        """When the request times out, in seconds of the event loop's clock."""
        self.positions: list[int] | None = None
        """Where its rows are in the message, if any reads of that message share a row."""
        self.is_prompt = False
        """Whether the peer can usually respond at once, while others of its kind wait for replicas."""
        self.has_unknown_keys = False
        """Whether it may use more than its `keys`, as a script does, so that nothing may overtake it."""

    def keys(self) -> list[str]:
        """Returns the keys on which it must keep its order with others of its kind, if any `is_prompt`."""
        return []

    def read_ids(self, _rows: list[Any], /) -> list[Any] | None:
        """Returns for each row of a message what equal plain reads have in common, or None for other rows.

        Returns None instead if no two rows can be equal reads.
        """
        return None

    def is_read(self) -> bool:
        """Whether it is a client's request that changes nothing, and so may fail with Postponed once sent."""
        return False

    def own_copy(self, row: Any, /) -> Any:
        """Returns the response to a shared row as an object that the caller may change."""
        return row

    def value_bytes(self, _row: Any, /) -> int:
        """Returns the size of the value in the response to a row, if that is a read."""
        return 0

    def to_request(self, rows: list[Any]) -> peer_pb2.PeerServiceExchangeRequest:
        """Creates the message from the rows of all requests in it."""
        raise NotImplementedError

    def take_trailer(self) -> list[bytes | memoryview] | None:
        """Returns the serialised fields that `to_request` has left out of its message, if any."""
        return None

    def rows_of(self, response: peer_pb2.PeerServiceExchangeResponse) -> list[Any]:
        """Returns the response to each row of the message; or the whole response, if `kind` is empty."""
        raise NotImplementedError

    def result_of(self, rows: list[Any]) -> Any:
        """Returns the result, given the responses to this request's rows."""
        return rows

    def to_flat(self, _rows: list[Any], _deadline_ms: int, /) -> FlatPeerRequest | None:
        """Like `to_request`, but creates a flat message (wire/flat.py); None if the rows cannot be one."""
        return None

    def flat_rows_of(self, _response: bytes, /) -> list[Any]:
        """Like `rows_of`, for the value of a flat response."""
        raise NotImplementedError

    def failed(self, error: Exception) -> None:
        """Completes `future` after an error."""
        self.future.set_exception(error)

    def fail(self, error: Exception) -> None:
        if not self.done():
            self.failed(error)


class CustomRequest(PeerRequest):
    """A request that gets `to_request` and `rows_of` as functions."""

    def __init__(
        self,
        kind: str,
        rows: list[Any],
        size: int,
        timeout_ms: int,
        to_request: Callable[[list[Any]], peer_pb2.PeerServiceExchangeRequest],
        rows_of: Callable[[peer_pb2.PeerServiceExchangeResponse], list[Any]],
        has_changes: bool = False,
    ) -> None:
        super().__init__(kind, rows, size, timeout_ms, has_changes)
        self._to_request = to_request
        self._rows_of = rows_of

    def to_request(self, rows: list[Any]) -> peer_pb2.PeerServiceExchangeRequest:
        return self._to_request(rows)

    def rows_of(self, response: peer_pb2.PeerServiceExchangeResponse) -> list[Any]:
        return self._rows_of(response)


def unreachable(node_id: str, error: Exception, *, was_sent: bool) -> Exception:
    """Converts errors that mean that the peer did not respond to PeerUnreachable, and returns all others."""
    match error:
        case StreamEnded():
            return PeerUnreachable(
                node_id, str(error), maybe_executed=error.was_sent, is_refused=error.is_refused
            )
        case TimeoutError():
            return PeerUnreachable(node_id, "no answer in time", maybe_executed=was_sent)
        case NotReady() | ClusterIdMismatch() | NodeIdMismatch() | ProtocolMismatch():
            return PeerUnreachable(node_id, error.message, maybe_executed=False)
        case DeadlineExceeded():
            return PeerUnreachable(node_id, error.message, maybe_executed=was_sent)
        case Unavailable() if not isinstance(error, EntriesLost):
            return PeerUnreachable(node_id, error.message, maybe_executed=True)
        case _:
            return error


class RequestSink(Protocol):
    """The sending side of a stream, with backpressure."""

    @property
    def is_blocked(self) -> bool: ...

    def send(self, message: bytes, is_alone: bool = False) -> None: ...

    def send_parts(self, parts: list[bytes | memoryview]) -> None: ...


class OpenCall(Protocol):
    """The call on whose stream requests are sent; see `ClientCall`."""

    @property
    def stream(self) -> RequestSink: ...

    @property
    def clock(self) -> ServerClock: ...

    @property
    def patience(self) -> float: ...

    def is_backing_off(self) -> bool: ...

    def cancel(self) -> None: ...


class _Barrier:
    """Tells which queued requests wait for the messages in flight, of which it gets the first requests.

    A request waits for those of its kind. But a prompt one passes writes, unless it would overtake a queued
    request on one of its keys.
    """

    def __init__(self, in_flight: list[PeerRequest]) -> None:
        self._is_closed: dict[str, bool] = {}
        """For each kind in flight: whether prompt requests wait too."""
        for each in in_flight:
            if each.is_prompt or each.kind not in self._is_closed:
                self._is_closed[each.kind] = each.is_prompt
        self._keys: set[str] = set()
        self._unlisted: list[PeerRequest] = []
        """Waiting requests whose keys are added to `_keys` only if a prompt request follows."""

    def holds(self, request: PeerRequest) -> bool:
        """Must be called for each queued request, in order."""
        if request.kind not in self._is_closed:
            return False
        if self._is_closed[request.kind]:
            return True
        if request.is_prompt:
            while self._unlisted:
                self._keys.update(self._unlisted.pop().keys())
            if not self._keys or self._keys.isdisjoint(request.keys()):
                return False
        self._is_closed[request.kind] = request.has_unknown_keys
        self._unlisted.append(request)
        return True


class RequestBatcher:
    """Queues, combines and times out the requests to one peer. Must be created within an event loop.

    `connect` starts a task that keeps a stream open. `is_running` is True while that task runs.
    `on_silence` is called when the stream should be replaced; see SILENT_SECONDS.
    """

    def __init__(self, connect: Callable[[], None], on_silence: Callable[[], None] | None = None) -> None:
        self.on_shared: Callable[[str, int], None] | None = None
        """Gets a key, and how many of its reads the peer does not see, because they share another's row."""
        self._on_silence = on_silence
        self._silent_since = inf
        """Since when messages have been in flight without any response."""
        self.is_running = False
        self.call_id = object()
        """Identifies the call that will carry new requests. On it, copies of one kind keep their order."""
        self._connect = connect
        self._refuses_until = 0.0
        """Until this time, requests fail immediately because the last attempt to connect failed."""
        self._refusal = ""
        self._is_refused = False
        """Whether the last stream could not be opened because the peer's port is closed."""
        self._loop = asyncio.get_running_loop()
        self._call: OpenCall | None = None
        self._pending: list[PeerRequest] = []
        self._in_flight: dict[int, list[PeerRequest]] = {}
        self._blocking: dict[int, tuple[PeerRequest, float]] = {}
        """First request and send time, by id, of messages that hold back their kind; the oldest first."""
        self._timer: asyncio.TimerHandle | None = None
        """Fires when the oldest blocking message has been in flight for SLOW_SECONDS."""
        self._expiry: asyncio.TimerHandle | None = None
        """Fires at `_expires_at`, which is no later than any deadline. A timer for each would cost more."""
        self._expires_at = inf
        self._compressor: ReplicaCompressor | None = None
        """Set once the peer has announced on this stream that it accepts compressed values."""
        self._max_rows = MAX_COMBINED
        """Number of rows up to which requests are combined; lower after a large response."""
        self._large_response_at = -inf
        self._last_id = 0
        self._is_scheduled = False
        self._was_idle = False
        """Whether nothing was queued or in flight when the latest request was submitted."""

    @property
    def messages_sent(self) -> int:
        return self._last_id

    @property
    def are_waiting(self) -> bool:
        return any(not request.done() for request in self._pending)

    @property
    def outstanding(self) -> list[PeerRequest]:
        """All requests that are queued or in flight."""
        return [*(each for batch in self._in_flight.values() for each in batch), *self._pending]

    def submit(self, request: PeerRequest) -> None:
        """Queues the request for a batch. Sends it at once on an idle stream, unless it has several rows.

        It fails with StreamEnded if the stream ends first, with TimeoutError after its timeout_ms, or with
        the error in the peer's response.
        """
        now, call = self._loop.time(), self._call
        if not self.is_running:
            if now < self._refuses_until:
                request.fail(StreamEnded(self._refusal, was_sent=False, is_refused=self._is_refused))
                return
            self.is_running = True
            self._connect()
        request.deadline = now + request.timeout_ms / 1_000
        self._expire_by(request.deadline)
        # The first request of a burst also finds the stream idle, so the previous one must have, too.
        is_idle = not (self._pending or self._in_flight)
        is_alone = is_idle and self._was_idle and len(request.rows) <= 1
        self._was_idle = is_idle
        if is_alone and call is not None and not call.stream.is_blocked:
            self._send_message([request], call, now, True)
        else:
            self._pending.append(request)
            self.wake()

    def _expire_by(self, deadline: float) -> None:
        if deadline < self._expires_at:
            self._cancel_expiry()
            self._expires_at = deadline
            self._expiry = self._loop.call_at(deadline, self._expire)

    def _cancel_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry, self._expires_at = None, inf

    def _expire(self) -> None:
        """Fails the requests that have timed out."""
        now = max(self._loop.time(), self._expires_at)
        self._expires_at = earliest = inf
        for request in self.outstanding:
            if request.deadline <= now:
                # A peer that is sending large responses is not late: more was asked for than can arrive.
                is_busy = now - self._large_response_at < request.timeout_ms / 1_000 and request.is_read()
                request.fail(Postponed("large responses came first") if is_busy else TimeoutError())
            else:
                earliest = min(earliest, request.deadline)
        self._pending = [request for request in self._pending if not request.done()]
        if self._in_flight:
            earliest = min(earliest, now + CHECK_SECONDS)
            self._check_connection(now)
        self._expire_by(max(earliest, now + EXPIRY_SECONDS))

    def _check_connection(self, now: float) -> None:
        """Replaces a connection that is silent. After a network outage, TCP would back off for too long."""
        if self._call is None or now - self._silent_since < SILENT_SECONDS:
            return
        if self._call.is_backing_off():
            self._call.cancel()
        elif now - self._silent_since < self._call.patience:
            return
        elif self._on_silence is not None and any(each.deadline <= now for each in self.outstanding):
            self._on_silence()

    def refuse(self, reason: str, seconds: float) -> None:
        """Makes new requests fail immediately for `seconds`, unless a stream is being kept open."""
        self._refusal = reason
        self._refuses_until = self._loop.time() + seconds

    def opened(self, call: OpenCall) -> None:
        self._call = call
        self.wake()

    def wake(self) -> None:
        """Schedules the waiting requests to be sent, together with those that other ready callbacks add."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._is_scheduled = False
        call = self._call
        if call is None:
            return
        while self._pending and not call.stream.is_blocked and (requests := self._take()):
            parts = _prompt_apart(requests)
            while parts:
                if not self._send_message(parts.pop(0), call, self._loop.time(), False):
                    self._fail_unsent(parts)
                    return

    def _fail_unsent(self, parts: list[list[PeerRequest]]) -> None:
        for part in parts:
            for request in part:
                request.fail(StreamEnded("the stream was cancelled", was_sent=False))

    def _send_message(self, requests: list[PeerRequest], call: OpenCall, now: float, is_alone: bool) -> bool:
        """Sends the requests in one message. Returns False if the call has ended instead."""
        try:
            self._start(requests, now)
            message = self._serialize(requests, call)
            trailer = requests[0].take_trailer()
            if trailer is None:
                call.stream.send(message, is_alone)
            else:
                call.stream.send_parts([message, *trailer])
        except Exception:
            _log.exception("bug in a stream to a peer; reopening it")
            call.cancel()
            return False
        return True

    def _start(self, requests: list[PeerRequest], now: float) -> None:
        """Records that the requests are in flight."""
        first = requests[0]
        self._last_id += 1
        self._in_flight[self._last_id] = requests
        if first.kind:
            self._blocking[self._last_id] = first, now
            if self._timer is None:
                self._timer = self._loop.call_later(SLOW_SECONDS, self._unblock_slow)
        if self._silent_since == inf:
            self._silent_since = now
            self._expire_by(now + SILENT_SECONDS)

    def _serialize(self, requests: list[PeerRequest], call: OpenCall) -> bytes:
        first, rows = requests[0], _message_rows(requests, self.on_shared)
        timeout_ms, deadline, size = 0, first.deadline, 0
        traces: list[Trace] = []
        for each in requests:
            each.was_sent = True
            timeout_ms, deadline = max(timeout_ms, each.timeout_ms), min(deadline, each.deadline)
            size += each.size
            if each.traces and len(traces) < MAX_TRACES:
                traces.extend(each.traces)
        deadline_ms = 0 if first.has_changes else call.clock.deadline_ms(deadline)
        flat = first.to_flat(rows, deadline_ms) if fits_flat(len(rows), size) and not traces else None
        if flat is not None and len(flat.value) < MAX_ROWS_BYTES:
            flat.request_id, flat.timeout_ms = self._last_id, timeout_ms
            return flat.serialize()
        message = self._message(first, rows)
        message.request_id, message.timeout_ms, message.deadline_ms = self._last_id, timeout_ms, deadline_ms
        if traces:
            add_traces(message, traces)
        return message.SerializeToString()

    def _message(self, first: PeerRequest, rows: list[Any]) -> peer_pb2.PeerServiceExchangeRequest:
        if self._compressor is None or not first.has_changes:
            return first.to_request(rows)
        compressed = peer_pb2.CompressedValues()
        message = first.to_request(self._compressor.compress(rows, compressed))
        if compressed.positions:
            message.compressed.CopyFrom(compressed)
        return message

    def _take(self) -> list[PeerRequest]:
        """Removes and returns the first request that may be sent, with all others that can be sent with it.

        Drops requests that have already timed out or been cancelled.
        """
        barrier = _Barrier([first for first, _ in self._blocking.values()])
        requests: list[PeerRequest] = []
        left: list[PeerRequest] = []
        rows = size = 0
        for request in self._pending:
            if request.done():
                continue
            if barrier.holds(request):
                left.append(request)
                continue
            kind = requests[0].kind if requests else request.kind
            rows += len(request.rows) if request.kind == kind else 0
            if not requests or (
                kind
                and request.kind == kind
                and rows <= self._max_rows
                and size < MAX_COMBINED_BYTES
                and _may_share_deadline(requests[0], request)
            ):
                requests.append(request)
                size += request.size
            else:
                left.append(request)
        self._pending = left
        return requests

    def receive(self, message: bytes) -> None:
        flat = read_response(message, PEER_RESPONSE_TAG)
        if flat is not None:
            # If the rows are malformed, the requests stay in flight, and fail with the stream.
            sent = self._in_flight.get(flat.batch_id)
            found = sent[0].flat_rows_of(flat.value) if sent else []
            self._deliver(self._end(flat.batch_id, flat.clock_ms), found, len(message))
            return
        response = peer_pb2.PeerServiceExchangeResponse.FromString(message)
        requests = self._end(response.request_id, response.clock_ms)
        error: CacheServiceError | None = None
        rows: list[Any] = []
        if response.HasField("error"):
            error = from_status(response.error)
        elif requests:
            rows = requests[0].rows_of(response)
        if error is not None and requests and requests[0].has_changes:
            # The failed request may have carried a dictionary, so all dictionaries must be resent.
            self._compressor = None
        elif self._compressor is None and response.takes_compressed:
            self._compressor = ReplicaCompressor()
        if error is None:
            self._deliver(requests, rows, len(message))
        else:
            for request in requests:
                request.fail(error)

    def _deliver(self, requests: list[PeerRequest], rows: list[Any], size: int) -> None:
        """Splits the rows of a response of `size` bytes among its requests."""
        if size > MAX_COMBINED_BYTES // 2:
            self._large_response_at = self._loop.time()
        if size > TARGET_RESPONSE_BYTES // 2 and requests and requests[0].kind:
            count = sum([len(request.rows) for request in requests])
            self._max_rows = min(self._max_rows, 1 + count * TARGET_RESPONSE_BYTES // size)
        if rows and requests[0].positions is not None:
            self._fan_out(requests, rows)
            return
        start = 0
        for request in requests:
            end = start + len(request.rows) if request.kind else len(rows)
            if not request.done():
                request.deliver(request.result_of(rows[start:end]))
            start = end

    def _fan_out(self, requests: list[PeerRequest], rows: list[Any]) -> None:
        """Delivers a response with shared rows, about BYTES_PER_TURN in each iteration of the event loop.

        Each caller copies its value into a reply, so the response's size does not bound their work.
        """
        size = 0
        for index, request in enumerate(requests):
            if size >= BYTES_PER_TURN:
                self._loop.call_soon(self._fan_out, requests[index:], rows)
                return
            if request.positions is not None and not request.done():
                own = [request.own_copy(rows[position]) for position in request.positions]
                for row in own:
                    size += request.value_bytes(row)
                request.deliver(request.result_of(own))

    def _end(self, request_id: int, clock_ms: int) -> list[PeerRequest]:
        """Records the response to a message, and returns its requests."""
        requests = self._in_flight.pop(request_id, [])
        self._unblock(request_id)
        if self._max_rows < MAX_COMBINED:
            self._max_rows = min(2 * self._max_rows, MAX_COMBINED)
        self._silent_since = self._loop.time() if self._in_flight else inf
        if requests and not (requests[0].kind or self._in_flight or self._pending):
            self._cancel_expiry()  # Such requests are rare, so the timer would wake the process for each.
        if self._call is not None:
            self._call.clock.observe(clock_ms)
        return requests

    def _unblock(self, request_id: int) -> None:
        if self._blocking.pop(request_id, None) is not None and self._pending:
            self.wake()

    def _unblock_slow(self) -> None:
        self._timer = None
        slow_since = self._loop.time() - SLOW_SECONDS
        for request_id, (_, since) in list(self._blocking.items()):
            if since > slow_since:
                self._timer = self._loop.call_later(max(0.001, since - slow_since), self._unblock_slow)
                break
            self._unblock(request_id)

    def ended(self, reason: str, *, maybe_executed: bool, is_refused: bool = False) -> None:
        """Fails all outstanding requests, because the stream has ended.

        `maybe_executed` is whether the peer may have processed the requests that were sent. It is false after
        a graceful shutdown, in which a node responds to every request that it has read.
        """
        self._call = self._compressor = None
        self.call_id = object()
        self._is_refused = is_refused
        self._silent_since = inf
        requests = self.outstanding
        self._in_flight.clear()
        self._blocking.clear()
        self._pending.clear()
        for request in requests:
            request.fail(
                StreamEnded(reason, was_sent=request.was_sent and maybe_executed, is_refused=is_refused)
            )


def _prompt_apart(requests: list[PeerRequest]) -> list[list[PeerRequest]]:
    """Divides requests into messages, so that reads do not wait for writes. Each key keeps its order."""
    first = requests[0].is_prompt
    if all(each.is_prompt == first for each in requests):
        return [requests]
    parts: list[list[PeerRequest]] = []  # The two sorts take turns.
    latest: dict[str, int] = {}
    earliest = 0
    for request in requests:
        keys, index = request.keys(), max(0, len(parts) - 1) if request.has_unknown_keys else earliest
        for key in keys:
            index = max(index, latest.get(key, 0))
        if (index % 2 == 0) != (request.is_prompt == first):
            index += 1
        if index == len(parts):
            parts.append([])
        parts[index].append(request)
        if request.has_unknown_keys:
            earliest = index
        for key in keys:
            latest[key] = index
    return parts


def _message_rows(requests: list[PeerRequest], on_shared: Callable[[str, int], None] | None) -> list[Any]:
    """Returns the rows of the requests' message, in which equal reads are one row, and sets `positions`."""
    rows = requests[0].rows if len(requests) == 1 else [row for request in requests for row in request.rows]
    ids = requests[0].read_ids(rows) if len(rows) > 1 else None
    if ids is None:
        return rows
    sent: list[Any] = []
    reads: dict[Any, int] = {}
    positions: list[int] = []
    shared: dict[int, int] = {}
    for index, read_id in enumerate(ids):
        position = len(sent)
        if read_id is None:
            reads.clear()  # No read may pass this operation.
        else:
            position = reads.setdefault(read_id, position)
        if position == len(sent):
            sent.append(rows[index])
        else:
            shared[position] = shared.get(position, 0) + 1
        positions.append(position)
    if on_shared is not None:
        for position, count in shared.items():
            read = sent[position]
            on_shared(read if isinstance(read, str) else read.key, count)
    if len(sent) < len(rows):
        start = 0
        for request in requests:
            request.positions = positions[start : start + len(request.rows)]
            start += len(request.rows)
    return sent


def _may_share_deadline(first: PeerRequest, other: PeerRequest) -> bool:
    """Whether two requests may share a message, which expires at the earlier of their deadlines.

    Replicated writes always may, because they do not expire.
    """
    return first.has_changes or abs(first.deadline - other.deadline) * 1_000 <= first.timeout_ms / 4


class PeerHeaders:
    """Creates the headers of this node's requests to peers."""

    def __init__(self, cluster_id: str, node_id: str) -> None:
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._ring_epoch = 0
        self._serialized: dict[tuple[str, str], bytes] = {}
        """The serialised header by receiver and caller."""

    def route_by(self, ring_epoch: int) -> None:
        """Sets the ring epoch of all later headers."""
        self._ring_epoch = ring_epoch
        self._serialized.clear()

    def to(self, node_id: str) -> peer_pb2.PeerHeader:
        return peer_pb2.PeerHeader(
            cluster_id=self._cluster_id,
            from_node=self._node_id,
            to_node=node_id,
            ring_epoch=self._ring_epoch,
            protocol=PROTOCOL,
            oldest_protocol=OLDEST_PROTOCOL,
        )

    def serialized(self, node_id: str, caller: str) -> bytes:
        found = self._serialized.get((node_id, caller))
        if found is None:
            if len(self._serialized) >= MAX_CACHED:
                self._serialized.clear()
            header = self.to(node_id)
            header.caller = caller
            found = self._serialized[node_id, caller] = header.SerializeToString()
        return found

    def envelope(self, node_id: str, term: int = 0, caller: str = "") -> peer_pb2.PeerServiceExchangeRequest:
        """Returns a new message to the node, which has its header but no request yet."""
        envelope = peer_pb2.PeerServiceExchangeRequest()
        envelope.header.MergeFromString(self.serialized(node_id, caller))
        envelope.term = term
        return envelope
