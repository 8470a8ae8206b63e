"""Serves calls that are not pipelined: their messages, deadlines and final status.

This module is compiled, so its coroutines are in tasks.py.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import lru_cache, partial
from time import monotonic
from typing import Any, Final, NoReturn

import grpc

from cacheservice.errors import CacheServiceError
from cacheservice.rpc.builtin import tasks
from cacheservice.rpc.builtin.fair_queue import FairQueue
from cacheservice.rpc.builtin.in_flight import InFlight
from cacheservice.rpc.http2.connection import COPIED_BYTES, Connection, Stream, UnaryHandler
from cacheservice.rpc.http2.dispatch import Handler
from cacheservice.rpc.http2.header_reader import NO_BLOCK, HeaderBlock
from cacheservice.rpc.http2.headers import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    DONE,
    GZIP,
    TRACESTATE,
    UNIMPLEMENTED,
    CallStatus,
    Metadata,
    encode_headers,
    from_metadata,
    to_metadata,
    trailers,
)
from cacheservice.rpc.http2.messages import compressed
from cacheservice.rpc.http2.receiver import End, Receiver
from cacheservice.rpc.server import (
    OVERLOAD_RETRY_MS,
    Aborted,
    CallerAccounts,
    Method,
    PendingResponse,
    ServerOptions,
    call_status,
    check_deadline,
    is_awaitable,
    no_room,
    response_too_large,
    too_late,
    too_many_waiting,
)
from cacheservice.rpc.timing import QueueDelayEstimator
from cacheservice.rpc.traces import CALLER_SPAN
from cacheservice.wire.format import CHECKED_BYTES, LargeRequest, parse_request

RESPONSE_GRACE_SECONDS: Final = 1.0
"""Time after a call's deadline in which a finished response may still be sent."""
MAX_REQUESTS: Final = 16
"""Maximum number of unprocessed requests of a streaming call. Then the caller must pause (backpressure)."""

_CANCELLED: Final = CallStatus(CANCELLED, "the call was cancelled")
_NO_CONNECTION: Final = Connection(len, len, 0)
"""Stands in between two calls, so that a ServedCall keeps nothing of its last caller. It is never used."""


def overloaded(wait: float) -> bytes:
    """Returns the encoded trailers for a call that is shed because it would wait for `wait` seconds."""
    return _overloaded(OVERLOAD_RETRY_MS * max(1, math.ceil(wait * 1_000 / OVERLOAD_RETRY_MS)))


@lru_cache(maxsize=100)
def _overloaded(retry_ms: int) -> bytes:
    return trailers(call_status(too_late(retry_ms)))


def admit(options: ServerOptions, stream: Stream, path: str) -> bytes:
    """Checks a new call and charges it to its caller. Returns encoded trailers to refuse it, or b""."""
    try:
        if options.check is not None:
            options.check(stream, path)
        if path not in options.checks_own_deadline:
            check_deadline(stream)
        if options.accounts is not None and stream.budget.has_many_calls:
            stream.on_end = options.accounts.open_call(stream, stream.call_bytes)
    except CacheServiceError as error:
        return trailers(call_status(error))
    return b""


