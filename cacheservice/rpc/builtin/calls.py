"""Serves calls that are not pipelined: their messages, deadlines and final status.

This module is compiled, so its coroutines are in tasks.py.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import lru_cache, partial
from time import monotonic
from typing import Any, Final, NoReturn

import grpc
from opentelemetry.context import attach, detach

from cacheservice.errors import CacheServiceError
from cacheservice.rpc.builtin import tasks
from cacheservice.rpc.builtin.fair_queue import FairQueue
from cacheservice.rpc.builtin.in_flight import InFlight
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.dispatch import Handler
from cacheservice.rpc.http2.headers import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    DONE,
    GZIP,
    UNIMPLEMENTED,
    CallStatus,
    Metadata,
    encode_headers,
    from_metadata,
    to_metadata,
    trailers,
)
from cacheservice.rpc.http2.messages import compressed
from cacheservice.rpc.http2.receiver import End
from cacheservice.rpc.server import (
    OVERLOAD_RETRY_MS,
    Aborted,
    Method,
    PendingResponse,
    call_status,
    is_awaitable,
    no_room,
    response_too_large,
    too_late,
)
from cacheservice.rpc.timing import QueueDelayEstimator
from cacheservice.rpc.traces import HEADER, caller_context
from cacheservice.wire_format import CHECKED_BYTES, LargeRequest, parsed

ANSWER_SECONDS: Final = 1.0
"""Time after a call's deadline for its answer to be sent. The caller itself has usually given up by then."""
MAX_REQUESTS: Final = 16
"""Maximum number of unprocessed requests of a streaming call. Then the caller must pause (backpressure)."""

_CANCELLED: Final = CallStatus(CANCELLED, "the call was cancelled")


def overloaded(wait: float) -> bytes:
    """Encoded trailers for calls that would wait for so many seconds, longer than their deadline allows."""
    return _overloaded(OVERLOAD_RETRY_MS * max(1, math.ceil(wait * 1_000 / OVERLOAD_RETRY_MS)))


@lru_cache(maxsize=100)
def _overloaded(retry_ms: int) -> bytes:
    return trailers(call_status(too_late(retry_ms)))


