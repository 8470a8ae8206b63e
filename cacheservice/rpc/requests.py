"""How requests are answered: admission, and streams with many requests.

A stream processes its requests in the callback that receives them. If a request need not wait for anything,
its answer is sent in the same callback.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from time import monotonic
from types import TracebackType
from typing import Any, Final, TypeAlias, TypeVar

from google.protobuf.message import Message

from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady, Overloaded
from cacheservice.node.deferred import CALL_WAITS, CallWaits, Deferred
from cacheservice.rpc.elements import CHECKED_BYTES
from cacheservice.rpc.http2.headers import DONE, CallStatus, trailers
from cacheservice.rpc.http2.memory_budget import COPIES, ConnectionBudget
from cacheservice.rpc.http2.receiver import End
from cacheservice.rpc.http2.stream import Stream
from cacheservice.rpc.parsing import LargeRequest, parsed
from cacheservice.rpc.statuses import OVERLOAD_RETRY_MS, call_status, internal_error

MAX_AT_WORK = 64
"""Maximum number of a stream's requests that wait for other nodes. Then the node starts no more of them."""
REQUESTS_A_TURN: Final = 32
"""Number of requests that are started before other streams get a turn."""
MAX_UNSENT_BYTES = 1024 * 1024
"""Maximum size of answers that the caller has not accepted. Then the node starts no more requests, either."""
MARGIN: Final = 2.0
"""Requests are accepted if they allow so many times their expected wait."""
TIMER_SECONDS: Final = 0.01
"""Interval at which a node measures how long requests wait until they are read."""
LATE_SECONDS: Final = 0.01
"""Time after which an answer is late."""
LARGE_BYTES: Final = 64 * 1024
"""Minimum size of messages whose memory is accounted for until their requests are answered."""

_NOT_YET: Final = object()

T = TypeVar("T")


class Admission:
    """Admits requests once the node is open, and at most `limit` at a time."""

    def __init__(self, limit: int) -> None:
        self.is_open = False
        self.closed_because = "it has not joined its cluster yet"
        self.refused = 0
        self.count = 0
        self._limit = limit

    def check_open(self) -> None:
        """Raises NotReady while the node has not joined its cluster.

        It would otherwise report entries of other nodes as missing.
        """
        if not self.is_open:
            raise NotReady(f"this node is not ready: {self.closed_because}")

    def goes_on(self) -> None:
        """Keeps counting an admitted request as in progress until `ended` is called for it."""
        self.count += 1

    def ended(self) -> None:
        self.count -= 1

    def check(self) -> None:
        """Raises NotReady or Overloaded unless another request is admitted."""
        self.check_open()
        if self.count >= self._limit:
            self.refused += 1
            raise Overloaded(
                f"{self._limit} requests are in flight at this node already",
                retry_after_ms=str(OVERLOAD_RETRY_MS),
            )

    def __enter__(self) -> None:
        self.check()
        self.count += 1

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.count -= 1


class PendingResponse:
    """A request that waits for other nodes. Once `future` is done, `answer` creates its answer.

    That is a message, serialised or not, as the one who made this says. It must be called in any case.
    """

    def __init__(self, future: asyncio.Future[Any], answer: Callable[[], Any]) -> None:
        self.future = future
        self.answer = answer


MaybePending: TypeAlias = bytes | PendingResponse
"""An answer, or a request that is still waiting for it."""


def is_awaitable(result: object) -> bool:
    """Whether the result of a method has to be awaited."""
    # To ask a message for an attribute that it lacks takes longer than to serialise it.
    return not isinstance(result, Message) and hasattr(result, "__await__")


def completed(
    later: Deferred[T], answer: Callable[[T], bytes], refused: Callable[[CacheServiceError], bytes]
) -> bytes:
    """Creates the answer to a finished request, from its result or its error."""
    try:
        return answer(later.result())
    except CacheServiceError as error:
        return refused(error)
    except Exception:
        return refused(internal_error())


