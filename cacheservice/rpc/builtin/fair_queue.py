"""Fair queueing and load shedding for calls with a single request.

An overloaded server that starts every call at once completes all of them late. This queue starts a few calls
per turn (iteration) of the event loop, round-robin by connection, and sheds calls that would miss their
deadlines. After the first refusal, a connection's calls are shed cheaply, when their headers arrive.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final, Protocol

from cacheservice.limits import BYTES_PER_TURN
from cacheservice.rpc.timing import MARGIN

CALLS_PER_TURN: Final = 32
"""Maximum number of calls of unknown cost that begin before the event loop reads and writes again."""
CONNECTIONS_PER_TURN: Final = 4
"""Number of busy connections served in one turn. Responding to each costs a system call."""
TURN_SECONDS: Final = 0.002
"""Target duration of all calls that start in one turn of the event loop."""
INITIAL_COST: Final = 0.0002
"""Seconds that a call is expected to take until this has been measured."""
LONG_QUEUE: Final = 100
"""Maximum queue length of an overloaded connection. There are two signs of overload.

Callers have abandoned this many queued calls. They then also queue in their client for a free stream, which
their timeouts may not reflect, and only refusals shorten the client's queue.

Or a call was shed, and the queue has not been empty since. Such a standing queue adds latency but no
throughput (Nichols and Jacobson, "Controlling Queue Delay", ACM Queue 2012).
"""
QUIET_SECONDS: Final = 1.0
"""Time without shedding after which the counts of abandoned calls are reset."""
MAX_TRACKED: Final = 10_000
"""Number of connections with abandoned calls at which the counts are reset even during shedding."""
PAUSE_SECONDS: Final = 0.05
"""Time without a turn after which the sockets are read to their end before calls begin.

The process may have stalled. A caller that has given up meanwhile has sent a cancellation behind its request.
"""
FORECAST_SECONDS: Final = 1.0
"""Longest wait that is inferred from the average cost alone. A longer one needs calls that have waited long.

The average spans a few turns. After one slow turn, it would shed a burst of calls that have ample time.
"""
_DECAY: Final = 0.9
"""Decay factor per turn of the moving average of a call's cost."""


class QueuedCall(Protocol):
    """A call that waits in a FairQueue."""

    deadline: float | None

    @property
    def connection(self) -> object:
        """Identifies the call's connection. Calls of one connection start in order."""

    @property
    def is_light(self) -> bool:
        """Whether the call is small, is its connection's only one, and does most of its work in `begin`."""

    def seconds_since_arrival(self) -> float:
        """Returns the time for which the call has waited."""

    def begin(self) -> bool:
        """Starts the call. Returns False if it has ended while it was queued."""

    def refuse(self, wait: float) -> None:
        """Ends the call as overloaded. `wait` is its expected queueing time in seconds."""

    def start_shedding(self, wait: float, timeout: float) -> None:
        """Sheds the connection's new calls whose timeout is below `timeout` seconds."""

    def stop_shedding(self) -> None:
        """Stops shedding the connection's new calls."""