class ServedCall:
    """Receives the caller's messages, and is the context that the servicer's method gets."""

    def __init__(
        self,
        method: Method,
        call: Stream,
        in_flight: InFlight[ServedCall],
        arrivals: QueueDelayEstimator,
        queue: FairQueue | None = None,
    ) -> None:
        """Leaves `in_flight` when it ends. Without a `queue`, the method begins once it has its request."""
        self.method = method
        self._call = call
        self.headers = call.headers
        self._is_response_reserved = False
        self._in_flight = in_flight
        self._arrivals = arrivals
        self._arrived = 0.0
        """When the only request was complete."""
        self._queue = queue
        self.deadline = None if call.timeout is None else arrivals.at() + call.timeout
        """Time of the monotonic clock at which the call is cancelled; None without a deadline."""
        self.requests: list[bytes] = []
        """Those that the method has not got yet."""
        self._large: LargeRequest | None = None
        """The only request, if it is large, from the time that its turn has come."""
        self.has_all = False
        """Whether the caller sends no more requests."""
        self._is_open = True
        self._why: CallStatus | None = None
        """Status for the caller if the method is cancelled."""
        self._progress: asyncio.Future[None] | None = None
        """See `progress`."""
        self._task: asyncio.Task[None] | None = None
        self._pending: asyncio.Future[Any] | None = None
        """What a unary call without a task waits for."""
        self._metadata: Metadata = ()
        """Sent with the status."""
        self._compresses = False
        self._compresses_next = True
        self.written = 0
        """Number of responses sent so far."""
        if method.request_streaming:
            self._start(tasks.stream(self, tasks.each_request(self)))
        else:
            call.has_one_request = True

    @property
    def stream(self) -> Stream:
        return self._call

    @property
    def peer_names(self) -> tuple[str, ...]:
        return self._call.peer_names

    def reserve_response(self, size: int) -> None:
        if not self._call.has_room_for(size):
            raise no_room()
        self._is_response_reserved = True

    def time_remaining(self) -> float | None:
        """Seconds until the deadline; None if the caller set none."""
        if self.deadline is None:
            return None
        # The time for sending the answer is not the caller's.
        return max(0.0, self.deadline - (0.0 if self._is_open else ANSWER_SECONDS) - monotonic())

    def seconds_since_arrival(self) -> float:
        """Seconds since the only request arrived."""
        return self._arrivals.since(self._arrived)

    def write(self, response: Any) -> Coroutine[Any, Any, None]:
        """Sends one of several responses. Returns when the caller accepts more (backpressure)."""
        return tasks.write(self, response)

    def invocation_metadata(self) -> Metadata:
        """Returns the metadata that the caller sent."""
        return to_metadata(self._call.headers)

    def send_initial_metadata(self, metadata: Metadata) -> Coroutine[Any, Any, None]:
        """Sends metadata before the first response. Has no effect after that."""
        if self._call.response:
            self._call.response += encode_headers(from_metadata(metadata))
            self._call.respond()
        return tasks.nothing()

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        """Sets metadata that is sent after the last response."""
        self._metadata = metadata

    def set_compression(self, compression: grpc.Compression) -> None:
        """Compresses responses with gzip, if the caller accepts that. Must be called before the first one,
        and before `send_initial_metadata`."""
        accepted = self._call.headers.get("grpc-accept-encoding", "").replace(" ", "").split(",")
        if compression == grpc.Compression.Gzip and "gzip" in accepted and self._call.response:
            self._call.response += GZIP
            self._compresses = True

    def disable_next_message_compression(self) -> None:
        """Sends the next response as it is."""
        self._compresses_next = False

    def abort(
        self, code: grpc.StatusCode, details: str = "", metadata: Metadata = ()
    ) -> Coroutine[Any, Any, NoReturn]:
        """Ends the call with that status, and with the metadata if there is any."""
        self._metadata = metadata or self._metadata
        return tasks.raised(Aborted(CallStatus(code.value[0], details)))

    def cancel(self, status: CallStatus) -> asyncio.Task[None] | None:
        """Ends the call with that status, and cancels its method. Returns the method's task, if there is one.

        If the answer is already waiting to be sent, the call ends without a status.
        """
        if not self._is_open:
            self._call.cancel()
            self._in_flight.discard(self)
        elif self._task is None:
            self.end(status)
        elif self._why is None:
            self._why = status
            self._task.cancel()
        return self._task

    @property
    def connection(self) -> object:
        return self._call.share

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
        """Does a step of the check, and leaves the next one to a later turn of the event loop."""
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
            self._call.share.wait_in_line(self._check_large)

    def _begin_method(self) -> None:
        if self.method.response_streaming:
            self._start(tasks.stream(self, None))
        elif self._call.may_answer():
            self.execute()
        else:
            self._start(tasks.execute_later(self))

    def refuse(self, wait: float) -> None:
        if self._is_open:
            self._close()
            self._call.finish(overloaded(wait))

    def refuse_others(self, wait: float, timeout: float) -> None:
        # They are judged by their whole timeout, of which as much has passed as of this call's.
        self._call.refuse_others(timeout + self.seconds_since_arrival(), overloaded(wait), wait)

    def accept_others(self) -> None:
        self._call.refuse_others(0.0, b"")

    def headers_received(self, headers: dict[str, str]) -> None:
        """Ignores trailers, because callers do not send any."""

    def message_received(self, message: bytes) -> None:
        if not self._is_open:
            return
        self._call.keep(len(message))
        self.requests.append(message)
        if not self.method.request_streaming and len(self.requests) > 1:
            self.end(CallStatus(UNIMPLEMENTED, "more than one request in a call of one"))
        if len(self.requests) >= MAX_REQUESTS:
            self._call.pause()
        self._go_on()

    def sending_ended(self) -> None:
        self.has_all = True
        if self.method.request_streaming:
            self._go_on()
        elif not self.requests:
            self.end(CallStatus(UNIMPLEMENTED, "no request in a call of one"))
        else:
            self._arrived = self._arrivals.at()
            if self._queue is not None:
                self._queue.add(self)
            else:
                self.begin()

    def stream_ended(self, end: End) -> None:  # noqa: ARG002
        """Ends the call. If the caller disconnected early, cancels the method, like grpcio does."""
        if self._is_open:
            self._close()
            if self._task is not None:
                self._task.cancel()
        self._in_flight.discard(self)

    def writable(self) -> None:
        self._go_on()

    def execute(self) -> None:
        """Calls the method of a unary call, and answers at once if possible."""
        self._task = None
        traceparent = self._call.headers.get(HEADER)
        outer = attach(caller_context(traceparent)) if traceparent else None
        try:
            work = self.method.handler(self.next_request(), self)
            if isinstance(work, PendingResponse):
                self._pending = work.future
                work.future.add_done_callback(partial(self._completed, work.build))
            elif is_awaitable(work):
                self._await(work)
            else:
                self.respond(work)
        except Exception as error:
            self.fail(error)
        finally:
            if outer is not None:
                detach(outer)

    def _await(self, work: Any) -> None:
        # If the task is cancelled before its first step, nobody awaits the method.
        self._start(tasks.finish(self, work)).add_done_callback(lambda _: work.close())

    def _completed(self, answer: Callable[[], Any], _: asyncio.Future[Any]) -> None:
        try:
            self.respond(answer())
        except (Exception, asyncio.CancelledError) as error:
            self.fail(error)

    def respond(self, response: Any) -> None:
        """Ends a unary call with its response, or with the parts of a serialised one."""
        if not self._is_open:
            return
        parts: list[bytes | memoryview] = response if isinstance(response, list) else []
        message = b"" if parts else self.method.serialize(response)
        size = sum(map(len, parts)) if parts else len(message)
        if size > self._call.max_message_bytes:
            raise response_too_large()
        if not (self._is_response_reserved or self._call.has_room_for(size)):
            raise no_room()
        self._close()
        last = trailers(DONE, self._metadata)
        if parts and not self._compresses:
            self._call.answer_in_parts(parts, last)
        else:
            self._call.answer(self.encoded(b"".join(parts) if parts else message), last)

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._task = task = asyncio.create_task(work)
        # A task that is cancelled before its first step never runs, so it cannot end the call itself.
        task.add_done_callback(self._cancelled)
        if self.method.response_streaming:
            # Callers may wait for the first headers. The method's first step can add metadata to them.
            task.get_loop().call_soon(self._call.respond)
        return task

    def _cancelled(self, task: asyncio.Task[None]) -> None:
        if self._is_open and task.cancelled():
            self.end(self._why or _CANCELLED)

    def next_request(self) -> Any:
        """Returns the first one of `requests`, parsed. Raises InvalidArgument if it is malformed."""
        message, large = self.requests.pop(0), self._large
        self._large = None
        return parsed(self.method.parse, message) if large is None else large.parsed()

    def progress(self) -> asyncio.Future[None]:
        """Returns what completes when there are more requests, or when the caller accepts more responses."""
        self._progress = progress = asyncio.get_running_loop().create_future()
        return progress

    def _go_on(self) -> None:
        if self._progress is not None and not self._progress.done():
            self._progress.set_result(None)

    def fail(self, error: BaseException) -> None:
        """Ends the call with the status of an exception that is being handled."""
        if isinstance(error, asyncio.CancelledError):
            self.end(self._why or _CANCELLED)
        else:
            self.end(call_status(error))

    def end(self, status: CallStatus) -> None:
        """Ends the call with that status, unless it has ended."""
        if self._is_open:
            self._close()
            self._call.finish(trailers(status, self._metadata))

    def encoded(self, message: bytes) -> bytes:
        """Returns the message as it is sent: compressed, or as it is."""
        if not self._compresses:
            return message
        self._call.flag = b"\1" if self._compresses_next else b"\0"
        is_next, self._compresses_next = self._compresses_next, True
        return compressed(message) if is_next else message

    def _close(self) -> None:
        self._is_open = False
        self.requests.clear()
        self._large = None
        if self._pending is not None:
            self._pending.cancel()
        if self.deadline is not None:
            self.deadline += ANSWER_SECONDS


