"""Serves pipelined streams without tasks.

A request starts in the callback that reads it. If its response is ready, the same callback sends it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final

from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.rpc.builtin.in_flight import InFlight
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.dispatch import Handler
from cacheservice.rpc.http2.headers import DEADLINE_EXCEEDED, DONE, CallStatus, trailers
from cacheservice.rpc.http2.memory_budget import COPIES, ConnectionBudget
from cacheservice.rpc.http2.receiver import End
from cacheservice.rpc.server import Method, Pipeline, call_status, internal_error
from cacheservice.rpc.timing import TIMER_SECONDS, LateRequests, QueueDelayEstimator
from cacheservice.wire_format import CHECKED_BYTES, LargeRequest, parsed

MAX_AT_WORK = 64
"""Maximum number of a stream's requests that wait for other nodes. Then the node starts no more of them."""
REQUESTS_A_TURN: Final = 32
"""Number of requests that are started before other streams get a turn."""
MAX_UNSENT_BYTES = 1024 * 1024
"""Maximum size of answers that the caller has not accepted. Then the node starts no more requests, either."""
LARGE_BYTES: Final = 64 * 1024
"""Minimum size of a message that counts towards the memory budget until its last response."""

_NOT_YET: Final = object()


class LargeMessage:
    """Accounts for a large message's memory until all its requests are answered."""

    def __init__(self, share: ConnectionBudget, size: int) -> None:
        self._share = share
        self._size = COPIES * size
        self._open = 1
        share.hold(self._size)

    def begun(self, future: asyncio.Future[Any]) -> None:
        self._open += 1
        future.add_done_callback(self.ended)

    def ended(self, _: object = None) -> None:
        """Records that a request has been answered, or that no more requests will be started."""
        self._open -= 1
        if not self._open:
            self._share.free(self._size)


class ReceivedMessage:
    """The requests of one message. Each is parsed when its turn comes."""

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
        self.send = stream.send


