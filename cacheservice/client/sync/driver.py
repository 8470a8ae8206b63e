"""Connects a Router to sockets that a calling thread polls. Nothing happens between calls."""

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from math import inf
from typing import Any

from google.protobuf.message import DecodeError

from cacheservice.client.batching.batch import Batch
from cacheservice.client.batching.callers import Future
from cacheservice.client.batching.node_stream import Driver, Link, NodeStream, parse_response
from cacheservice.client.cluster.channel import FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS, reconnect_pauses
from cacheservice.client.cluster.nodes import stream_error
from cacheservice.client.sync.nodes import BlockingNodes
from cacheservice.errors import Unavailable
from cacheservice.limits import HANDSHAKE_SECONDS
from cacheservice.rpc.channel import (
    CONNECT_SECONDS,
    CallFailed,
    ConnectFailed,
    PolledCall,
    PolledConnection,
    Poller,
    real_time,
)
from cacheservice.rpc.deadlines import ClockEstimate
from cacheservice.telemetry.otel import Trace
from cacheservice.util.backoff import Backoff
from cacheservice.wire.flat import FlatResponse, read_response


class Result:
    """The future of this driver. The first outcome counts, and any thread may cancel it."""

    def __init__(self) -> None:
        self.is_done = False
        self.is_sent = False
        """Whether this is a write that a discarded router has sent, so that it must keep its request id."""
        self.trace: Trace | None = None
        self._is_cancelled = False
        self._value: Any = None
        self._error: BaseException | None = None
        self._callback: Callable[[Any], object] | None = None

    def done(self) -> bool:
        return self.is_done

    def cancelled(self) -> bool:
        return self._is_cancelled

    def exception(self) -> BaseException | None:
        return self._error

    def result(self) -> Any:
        if self._error is not None:
            raise self._error
        return self._value

    def add_done_callback(self, callback: Callable[[Any], object], /) -> None:
        """Sets the only callback."""
        self._callback = callback

    def set_result(self, value: Any, /) -> None:
        if not self.is_done:
            self._value = value
            self._finish()

    def set_exception(self, error: BaseException, /) -> None:
        if not self.is_done:
            self._error = error
            self._finish()

    def cancel(self) -> None:
        if not self.is_done:
            self._is_cancelled = True
            self._finish()

    def _finish(self) -> None:
        self.is_done = True
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(self)


class BlockingDriver(Driver):
    """Timers and connections for one thread at a time. It adds each write to `sent` before sending it."""

    def __init__(self, nodes: BlockingNodes, sent: dict[int, Batch]) -> None:
        self.nodes = nodes
        self.sent = sent
        self.poller = Poller()
        self.links: set[BlockingLink] = set()
        self.to_flush: list[BlockingLink] = []
        self.to_write: list[tuple[BlockingLink, bytes, list[Batch]]] = []
        """Messages for the next `flush`. A call must know its future before its write counts as sent."""
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._timer_count = 0

    def time(self) -> float:
        return real_time()

    def future_factory(self, *, is_traced: bool) -> Callable[[], Future[Any]]:
        del is_traced  # The thread that creates a future need not be its caller.
        factory: Any = Result
        return factory  # type: ignore[no-any-return]

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._timer_count += 1
        heappush(self._timers, (real_time() + seconds, self._timer_count, callback))

    def link(self, stream: NodeStream) -> Link:
        link = BlockingLink(self, stream)
        self.links.add(link)
        return link

    def on_ring_mismatch(self, address: str, epoch: int) -> None:
        del address, epoch
        self.nodes.expire_topology()

    def flush(self) -> None:
        """Sends the queued operations, as far as possible."""
        while self.to_write or self.to_flush:
            if self.to_write:
                link, message, batches = self.to_write.pop(0)
                for batch in batches:
                    if batch.request_id:
                        self.sent.setdefault(batch.request_id, batch)
                link.write(message)
            else:
                self.to_flush.pop(0).flush()

    @property
    def is_flushed(self) -> bool:
        return not (self.to_write or self.to_flush)

    def next_timer(self) -> float:
        """Returns the time at which the next timer is due."""
        return self._timers[0][0] if self._timers else inf

    def run_timers(self, now: float) -> None:
        while self._timers and self._timers[0][0] <= now:
            heappop(self._timers)[2]()

    def close(self) -> None:
        """Closes all sockets, without telling the router."""
        for link in list(self.links):
            link.disconnect()


