"""Starts calls in a fair order, and few enough in each turn of the event loop.

A node that began everything at once would answer everything late. Here the connections take turns, and calls
that would begin too late for their deadline are refused: after the first one of a connection as soon as their
headers arrive, which costs next to nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final, Protocol

from cacheservice.rpc.timing import MARGIN

CALLS_A_TURN: Final = 32
"""Maximum number of calls that begin before the event loop reads and writes again."""
CONNECTIONS_A_TURN: Final = 4
"""Number of busy connections that share these calls. The answers to each one cost a system call."""
TURN_SECONDS: Final = 0.002
"""Time that these calls should take at most together."""
FIRST_COST: Final = 0.0002
"""Seconds that a call is expected to take until this has been measured."""
LONG_QUEUE: Final = 100
"""Number of calls that a connection may have waiting once it has shown to be overloaded, in one of two ways.

Its callers have given up as many. They have then waited in their client, too, for a free stream. Their
timeouts need not tell of that, and only refusals shorten the queue there.

Or a call was refused, and the queue has not been empty since. Such a standing queue serves no more calls than
a short one, only later (Nichols and Jacobson, "Controlling Queue Delay", ACM Queue 2012).
"""
CALM_SECONDS: Final = 1.0
"""Time without refusals after which that is forgotten."""
MAX_COUNTED: Final = 10_000
"""Number of connections above which it is forgotten in any case."""
_KEPT: Final = 0.9
"""Weight of all earlier turns in the mean cost of a call, where the latest one has 1."""


class Waiting(Protocol):
    """A call that has not begun."""

    deadline: float | None

    @property
    def connection(self) -> object:
        """Calls of the same connection begin in order."""

    def begin(self) -> bool:
        """Returns False if the call has ended meanwhile."""

    def refuse(self, wait: float) -> None:
        """Ends the call, which would have to wait for so many seconds."""

    def refuse_others(self, wait: float, timeout: float) -> None:
        """Refuses further calls of the connection with a shorter timeout, in seconds."""

    def accept_others(self) -> None:
        """Refuses no more calls of the connection."""


class FairQueue:
    """`now` returns the time in seconds, `soon` schedules a function for the next turn of the event loop."""

    def __init__(self, now: Callable[[], float], soon: Callable[[Callable[[], None]], object]) -> None:
        self._now = now
        self._soon = soon
        self._left = self._most = CALLS_A_TURN
        """Number of calls that may still begin in this turn, and at most in one turn."""
        self._is_scheduled = False
        self._queues: dict[object, deque[Waiting]] = {}
        """Waiting calls by connection. The connection whose turn is next comes first."""
        self._refusing: dict[object, float] = {}
        """Connections whose further calls are refused, and the expected wait when that began.

        All of them have calls waiting.
        """
        self._standing: dict[object, float] = {}
        """Connections with a standing queue, and the seconds that calls need to have for a long one."""
        self._given_up: dict[object, int] = {}
        """Number of waiting calls that were given up, by connection."""
        self._counted_since = 0.0
        self._turned = 0.0
        """When this turn began."""
        self._cost = FIRST_COST
        """Seconds that a call takes, with everything else that the node does meanwhile."""
        self._begun = float(CALLS_A_TURN)
        self._seconds = FIRST_COST * CALLS_A_TURN
        """Weighted sums of the calls that have begun, and of the time that their turns took."""
        self._is_held = False

    def hold(self) -> None:
        """Lets all calls wait until `release`."""
        self._is_held = self._is_scheduled = True
        self._left = 0

    def release(self) -> None:
        """Begins the calls that have waited since `hold`. Does nothing without a `hold`."""
        if self._is_held:
            self._is_held = False
            self._left = self._most
            self._turned = self._now()
            self._turn()

    def add(self, call: Waiting) -> None:
        """Begins the call now or later, or refuses it because it could not meet its deadline."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._turned = self._now()
            self._soon(self._turn)
        if self._left > 0 and not self._queues:
            self._left -= 1
            call.begin()
            return
        queue = self._queues.get(call.connection)
        if queue is None:
            queue = self._queues[call.connection] = deque()
        if queue and call.deadline is not None:
            wait = self._wait(queue)
            left, needed = call.deadline - self._now(), MARGIN * wait
            if left < needed:
                self._standing[call.connection] = MARGIN * left
            if len(queue) >= LONG_QUEUE:
                is_given_up = self._given_up.get(call.connection, 0) >= LONG_QUEUE
                needed = inf if is_given_up else max(needed, self._standing.get(call.connection, 0.0))
            if left < needed:
                self._refusing[call.connection] = wait
                call.refuse_others(wait, needed)
                call.refuse(wait)
                return
        queue.append(call)

    def _turn(self) -> None:
        """Begins the next calls, connection by connection."""
        now = self._now()
        if begun := self._most - self._left:
            self._begun = _KEPT * self._begun + begun
            self._seconds = _KEPT * self._seconds + now - self._turned
            self._cost = self._seconds / self._begun
            self._most = min(CALLS_A_TURN, max(1, int(TURN_SECONDS / self._cost)))
        self._turned = now
        if self._refusing and len(self._given_up) < MAX_COUNTED:
            self._counted_since = now
        elif now - self._counted_since > CALM_SECONDS:
            self._counted_since = now
            self._given_up.clear()
        self._left = self._most
        if not self._queues and not begun:
            self._is_scheduled = False
            return
        self._soon(self._turn)
        while self._left and self._queues:
            connection = next(iter(self._queues))
            queue = self._queues[connection]
            self._serve(connection, queue, now)
            del self._queues[connection]
            if queue:
                self._queues[connection] = queue
            elif self._standing:
                self._standing.pop(connection, None)

    def _serve(self, connection: object, queue: deque[Waiting], now: float) -> None:
        """Begins the next calls of a connection."""
        for _ in range(min(max(1, self._most // CONNECTIONS_A_TURN), min(len(queue), self._left))):
            call = queue.popleft()
            if call.deadline is not None and call.deadline <= now:
                call.refuse(0.0)
                self._left -= 1
            elif call.begin():
                self._left -= 1
            else:
                self._given_up[connection] = self._given_up.get(connection, 0) + 1
        if connection in self._refusing and self._wait(queue) <= self._refusing[connection] / 2:
            del self._refusing[connection]
            call.accept_others()

    def _wait(self, queue: deque[Waiting]) -> float:
        """Seconds until the next call of the connection would begin."""
        return self._cost * len(self._queues) * len(queue)
