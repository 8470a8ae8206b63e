"""Serves pipelined streams without tasks.

A request starts in the callback that reads it. If its response is ready, the same callback sends it.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final

from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.limits import BULK_BYTES
from cacheservice.rpc.builtin.in_flight import InFlight
from cacheservice.rpc.deadlines import CLOCK_HEADER, clock_ms
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.dispatch import Handler
from cacheservice.rpc.http2.headers import DEADLINE_EXCEEDED, DONE, CallStatus, encode_headers, trailers
from cacheservice.rpc.http2.memory_budget import COPIES, ConnectionBudget
from cacheservice.rpc.http2.receiver import End
from cacheservice.rpc.server import MIN_SHED_SECONDS, Method, Pipeline, call_status, internal_error
from cacheservice.rpc.timing import TIMER_SECONDS, QueueDelayEstimator, SlowRequestTracker
from cacheservice.util.eager_future import EagerFuture
from cacheservice.wire.format import CHECKED_BYTES, LargeRequest, parse_request

MAX_IN_FLIGHT = 64
"""Maximum number of pending responses per stream. Further requests wait."""
REQUESTS_PER_TURN: Final = 32
"""Number of requests that are started before other streams get a turn."""
MAX_UNSENT_BYTES: Final = 1024 * 1024
"""Maximum size of a stream's unsent responses. Above it, further requests wait."""
LARGE_BYTES: Final = 64 * 1024
"""Minimum size of a message that counts towards the memory budget until its last response, and of a response
that counts towards the bytes of a turn."""

_STILL_CHECKING: Final = object()


class LargeMessage:
    """Charges a large message to its connection's budget until all its requests have completed."""

    def __init__(self, budget: ConnectionBudget, size: int) -> None:
        self._budget = budget
        self._size = COPIES * size
        self._open = 1
        budget.hold(self._size)

    def retain_until(self, work: EagerFuture[Any]) -> None:
        self._open += 1
        work.when_done(self.ended)

    def ended(self, _: object = None) -> None:
        """Drops one reference to the message, and frees its budget with the last one."""
        self._open -= 1
        if not self._open:
            self._budget.free(self._size)


class ReceivedMessage:
    """A received message: an iterator over its requests, its arrival time, and its memory charge."""

    __slots__ = ("arrived", "large", "requests")

    def __init__(self, requests: Iterator[Any], arrived: float, large: LargeMessage | None) -> None:
        self.requests = requests
        self.arrived = arrived
        self.large = large


class _Context:
    """The PipelineContext of an HTTP/2 stream."""

    def __init__(self, stream: Stream) -> None:
        self.headers = stream.headers
        self.peer_names = stream.peer_names
        self.peer_address = stream.peer_address
        self.send = stream.send
        self.has_room_for = stream.has_room_for
        self.is_behind: Callable[[], bool] = partial(stream.is_behind, 0)