class FairQueue:
    """Starts calls round-robin by connection, and sheds calls that would miss their deadlines.

    `now` returns the time in seconds. `soon` schedules a function for the next turn of the event loop.
    """

    def __init__(self, now: Callable[[], float], soon: Callable[[Callable[[], None]], object]) -> None:
        self._now = now
        self._soon = soon
        self._per_turn = CALLS_PER_TURN
        """Number of calls of average cost that fit into TURN_SECONDS."""
        self._left = float(CALLS_PER_TURN)
        """What remains of `_per_turn` until the next `_turn`."""
        self._begun_in_turn = 0
        """Number of calls that have begun or expired since `_turn_started`."""
        self._is_scheduled = False
        self._queues: dict[object, deque[QueuedCall]] = {}
        """Waiting calls by connection. The connection whose turn is next comes first."""
        self._refusing: dict[object, float] = {}
        """The expected wait at the start of shedding, by shedding connection. Each has queued calls."""
        self._standing: dict[object, float] = {}
        """For each connection with a standing queue: the timeout needed to queue beyond LONG_QUEUE."""
        self._abandoned: dict[object, int] = {}
        """Number of queued calls that their callers cancelled, by connection."""
        self._counted_since = 0.0
        self._turn_started = now()
        """Start time of the last event loop iteration that was measured, in seconds."""
        self._cost = INITIAL_COST
        """Moving average of the event loop's seconds per started call, including unrelated work."""
        self._begun = float(CALLS_PER_TURN)
        self._seconds = INITIAL_COST * CALLS_PER_TURN
        """Decaying sum of the duration of event loop iterations; `_begun` sums the calls they started."""
        self._reply_bytes = 0
        self._is_held = False
        self._reads_first = False
        """Whether the next event loop iteration only reads sockets, and starts no call; see PAUSE_SECONDS."""

    def hold(self) -> None:
        """Lets all calls wait until `release`."""
        self._is_held = self._is_scheduled = True
        self._left = 0.0

    def release(self) -> None:
        """Begins the calls that have waited since `hold`. Does nothing without a `hold`."""
        if self._is_held:
            self._is_held = False
            self._begun_in_turn = 0
            self._turn()

    def add(self, call: QueuedCall) -> None:
        """Begins the call now or later, or refuses it because it could not meet its deadline."""
        now = self._now()
        if now - self._turn_started > PAUSE_SECONDS and not (self._is_held or self._queues):
            self._reads_first = True
        # Until the allowance of calls or of time is used up, a turn would have nothing to do.
        if not self._is_scheduled and (self._left <= 1 or now - self._turn_started > TURN_SECONDS):
            self._is_scheduled = True
            self._turn_started, self._begun_in_turn = now, 0
            self._soon(self._turn)
        if not (self._queues or self._reads_first) and self._left > 0:
            self._begin(call, now)
            return
        connection = call.connection
        queue = self._queues.get(connection)
        if queue is None:
            queue = self._queues[connection] = deque()
        if queue and call.deadline is not None:
            wait = self._wait(queue)
            left, needed = call.deadline - now, MARGIN * wait
            if left < needed:
                self._standing[connection] = MARGIN * left
            if len(queue) >= LONG_QUEUE:
                is_abandoned = self._abandoned.get(connection, 0) >= LONG_QUEUE
                needed = inf if is_abandoned else max(needed, self._standing.get(connection, 0.0))
            if left < needed:
                self._refusing[connection] = wait
                call.start_shedding(wait, needed)
                call.refuse(wait)
                return
        queue.append(call)

    def _begin(self, call: QueuedCall, now: float) -> bool:
        """Begins the call, and charges its cost to the turn. Returns False if the call has ended.

        A light call costs the time that it takes. The average would overrate it, because much of an iteration
        is the same for any number of calls. Few would then begin together, and share messages to other nodes.
        """
        is_light = call.is_light
        if not call.begin():
            return False
        self._charge((self._now() - now) / TURN_SECONDS * self._per_turn if is_light else 1.0)
        return True

    def _charge(self, average_calls: float) -> None:
        self._begun_in_turn += 1
        self._left -= average_calls

    def count_reply(self, size: int) -> None:
        """Ends the turn after BYTES_PER_TURN of replies. The average cost would notice them too late."""
        self._reply_bytes += size
        if self._reply_bytes >= BYTES_PER_TURN:
            self._left = 0.0

    def _turn(self) -> None:
        """Updates the estimated cost of a call, and starts the calls for one turn of the event loop."""
        now = self._now()
        if begun := self._begun_in_turn:
            self._begun = _DECAY * self._begun + begun
            self._seconds = _DECAY * self._seconds + now - self._turn_started
            self._cost = self._seconds / self._begun
            self._per_turn = min(CALLS_PER_TURN, max(1, int(TURN_SECONDS / self._cost)))
        self._turn_started, self._reply_bytes, self._begun_in_turn = now, 0, 0
        if self._refusing and len(self._abandoned) < MAX_TRACKED:
            self._counted_since = now
        elif now - self._counted_since > QUIET_SECONDS:
            self._counted_since = now
            self._abandoned.clear()
        self._left = float(self._per_turn)
        if not self._queues and begun <= 1:
            self._is_scheduled = False
            return
        self._soon(self._turn)
        if self._reads_first:
            self._reads_first = False
            return
        while self._queues and self._left > 0:
            connection = next(iter(self._queues))
            queue = self._queues[connection]
            self._serve(connection, queue, now)
            del self._queues[connection]
            if queue:
                self._queues[connection] = queue
            elif self._standing:
                self._standing.pop(connection, None)

    def _serve(self, connection: object, queue: deque[QueuedCall], now: float) -> None:
        """Begins the next calls of a connection."""
        for _ in range(min(max(1, self._per_turn // CONNECTIONS_PER_TURN), len(queue))):
            call = queue.popleft()
            if call.deadline is not None and call.deadline <= now:
                call.refuse(0.0)
                self._charge(1.0)
            elif not self._begin(call, self._now()):
                self._abandoned[connection] = self._abandoned.get(connection, 0) + 1
            if self._left <= 0:
                break
        if connection in self._refusing and self._wait(queue) <= self._refusing[connection] / 2:
            del self._refusing[connection]
            call.stop_shedding()

    def _wait(self, queue: deque[QueuedCall]) -> float:
        """Seconds until the next call of the connection would begin."""
        wait = self._cost * len(self._queues) * len(queue)
        if wait <= FORECAST_SECONDS:
            return wait
        return min(wait, max(FORECAST_SECONDS, queue[0].seconds_since_arrival()))