def _later(seconds: float, call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(seconds, call)


class QueueDelayEstimator:
    """Estimates when data arrived that is read now: nobody sees it arrive while the event loop is busy.

    In each turn, the event loop first learns which connections have data, and then reads one after the other.
    Timers run between two turns. So if a timer is late, what is read now has been there since it was due.
    """

    def __init__(
        self,
        now: Callable[[], float] = monotonic,
        later: Callable[[float, Callable[[], None]], object] = _later,
    ) -> None:
        self._now = now
        self._later = later
        self._due = 0.0
        """When the timer should run. While nothing is read, there is none."""
        self._due_before = 0.0
        """When the previous timer should have run."""
        self._ran = 0.0
        """When it ran; the same if there was none."""
        self._is_scheduled = False
        self._has_read = False

    def at(self) -> float:
        """Returns the time by which data had arrived that is read now."""
        now = self._now()
        if not self._is_scheduled:
            self._due_before = self._ran = now
            self._schedule(now)
        self._has_read = True
        return min(now, self._due)

    def _schedule(self, now: float) -> None:
        self._is_scheduled = True
        self._has_read = False
        self._due = now + TIMER_SECONDS
        self._later(TIMER_SECONDS, self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        if self._has_read:
            self._due_before, self._ran = self._due, self._now()
            self._schedule(self._ran)

    def since(self, arrived: float) -> float:
        """Returns how many seconds have passed since a result of `at`."""
        return self._now() - arrived

    def wait(self, arrived: float) -> tuple[float, float]:
        """Returns for how many seconds a request has waited, and how many to expect until it is answered.

        If earlier ones had to wait, too, that is MARGIN times as much: the answer will take as long again.
        A single long turn is no reason to refuse what can still be done in time.
        """
        waited = self._now() - arrived
        earlier = self._ran - min(self._due_before, arrived)
        return waited, max(waited, MARGIN * min(waited, earlier))


Watch: TypeAlias = Callable[[Any, CallWaits, float, float], None]
"""Is told of a late request: what it waited for, the seconds until it began, and those until its answer."""


class LateRequests:
    """Tells `watch` which requests of a stream are answered late. Times are in seconds.

    A request that is answered in time, and at once, costs one reading of the clock.
    """

    def __init__(self, watch: Watch, arrivals: QueueDelayEstimator) -> None:
        self._watch = watch
        self._arrivals = arrivals
        self._waits = CallWaits(monotonic)
        """Those of the next request. Requests that are answered at once wait for nothing, and share one."""

    def begins(self) -> None:
        """Must be called before each request is processed."""
        if CALL_WAITS.get() is not self._waits:
            CALL_WAITS.set(self._waits)

    def answered(self, request: Any, arrived: float, queued: float) -> None:
        """Must be called when that was answered at once. It had waited for `queued` before it was begun."""
        seconds = self._arrivals.since(arrived)
        if seconds >= LATE_SECONDS:
            self._watch(request, self._waits, queued, seconds)

    def goes_on(
        self, request: Any, answer: Callable[[], bytes], arrived: float, queued: float
    ) -> Callable[[], bytes]:
        """Must be called when it was not. Returns a function that creates the same answer later.

        That keeps the request, whose memory counts until it is answered anyway (see LargeMessage).
        """
        waits, self._waits = self._waits, CallWaits(monotonic)
        return partial(self._answered_later, answer, request, waits, arrived, queued)

    def _answered_later(
        self, answer: Callable[[], bytes], request: Any, waits: CallWaits, arrived: float, queued: float
    ) -> bytes:
        message = answer()
        seconds = self._arrivals.since(arrived)
        if seconds >= LATE_SECONDS:
            self._watch(request, waits, queued, seconds)
        return message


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


Refusal: TypeAlias = Callable[[Any, float, float], bytes | None]
"""Returns the answer to a request that would miss its deadline, or None for any other.

Its arguments are the request, and the results of `QueueDelayEstimator.wait`.
"""


def never(_: Any, _waited: float, _expected: float) -> None:
    """Refuses no request."""


class DirectStream:
    """Processes a stream's requests, and answers each when it is ready.

    `begin` and `requests` are explained at `Streams.handler`. If the caller disconnects, requests in progress
    continue until their own deadline, because replicas must receive what was written.
    """

    def __init__(
        self,
        call: Stream,
        parse: Callable[[bytes], Any],
        begin: Callable[[Any], MaybePending],
        requests: Callable[[Any], Iterable[Any]] | None,
        on_end: Callable[[DirectStream], None],
        arrivals: QueueDelayEstimator,
        refusal: Refusal,
        late: LateRequests | None,
        *,
        counts: bool,
    ) -> None:
        """`counts` tells whether large requests count towards the memory limit while they are in progress."""
        self._late = late
        self._arrivals = arrivals
        self._refusal = refusal
        self._counts = counts
        self._call = call
        self._parse = parse
        self._begin = begin
        self._requests_of = requests
        self._on_end = on_end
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
        return iter((request,) if self._requests_of is None else self._requests_of(request))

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
                work = self._refusal(request, waited, expected) or self._begin(request)
                if isinstance(work, bytes):
                    call.send(work)
                    if late is not None:
                        late.answered(request, message.arrived, waited)
                    continue
                if message.large is not None:
                    message.large.begun(work.future)
                self._at_work.add(work.future)
                answer = work.answer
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