class PipelinedCall:
    """Feeds the requests of one stream to a Pipeline, and sends the responses."""

    def __init__(
        self,
        stream: Stream,
        method: Method,
        arrivals: QueueDelayEstimator,
        on_end: Callable[[PipelinedCall], None],
    ) -> None:
        self._stream = stream
        self._parse = method.parse
        self._arrivals = arrivals
        self._on_end = on_end
        pipeline: Pipeline = method.handler(_Context(stream))
        self._pipeline = pipeline
        self._tracker = None if pipeline.on_slow is None else SlowRequestTracker(pipeline.on_slow, arrivals)
        self._is_budgeted = pipeline.budget is None
        """Whether large requests count towards the memory budget while they are in flight."""
        if pipeline.budget is not None:
            stream.budget.move(pipeline.budget)
        self._step_queue = stream.budget.shared_budget.step_queue
        self._was_reply_large = False
        self._messages: list[ReceivedMessage] = []
        """Messages with requests that have not been started. The stream is paused while there is one."""
        self._left_in_turn = REQUESTS_PER_TURN
        self._turn_began = 0.0
        self._in_flight = 0
        self._apart = 0
        """How many of those in flight have `PendingResponse.waits_apart`."""
        self._is_last = False
        """Whether no more requests will arrive, or be read."""
        self._is_open = True
        self._is_paused = False
        self._behind_since = 0.0
        """Start of the current period in which requests have been waiting; 0 if none is waiting."""

    def stop_reading(self) -> None:
        """Starts no more requests. The stream ends after the responses to the requests in flight."""
        self._drop_requests()
        self.sending_ended()

    def headers_received(self, headers: dict[str, str]) -> None:
        """Ignores trailers, because callers do not send any."""

    def message_received(self, message: bytes) -> None:
        if self._is_last:
            return
        arrived = self._behind_since or self._arrivals.arrival_time()
        if arrived - self._turn_began > TIMER_SECONDS and self._left_in_turn >= 0:
            # Renews the allowance, so that a quiet stream never queues behind busy ones.
            self._turn_began, self._left_in_turn = arrived, REQUESTS_PER_TURN
        if len(message) >= BULK_BYTES:  # Until this call returns, the message cannot be freed.
            self._left_in_turn = min(self._left_in_turn, 0)
        read = self._pipeline.read
        try:
            only = None if read is None else read(message)
            if only is not None:
                if not (self._messages or self._is_paused or self._is_full() or self._must_yield()):
                    self._start(only, arrived, None, True)
                    return
                requests = iter((only,))
            # Only a message whose memory is counted may be kept until it is checked.
            elif len(message) < CHECKED_BYTES or not self._is_budgeted:
                requests = self._requests_in(parse_request(self._parse, message))
            else:
                requests = self._once_checked(LargeRequest(self._parse, message))
        except Exception as error:
            self._abort(error if isinstance(error, InvalidArgument) else internal_error())
            return
        is_large = self._is_budgeted and len(message) >= LARGE_BYTES
        large = LargeMessage(self._stream.budget, len(message)) if is_large else None
        self._messages.append(ReceivedMessage(requests, arrived, large))
        self._start_requests()

    def _requests_in(self, request: Any) -> Iterator[Any]:
        split = self._pipeline.split
        return iter((request,) if split is None else split(request))

    def _once_checked(self, large: LargeRequest) -> Iterator[Any]:
        """Yields _STILL_CHECKING after each step of counting the message's fields, then its requests."""
        while not large.check():
            yield _STILL_CHECKING
        yield from self._requests_in(large.parse())

    def sending_ended(self) -> None:
        self._is_last = True
        self._start_requests()

    def stream_ended(self, end: End) -> None:  # noqa: ARG002
        self._is_open = False
        self._drop_requests()
        self._on_end(self)
        self._end_pipeline()

    def _end_pipeline(self) -> None:
        on_end, self._pipeline.on_end = self._pipeline.on_end, None
        if on_end is not None:
            on_end()

    def writable(self) -> None:
        self._start_requests()

    def _start_requests(self) -> None:
        """Starts as many waiting requests as the limits allow."""
        if not self._is_open:
            return
        try:
            while self._messages:
                if self._is_full():
                    self._pause()
                    return
                if self._must_yield():
                    self._pause()
                    self._end_turn()
                    return
                message = self._messages[0]
                request = next(message.requests, None)
                if request is None:
                    self._messages.pop(0)
                    if message.large is not None:
                        message.large.ended()
                    continue
                if request is _STILL_CHECKING:
                    self._left_in_turn = 0
                    continue
                self._start(request, message.arrived, message.large, False)
        except Exception as error:
            self._abort(error if isinstance(error, InvalidArgument) else internal_error())
            return
        if self._is_paused:
            self._resume()
        if self._is_last and not self._in_flight:
            self.end(DONE)

    def _is_full(self) -> bool:
        return self._in_flight - self._apart >= MAX_IN_FLIGHT or self._stream.is_behind(MAX_UNSENT_BYTES)

    def _must_yield(self) -> bool:
        return self._left_in_turn <= 0 or self._step_queue.is_turn_full

    def _start(self, request: Any, arrived: float, large: LargeMessage | None, is_alone: bool) -> None:
        self._left_in_turn -= 1
        tracker, shed = self._tracker, self._pipeline.shed
        waited, expected = self._arrivals.wait(arrived)
        if tracker is not None:
            tracker.start()
        refusal = None if shed is None or expected < MIN_SHED_SECONDS else shed(request, waited, expected)
        response = refusal or self._pipeline.begin(request)
        if isinstance(response, bytes):
            if response:
                self._stream.send(response, is_alone)
            self._was_reply_large = len(response) >= LARGE_BYTES
            if self._was_reply_large and self._is_budgeted:  # Peers' replication must not wait.
                self._step_queue.count_reply(len(response))
            if tracker is not None:
                tracker.finish(request, arrived, waited)
            return
        if large is not None:
            large.retain_until(response.work)
        self._in_flight += 1
        self._apart += response.waits_apart
        build = response.build
        if tracker is not None:
            build = tracker.defer(request, build, arrived, waited)
        response.work.when_done(partial(self._finished, build, is_alone, response.waits_apart))

    def _pause(self) -> None:
        """Stops reading messages. Those read after the pause count as having arrived at its start."""
        self._is_paused = True
        self._behind_since = self._behind_since or self._messages[0].arrived
        self._stream.pause()

    def _resume(self) -> None:
        self._is_paused = False
        self._stream.resume()
        if not self._is_paused:
            self._behind_since = 0.0

    def _end_turn(self) -> None:
        left, self._left_in_turn = self._left_in_turn, -1
        if left > 0 and not self._was_reply_large:
            self._step_queue.wait_for_room(self._next_turn)
        elif left >= 0:
            self._step_queue.wait(self._next_turn)

    def _next_turn(self) -> None:
        """Renews the stream's allowance of requests, after the other busy streams have had their turn."""
        self._left_in_turn = REQUESTS_PER_TURN
        self._start_requests()

    def _finished(self, build: Callable[[], bytes], is_alone: bool, was_apart: bool, _: object) -> None:
        self._in_flight -= 1
        self._apart -= was_apart
        try:
            message = build()
            if self._is_open:
                self._stream.send(message, is_alone and not self._in_flight)
        except asyncio.CancelledError:
            pass
        except Exception:
            self._abort(internal_error())
        self._start_requests()

    def _abort(self, error: CacheServiceError) -> None:
        self.end(call_status(error))

    def end(self, status: CallStatus) -> None:
        """Ends the stream with `status`, after the responses that are already queued."""
        if self._is_open:
            self._is_open = False
            self._is_last = True
            self._drop_requests()
            self._end_pipeline()
            self._stream.finish(trailers(status))

    def _drop_requests(self) -> None:
        for message in self._messages:
            if message.large is not None:
                message.large.ended()
        self._messages.clear()