class BlockingLink(Link):
    """A connection that is opened for its first operation. After a failure it is reopened with backoff."""

    def __init__(self, driver: BlockingDriver, stream: NodeStream) -> None:
        self._driver = driver
        self._stream = stream
        self._connection: PolledConnection | None = None
        self._call: PolledCall | None = None
        self._backoff = Backoff(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        self._broken: ConnectionError | None = None
        """Why the connection has failed in `take_flat`."""
        self._retry_at = 0.0
        """The time before which no connection is opened."""
        self._gives_up_at = 0.0
        """The time until which the connection may take for its handshakes."""

    def is_blocked(self) -> bool:
        return self._call is None or self._call.stream.is_blocked

    def may_send_now(self) -> bool:
        call = self._call
        return call is not None and not call.stream.is_blocked

    def schedule_flush(self, *, after_callers: bool) -> None:
        del after_callers
        self._driver.to_flush.append(self)

    def flush(self) -> None:
        if self._connection is not None:
            self._stream.flush()
        elif not self._stream.is_idle:
            self._connect()  # During the pause after a failure, the router's next check comes here again.

    def send(self, message: bytes, batches: list[Batch]) -> None:
        self._driver.to_write.append((self, message, batches))

    def write(self, message: bytes) -> None:
        if self._call is not None:
            self._call.stream.send(message)

    def is_only_one_ready(self, milliseconds: int) -> bool:
        """Waits for the driver's sockets, and returns whether just this one is ready. It changes no state."""
        connection = self._connection
        return connection is not None and connection.is_only_one_ready(milliseconds)

    def take_flat(self, batch_id: int, ring_epoch: int) -> FlatResponse | None:
        """Reads the socket. Returns the response to a lone call if it is a plain success, and all that came.

        Otherwise `catch_up` must follow. `ring_epoch` is the expected one, or 0 for any.
        """
        connection, call = self._connection, self._call
        if connection is None or call is None:
            return None  # A signal handler has forked the process, and this is the child.
        try:
            connection.advance()
        except ConnectionError as error:
            self._broken = error
            return None
        if len(call.messages) != 1 or call.is_ended or call.is_unblocked:
            return None
        response = read_response(call.messages[0])
        if (
            response is None
            or response.batch_id != batch_id
            or (ring_epoch and response.ring_epoch != ring_epoch)
        ):
            return None
        call.messages.pop()
        return response

    def catch_up(self) -> None:
        """Passes whatever `take_flat` has read and left to the stream."""
        connection, call = self._connection, self._call
        broken, self._broken = self._broken, None
        if connection is None or call is None:
            return
        try:
            if broken is not None:
                raise broken
            self._deliver(call)
        except (ConnectionError, DecodeError) as error:
            self._lose(connection, str(error))

    def probe(self, seconds: float) -> None:
        if self._connection is not None and self._stream.is_open:
            self._connection.ping()
            self._expect_progress(self._connection, seconds)

    def reopen(self) -> None:
        if self._connection is not None:
            self._driver.call_later(0, partial(self._lose, self._connection, "the stream was closed"))

    def close(self, reason: str) -> None:
        self.disconnect()
        self._driver.links.discard(self)
        self._stream.ended()
        self._driver.call_later(0, partial(self._stream.failed, Unavailable(reason)))

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = self._call = None

    def _connect(self) -> None:
        if self._connection is None and self in self._driver.links and real_time() >= self._retry_at:
            address = self._stream.address
            connector = self._driver.nodes.at(address).connector
            connection = PolledConnection(connector, address, self._driver.poller, self._advance)
            self._connection, self._gives_up_at = connection, real_time() + HANDSHAKE_SECONDS
            self._advance()
            self._expect_progress(connection, CONNECT_SECONDS)

    def _reconnect(self, retry_at: float) -> None:
        if retry_at == self._retry_at:  # Otherwise a later failure has set a timer of its own.
            self._connect()

    def _expect_progress(self, connection: PolledConnection, seconds: float) -> None:
        """Limits each step instead of their sum, because a connection advances only during calls."""
        self._driver.call_later(seconds, partial(self._check_progress, connection, connection.steps))

    def _check_progress(self, connection: PolledConnection, steps: int) -> None:
        if connection is not self._connection:
            return
        if self._stream.is_open:
            if connection.steps == steps:
                self._lose(connection, "the peer did not respond to a PING")
        elif connection.steps != steps:
            self._expect_progress(connection, CONNECT_SECONDS)
        elif connection.has_reached and real_time() < self._gives_up_at:
            # The attempt goes on, while the waiting batches go to other nodes.
            self._expect_progress(connection, CONNECT_SECONDS)
            self._fail_over(ConnectFailed.late(self._stream.address, CONNECT_SECONDS))
        else:
            self._end(ConnectFailed.late(self._stream.address, CONNECT_SECONDS))

    def _advance(self) -> None:
        connection = self._connection
        if connection is None:
            return
        try:
            connection.advance()
            if self._call is None and connection.http2.is_ready:
                head = self._driver.nodes.at(self._stream.address).exchange_head()
                self._call = PolledCall(connection, head)
            if self._call is not None:
                self._deliver(self._call)
        except (ConnectionError, DecodeError) as error:
            self._lose(connection, str(error))

    def _deliver(self, call: PolledCall) -> None:
        stream = self._stream
        if call.is_accepted and not stream.is_open:
            if not call.clock_ms:
                self._end(call.failure or ConnectFailed.without_clock(stream.address))
                return
            self._open(call.clock_ms)
        if call.messages:
            messages, call.messages = call.messages, []
            self._driver.nodes.last_responder = stream.address
            messages.reverse()
            while messages:  # Each is freed before its values are copied out, so that they reuse its pages.
                stream.receive_parsed(parse_response(messages.pop()))
        if call.is_ended:
            self._end(call.failure)
        elif call.is_unblocked:
            call.is_unblocked = False
            stream.wake()

    def _open(self, clock_ms: int) -> None:
        self._driver.nodes.at(self._stream.address).connect_error = ""
        clock = ClockEstimate(real_time)
        clock.observe(clock_ms)
        self._stream.opened(clock)

    def _lose(self, connection: PolledConnection, reason: str) -> None:
        if connection is not self._connection:
            return
        if self._call is None:
            self._end(ConnectFailed(f"failed to connect to {self._stream.address}: {reason}"))
        else:
            connection.http2.lost(reason)
            self._end(self._call.failure)

    def _end(self, failure: CallFailed | None) -> None:
        stream = self._stream
        is_refused = self._connection is None or not self._connection.has_reached
        self.disconnect()
        self._driver.nodes.expire_topology()
        if stream.ended():
            self._backoff.reset()
            if stream.is_idle and stream.is_usable:
                return  # Nodes close idle connections, whose PINGs nobody answers between calls.
        shortest, longest = reconnect_pauses(self._backoff, is_refused=is_refused)
        self._retry_at = real_time() + shortest
        self._driver.call_later(longest, partial(self._reconnect, self._retry_at))
        self._fail_over(failure)

    def _fail_over(self, failure: CallFailed | None) -> None:
        address = self._stream.address
        error, maybe_executed = stream_error(address, failure)
        if isinstance(failure, ConnectFailed):
            self._driver.nodes.expire_topology()
            self._driver.nodes.at(address).connect_error = error.message
        self._stream.failed(error, maybe_executed=maybe_executed)