CHECK_SECONDS = 0.1
"""Interval at which deadlines are checked. Callers time out by themselves; this ends the methods."""


def _soon(call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(call)


class Methods:
    """Starts, queues and times out the calls of all methods that are not pipelined."""

    def __init__(self) -> None:
        self._queue = FairQueue(monotonic, _soon)
        self._arrivals = QueueDelayEstimator()
        self.handlers: dict[str, Handler] = {}
        """Handlers by path."""
        self._open: InFlight[ServedCall] = InFlight()
        self._timer: asyncio.TimerHandle | None = None

    def add(self, path: str, method: Method, *, has_priority: bool = False) -> None:
        """Adds the method to `handlers`. Calls with priority bypass the fair queue."""
        self.handlers[path] = partial(self._begun, method, None if has_priority else self._queue)

    def hold(self, seconds: float) -> None:
        """Delays calls without priority until `release`, for at most `seconds`."""
        self._queue.hold()
        asyncio.get_running_loop().call_later(seconds, self._queue.release)

    def release(self) -> None:
        """Begins the calls that are waiting since `hold`."""
        self._queue.release()

    def finish(self, seconds: float) -> Coroutine[Any, Any, None]:
        """Waits until no call is in progress. After `seconds`, cancels those that are left."""
        return tasks.end_all(self._open, seconds)

    def _begun(self, method: Method, queue: FairQueue | None, call: Stream) -> ServedCall:
        served = ServedCall(method, call, self._open, self._arrivals, queue)
        self._open.add(served)
        if served.deadline is not None and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)
        return served

    def _check(self) -> None:
        """Cancels calls whose deadline has passed."""
        loop = asyncio.get_running_loop()
        now = monotonic()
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