class PipelinedCall:
    """Feeds the requests of one stream to a Pipeline, and sends the responses."""

    def __init__(
        self,
        call: Stream,
        method: Method,
        arrivals: QueueDelayEstimator,
        on_end: Callable[[PipelinedCall], None],
    ) -> None:
        self._call = call
        self._parse = method.parse
        self._arrivals = arrivals
        self._on_end = on_end
        pipeline: Pipeline = method.handler(_Context(call))
        self._pipeline = pipeline
        self._late = None if pipeline.on_slow is None else LateRequests(pipeline.on_slow, arrivals)
        self._counts = pipeline.budget is None
        """Whether large requests count towards the memory budget while they are in flight."""
        if pipeline.budget is not None:
            call.share.move(pipeline.budget)
        self._messages: deque[ReceivedMessage] = deque()
        """Messages with requests that have not been started. Flow control limits their number."""
        self._left_in_turn = REQUESTS_A_TURN
        self._turn_began = 0.0
        self._at_work: set[asyncio.Future[Any]] = set()
        self._is_last = False
        """Whether no more requests will arrive, or be read."""
        self._is_open = True
        self._is_paused = False
        self._behind_since = 0.0
        """Time since which some requests have always been waiting; 0 if none are."""

    def stop_reading(self) -> None:
        """Starts no more requests. The stream ends once all requests in progress are answered."""
        self._forget_requests()
        self.sending_ended()

    def headers_received(self, headers: dict[str, str]) -> None:
        """Ignores trailers, because callers do not send any."""

    def message_received(self, message: bytes) -> None:
        if self._is_last:
            return
        try:
            # Only a message whose memory is counted may be kept until it is checked.
            if len(message) < CHECKED_BYTES or not self._counts:
                requests = self._requests_in(parsed(self._parse, message))
            else:
                requests = self._once_checked(LargeRequest(self._parse, message))
        except CacheServiceError as error:
            self._abort(error)
            return
        is_large = self._counts and len(message) >= LARGE_BYTES
        large = LargeMessage(self._call.share, len(message)) if is_large else None
        arrived = self._behind_since or self._arrivals.at()
        if arrived - self._turn_began > TIMER_SECONDS and self._left_in_turn >= 0:
            # A stream with few requests must not wait for those with many now and then.
            self._turn_began, self._left_in_turn = arrived, REQUESTS_A_TURN
        self._messages.append(ReceivedMessage(requests, arrived, large))
        self._go_on()

    def _requests_in(self, request: Any) -> Iterator[Any]:
        split = self._pipeline.split
        return iter((request,) if split is None else split(request))

    def _once_checked(self, large: LargeRequest) -> Iterator[Any]:
        """Yields _NOT_YET after each step of the check, and then the requests."""
        while not large.check():
            yield _NOT_YET
        yield from self._requests_in(large.parsed())

    def sending_ended(self) -> None:
        self._is_last = True
        self._go_on()

    def stream_ended(self, end: End) -> None:  # noqa: ARG002
        self._is_open = False
        self._forget_requests()
        self._on_end(self)

    def writable(self) -> None:
        self._go_on()

    def _go_on(self) -> None:
        """Starts as many waiting requests as the limits allow."""
        if not self._is_open:
            return
        call, late = self._call, self._late
        begin, shed = self._pipeline.begin, self._pipeline.shed
        try:
            while self._messages:
                if len(self._at_work) >= MAX_AT_WORK or call.is_behind(MAX_UNSENT_BYTES):
                    self._pause()
                    return
                if self._left_in_turn <= 0:
                    self._pause()
                    self._end_turn()
                    return
                message = self._messages[0]
                request = next(message.requests, None)
                if request is None:
                    self._messages.popleft()
                    if message.large is not None:
                        message.large.ended()
                    continue
                if request is _NOT_YET:
                    self._left_in_turn = 0
                    continue
                self._left_in_turn -= 1
                waited, expected = self._arrivals.wait(message.arrived)
                if late is not None:
                    late.begins()
                refusal = None if shed is None else shed(request, waited, expected)
                work = refusal or begin(request)
                if isinstance(work, bytes):
                    call.send(work)
                    if late is not None:
                        late.answered(request, message.arrived, waited)
                    continue
                if message.large is not None:
                    message.large.begun(work.future)
                self._at_work.add(work.future)
                answer = work.build
                if late is not None:
                    answer = late.goes_on(request, answer, message.arrived, waited)
                work.future.add_done_callback(partial(self._finished, answer))
        except Exception as error:
            self._abort(error if isinstance(error, InvalidArgument) else internal_error())
            return
        if self._is_paused:
            self._resume()
        if self._is_last and not self._at_work:
            self.end(DONE)

    def _pause(self) -> None:
        """Lets further messages wait. Those that do have arrived at an unknown time after this one."""
        self._is_paused = True
        self._behind_since = self._behind_since or self._messages[0].arrived
        self._call.pause()

    def _resume(self) -> None:
        self._is_paused = False
        self._call.resume()
        if not self._is_paused:
            self._behind_since = 0.0

    def _end_turn(self) -> None:
        if self._left_in_turn == 0:
            self._left_in_turn = -1
            self._call.share.buffers.turns.wait(self._next_turn)

    def _next_turn(self) -> None:
        """Continues after other streams with as many requests, one in each turn of the event loop."""
        self._left_in_turn = REQUESTS_A_TURN
        self._go_on()

    def _finished(self, answer: Callable[[], bytes], future: asyncio.Future[Any]) -> None:
        self._at_work.discard(future)
        try:
            message = answer()
            if self._is_open:
                self._call.send(message)
        except asyncio.CancelledError:
            pass
        except Exception:
            self._abort(internal_error())
        self._go_on()

    def _abort(self, error: CacheServiceError) -> None:
        self.end(call_status(error))

    def end(self, status: CallStatus) -> None:
        """Ends the stream after the answers that are ready have been sent."""
        if self._is_open:
            self._is_open = False
            self._is_last = True
            self._forget_requests()
            self._call.finish(trailers(status))

    def _forget_requests(self) -> None:
        for message in self._messages:
            if message.large is not None:
                message.large.ended()
        self._messages.clear()


class Pipelines:
    """Serves streams until their callers end them, or `close` does."""

    def __init__(self, arrivals: QueueDelayEstimator | None = None) -> None:
        self._arrivals = arrivals or QueueDelayEstimator()
        self._open: InFlight[PipelinedCall] = InFlight()
        self._timers: dict[PipelinedCall, asyncio.TimerHandle] = {}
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

    def handler(self, method: Method) -> Handler:
        """Returns the handler for new streams of a pipelined method."""
        return partial(self._serve, method)

    def _serve(self, method: Method, stream: Stream) -> PipelinedCall:
        loop = asyncio.get_running_loop()
        stream.waits_for_memory = True
        stream.respond()
        call = PipelinedCall(stream, method, self._arrivals, self._discard)
        if stream.timeout is not None:
            expired = CallStatus(DEADLINE_EXCEEDED, "its caller waits no longer")
            self._timers[call] = loop.call_later(stream.timeout, call.end, expired)
        self._open.add(call)
        if self._closed:
            loop.call_soon(call.stop_reading)
        return call

    def _discard(self, stream: PipelinedCall) -> None:
        self._open.discard(stream)
        timer = self._timers.pop(stream, None)
        if timer is not None:
            timer.cancel()