class ServedCall:
    """One call: receives its requests, and implements rpc.server.Context. Begins in `accept` or `serve`."""

    def __init__(self, method: Method, owner: Methods, queue: FairQueue | None) -> None:
        """Without a `queue`, the call starts immediately."""
        self.method = method
        self._owner = owner
        self._connection = _NO_CONNECTION
        self._stream: Stream | None = None
        self._stream_id = 0
        self._block = NO_BLOCK
        self._request_bytes = 0
        self.headers = NO_BLOCK.by_name()
        self._is_response_reserved = False
        self._in_flight: InFlight[ServedCall] = owner._open
        self._arrivals: QueueDelayEstimator = owner._arrivals
        self._arrived = 0.0
        """Monotonic time at which the request of a unary call was complete."""
        self._queue = queue
        self.deadline: float | None = None
        """When the call is cancelled, in seconds of the monotonic clock; None without a deadline."""
        self.requests: list[bytes] = []
        """Received requests that the servicer has not read yet."""
        self._large: LargeRequest | None = None
        """The request of a unary call, if it is large and its fields are being counted."""
        self.is_half_closed = False
        """Whether the caller sends no more requests."""
        self._is_open = True
        self._reason: CallStatus | None = None
        """Status for the caller if the method is cancelled."""
        self._progress: asyncio.Future[None] | None = None
        """The future that completes when a request arrives or the stream becomes writable."""
        self._task: asyncio.Task[None] | None = None
        self._pending: PendingResponse | None = None
        """The servicer's response, while it is pending."""
        self._is_response_due = False
        """Whether `_pending` is done, and is built once the caller has read earlier responses."""
        self._metadata: Metadata = ()
        """The trailing metadata, which is sent with the status."""
        self._compresses = False
        self._compresses_next = True
        self.written = 0
        """Number of responses sent so far."""

    def accept(self, stream: Stream) -> None:
        """Begins a call whose requests will arrive on the stream."""
        self._stream, self._connection, self.headers = stream, stream.connection, stream.headers
        self._block = stream.block
        self._arrive(stream.block.finite_timeout)
        self._owner.track(self)
        if self.method.request_streaming:
            self._start(tasks.stream(self, tasks.each_request(self)))
        else:
            stream.has_one_request = True

    def serve(self, connection: Connection, stream_id: int, block: HeaderBlock, request: bytes) -> bool:
        """Begins a whole unary call. Returns whether it has ended, and this object can serve the next."""
        self._connection, self._stream_id, self._block = connection, stream_id, block
        self.headers, self._request_bytes = block.common.request(), len(request)
        self.requests.append(request)
        self._arrive(block.finite_timeout)
        self._enqueue()
        if self._stream is not None:
            return False
        if self._is_open:
            self._open_stream()
            return False
        # All other fields change only in calls that have opened a stream, and those are not reused.
        self._connection, self._block, self.headers = _NO_CONNECTION, NO_BLOCK, NO_BLOCK.by_name()
        self._metadata = ()
        self._is_open = self._compresses_next = True
        return True

    def _arrive(self, timeout: float | None) -> None:
        self._arrived = self._arrivals.arrival_time()
        self.deadline = None if timeout is None else self._arrived + timeout

    def _enqueue(self) -> None:
        if self._queue is not None:
            self._queue.add(self)
        else:
            self.begin()

    @property
    def stream(self) -> Stream:
        """The call's stream, which is opened when it is first needed."""
        return self._open_stream() if self._stream is None else self._stream

    def _open_stream(self) -> Stream:
        stream = self._connection.stream_for(self._stream_id, self._block, self._request_bytes)
        self._stream, stream.receiver = stream, self
        self._owner.track(self)
        return stream

    @property
    def peer_names(self) -> tuple[str, ...]:
        return self._connection.peer_names

    @property
    def peer_address(self) -> str:
        return self._connection.peer_address

    def reserve_response(self, size: int) -> None:
        if not self.stream.has_room_for(size):
            raise no_room()
        self._is_response_reserved = True

    def wait_apart(self) -> None:
        if not (self._is_open and self._connection.budget.has_many_calls) or self.stream.waiting_bytes:
            return
        stream, accounts = self.stream, self._owner.accounts
        if accounts is not None:
            release = accounts.open_call(stream, stream.call_bytes, is_waiting=True)
            if stream.on_end is not None:
                stream.on_end()
            stream.on_end = release
        if not stream.wait_apart():
            raise too_many_waiting()

    def time_remaining(self) -> float | None:
        """Seconds until the deadline; None if the caller set none."""
        if self.deadline is None:
            return None
        # The grace period for sending the response is not part of the caller's deadline.
        return max(0.0, self.deadline - (0.0 if self._is_open else RESPONSE_GRACE_SECONDS) - monotonic())

    def seconds_since_arrival(self) -> float:
        """Returns the seconds since the request of a unary call arrived."""
        return self._arrivals.since(self._arrived)

    def trace_state(self) -> str:
        return ",".join([field.value for field in self._block.fields if field.name == TRACESTATE])

    def write(self, response: Any) -> Coroutine[Any, Any, None]:
        """Sends one of several responses. Returns when the caller accepts more (backpressure)."""
        return tasks.write(self, response)

    def invocation_metadata(self) -> Metadata:
        """Returns the metadata that the caller sent."""
        return to_metadata(self._block.by_name())

    def send_initial_metadata(self, metadata: Metadata) -> Coroutine[Any, Any, None]:
        """Sends metadata before the first response. Has no effect after that."""
        if self.stream.response:
            self.stream.response += encode_headers(from_metadata(metadata))
            self.stream.send_headers()
        return tasks.nothing()

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        """Sets metadata that is sent after the last response."""
        self._metadata = metadata

    def set_compression(self, compression: grpc.Compression) -> None:
        """Compresses responses with gzip, if the caller accepts that. Must be called before the first one,
        and before `send_initial_metadata`."""
        accepted = self.headers.get("grpc-accept-encoding", "").replace(" ", "").split(",")
        if compression == grpc.Compression.Gzip and "gzip" in accepted and self.stream.response:
            self.stream.response += GZIP
            self._compresses = True

    def disable_next_message_compression(self) -> None:
        """Sends the next response uncompressed."""
        self._compresses_next = False

    def abort(
        self, code: grpc.StatusCode, details: str = "", metadata: Metadata = ()
    ) -> Coroutine[Any, Any, NoReturn]:
        """Ends the call with an error status and optional trailing metadata, by raising Aborted."""
        self._metadata = metadata or self._metadata
        return tasks.raised(Aborted(CallStatus(code.value[0], details)))

    def cancel(self, status: CallStatus) -> asyncio.Task[None] | None:
        """Ends the call with `status` and cancels the servicer's method. Returns its task, if any.

        If the response is already queued for sending, the stream is reset instead.
        """
        if not self._is_open:
            self.stream.cancel()
            self._in_flight.discard(self)
        elif self._task is None:
            self.end(status)
        elif self._reason is None:
            self._reason = status
            self._task.cancel()
        return self._task

    @property
    def connection(self) -> object:
        """Beside a crowd of waiting calls, each method has a queue, so that the one they wait for passes."""
        budget = self._connection.budget
        return (budget, self.method.handler) if self._connection.is_crowded else budget

    @property
    def is_light(self) -> bool:
        is_small = not self.requests or len(self.requests[0]) <= COPIED_BYTES
        return is_small and self._connection.has_only(self._stream) and not self.method.needs_task

    def begin(self) -> bool:
        """Starts the method with the call's only request. Returns False if the call has ended."""
        if not self._is_open:
            return False
        if len(self.requests[0]) < CHECKED_BYTES:
            self._begin_method()
        else:
            self._large = LargeRequest(self.method.parse, self.requests[0])
            self._check_large()
        return True

    def _check_large(self) -> None:
        """Counts some fields of a large request, and schedules the next step or starts the method."""
        if self._large is None:
            return
        try:
            is_checked = self._large.check()
        except CacheServiceError as error:
            self.fail(error)
            return
        if is_checked:
            self._begin_method()
        else:
            self._connection.budget.schedule(self._check_large)

    def _begin_method(self) -> None:
        if self.method.response_streaming:
            try:
                self.wait_apart()
            except CacheServiceError as error:
                self.fail(error)
            else:
                self._start(tasks.stream(self, None))
        elif self._connection.budget.may_respond():
            self.execute()
        else:
            self._start(tasks.execute_later(self))

    def refuse(self, wait: float) -> None:
        if self._is_open:
            self._close()
            self.stream.finish(overloaded(wait))

    def start_shedding(self, wait: float, timeout: float) -> None:
        # New calls are compared by their full timeout, and have waited as long as this one.
        if not self._connection.is_crowded:
            self.stream.start_shedding(timeout + self.seconds_since_arrival(), overloaded(wait), wait)

    def stop_shedding(self) -> None:
        self.stream.start_shedding(0.0, b"")

    def headers_received(self, headers: dict[str, str]) -> None:
        """Ignores trailers, because callers do not send any."""

    def message_received(self, message: bytes) -> None:
        if not self._is_open:
            return
        self.stream.keep(len(message))
        self.requests.append(message)
        if not self.method.request_streaming and len(self.requests) > 1:
            self.end(CallStatus(UNIMPLEMENTED, "the method takes one request, but got more"))
        if len(self.requests) >= MAX_REQUESTS:
            self.stream.pause()
        self._notify_progress()

    def sending_ended(self) -> None:
        self.is_half_closed = True
        if self.method.request_streaming:
            self._notify_progress()
        elif not self.requests:
            self.end(CallStatus(UNIMPLEMENTED, "the method takes one request, but got none"))
        else:
            self._arrived = self._arrivals.arrival_time()
            self._enqueue()

    def stream_ended(self, end: End) -> None:  # noqa: ARG002
        """Ends the call. If the caller disconnected early, cancels the method, like grpcio does."""
        if self._is_open:
            self._close()
            if self._task is not None:
                self._task.cancel()
        self._in_flight.discard(self)

    def writable(self) -> None:
        self._notify_progress()
        if self._is_response_due:
            self._completed(None)

    def execute(self) -> None:
        """Runs the servicer's method for a unary call, and responds without a task if possible."""
        self._task = None
        traceparent = self._block.traceparent
        # A queued call may run in a context that was copied from another call's.
        outer = CALLER_SPAN.set(traceparent) if traceparent != CALLER_SPAN.get() else None
        try:
            result = self.method.handler(self.next_request(), self)
            if isinstance(result, PendingResponse):
                self._pending = result
                result.work.when_done(self._completed)
            elif is_awaitable(result):
                self._await(result)
            else:
                self.respond(result)
        except Exception as error:
            self.fail(error)
        finally:
            if outer is not None:
                CALLER_SPAN.reset(outer)

    def _await(self, result: Any) -> None:
        # If the task is cancelled before its first step, nobody awaits the method.
        self._start(tasks.finish(self, result)).add_done_callback(lambda _: result.close())

    def _completed(self, _: object) -> None:
        pending = self._pending
        assert pending is not None
        # Thousands of waiting calls get the same value at once, and each response is a copy of it.
        stream = self._stream
        self._is_response_due = (
            stream is not None and stream.waiting_bytes > 0 and self._is_open and not stream.may_respond()
        )
        if self._is_response_due:
            return
        self._pending = None
        try:
            self.respond(pending.finish())
        except (Exception, asyncio.CancelledError) as error:
            self.fail(error)

    def respond(self, response: Any) -> None:
        """Ends a unary call with its response, which may be serialised already."""
        if not self._is_open:
            return
        parts: list[bytes | memoryview] | None = response if isinstance(response, list) else None
        message = (
            response if isinstance(response, bytes) else b"" if parts else self.method.serialize(response)
        )
        size = sum(map(len, parts)) if parts else len(message)
        if size > self._connection.max_message_bytes:
            raise response_too_large()
        last = trailers(DONE, self._metadata)
        if self._stream is None and not parts and self._connection.can_respond(message):
            self._close()
            self._connection.respond(self._stream_id, message, last)
            return
        if not (self._is_response_reserved or self.stream.has_room_for(size)):
            raise no_room()
        if size > COPIED_BYTES and self._queue is not None:
            self._queue.count_reply(size)
        self._close()
        if parts and not self._compresses:
            self.stream.send_response_parts(parts, last)
        else:
            self.stream.send_response(self.encoded(b"".join(parts) if parts else message), last)

    def _start(self, result: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._task = task = asyncio.create_task(result)
        # A task that is cancelled before its first step never runs, so it cannot end the call itself.
        task.add_done_callback(self._cancelled)
        if self.method.response_streaming:
            # Callers may wait for the first headers. The method's first step can add metadata to them.
            task.get_loop().call_soon(self.stream.send_headers)
        return task

    def _cancelled(self, task: asyncio.Task[None]) -> None:
        if self._is_open and task.cancelled():
            self.end(self._reason or _CANCELLED)

    def next_request(self) -> Any:
        """Removes and parses the oldest unread request. Raises InvalidArgument if it is malformed."""
        message, large = self.requests.pop(0), self._large
        self._large = None
        if large is not None:
            return large.parse()
        read = self.method.read
        request = None if read is None else read(message)
        return parse_request(self.method.parse, message) if request is None else request

    def progress(self) -> asyncio.Future[None]:
        """Returns a future that completes when a request arrives or the stream becomes writable."""
        self._progress = progress = asyncio.get_running_loop().create_future()
        return progress

    def _notify_progress(self) -> None:
        if self._progress is not None and not self._progress.done():
            self._progress.set_result(None)

    def fail(self, error: BaseException) -> None:
        """Ends the call with the status of an exception that is being handled."""
        if isinstance(error, asyncio.CancelledError):
            self.end(self._reason or _CANCELLED)
        else:
            self.end(call_status(error))

    def end(self, status: CallStatus) -> None:
        """Ends the call with `status`. Does nothing if it has already ended."""
        if self._is_open:
            self._close()
            self.stream.finish(trailers(status, self._metadata))

    def encoded(self, message: bytes) -> bytes:
        """Returns the bytes to send for a response: compressed with gzip if the servicer asked for it."""
        if not self._compresses:
            return message
        self.stream.flag = b"\1" if self._compresses_next else b"\0"
        is_next, self._compresses_next = self._compresses_next, True
        return compressed(message) if is_next else message

    def _close(self) -> None:
        self._is_open = False
        self.requests.clear()
        self._large = None
        if self._is_response_due:
            self._completed(None)
        elif self._pending is not None:
            self._pending.future.cancel()
        if self.deadline is not None:
            self.deadline += RESPONSE_GRACE_SECONDS


def _accept(method: Method, owner: Methods, queue: FairQueue | None, stream: Stream) -> ServedCall:
    call = ServedCall(method, owner, queue)
    call.accept(stream)
    return call


class _UnaryMethod(UnaryHandler):
    """Calls that end at once share one ServedCall. The first one that needs a stream keeps it."""

    def __init__(self, method: Method, owner: Methods, queue: FairQueue | None) -> None:
        self._method = method
        self._owner = owner
        self._queue = queue
        self._spare: ServedCall | None = None

    def __call__(self, stream: Stream) -> Receiver:
        return _accept(self._method, self._owner, self._queue, stream)

    def serve(self, connection: Connection, stream_id: int, block: HeaderBlock, request: bytes) -> None:
        call = self._spare or ServedCall(self._method, self._owner, self._queue)
        self._spare = None
        if call.serve(connection, stream_id, block, request):
            self._spare = call


CHECK_SECONDS = 0.1
"""Interval at which deadlines are checked. Callers time out by themselves; this ends the methods."""


def _soon(call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(call)


class Methods:
    """Starts, queues and times out the calls of all methods that are not pipelined."""

    def __init__(self, accounts: CallerAccounts | None = None) -> None:
        self.accounts = accounts
        self._queue = FairQueue(monotonic, _soon)
        self._arrivals: QueueDelayEstimator = QueueDelayEstimator()
        self.handlers: dict[str, Handler] = {}
        """Handlers by path."""
        self._open: InFlight[ServedCall] = InFlight()
        self._timer: asyncio.TimerHandle | None = None

    def add(self, path: str, method: Method, *, has_priority: bool = False) -> None:
        """Adds the method to `handlers`. Calls with priority bypass the fair queue."""
        queue = None if has_priority else self._queue
        if method.request_streaming or method.response_streaming:
            self.handlers[path] = partial(_accept, method, self, queue)
        else:
            self.handlers[path] = _UnaryMethod(method, self, queue)

    def hold(self, seconds: float) -> None:
        """Delays calls without priority until `release`, for at most `seconds`."""
        self._queue.hold()
        asyncio.get_running_loop().call_later(seconds, self._queue.release)

    def release(self) -> None:
        """Starts the calls that `hold` has delayed."""
        self._queue.release()

    def finish(self, seconds: float) -> Coroutine[Any, Any, None]:
        """Waits up to `seconds` for the open calls to end, then cancels the rest."""
        return tasks.end_all(self._open, seconds)

    def track(self, served: ServedCall) -> None:
        """Watches the deadline of a call with a stream, and lets `finish` wait for it."""
        self._open.add(served)
        if served.deadline is not None and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)

    def _check(self) -> None:
        """Cancels calls whose deadline has passed."""
        loop = asyncio.get_running_loop()
        now = monotonic()
        expired: list[ServedCall] = []
        has_deadlines = False
        for call in self._open:
            if (deadline := call.deadline) is not None:
                has_deadlines = True
                if deadline <= now:
                    expired.append(call)
        for call in expired:
            call.cancel(CallStatus(DEADLINE_EXCEEDED, "the deadline has passed"))
        self._timer = loop.call_later(CHECK_SECONDS, self._check) if has_deadlines else None