class Pipelines:
    """The open pipelined streams of a server, with their deadlines."""

    def __init__(self, arrivals: QueueDelayEstimator | None = None) -> None:
        self._arrivals = arrivals or QueueDelayEstimator()
        self._open: InFlight[PipelinedCall] = InFlight()
        self._timers: dict[PipelinedCall, asyncio.TimerHandle] = {}
        """Timers that end streams at their deadlines. Few streams have one."""
        self._closed = False

    def close(self) -> None:
        """Ends each stream once it has responded to the requests that it has started."""
        self._closed = True
        for stream in list(self._open):
            stream.stop_reading()

    def finished(self, seconds: float) -> Coroutine[Any, Any, object]:
        """Waits until all streams have ended, for at most `seconds`."""
        return self._open.ended(seconds)

    def handler(self, method: Method) -> Handler:
        """Returns the handler for new streams of a pipelined method."""
        return partial(self._serve, method)

    def _serve(self, method: Method, stream: Stream) -> PipelinedCall:
        loop = asyncio.get_running_loop()
        stream.waits_for_memory = True
        stream.response += encode_headers([(CLOCK_HEADER, str(clock_ms()))])
        stream.send_headers()
        call = PipelinedCall(stream, method, self._arrivals, self._discard)
        if (timeout := stream.block.finite_timeout) is not None:
            expired = CallStatus(DEADLINE_EXCEEDED, "the deadline has passed")
            self._timers[call] = loop.call_later(timeout, call.end, expired)
        self._open.add(call)
        if self._closed:
            loop.call_soon(call.stop_reading)
        return call

    def _discard(self, stream: PipelinedCall) -> None:
        self._open.discard(stream)
        timer = self._timers.pop(stream, None)
        if timer is not None:
            timer.cancel()
