"""A lock for tasks or threads that is granted in order of arrival, and names its holder.

A signal handler may end or re-enter a thread's call at any point. So leaving can be repeated, and anybody may
do it for another call.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from math import inf
from threading import get_ident
from typing import Any

from cacheservice.client.loading.load import Completion
from cacheservice.util.interruptions import raise_if_interrupted


class Turn:
    """One call's place in a line. The call waits until `deadline` at most, a `real_time`."""

    is_in_line = False
    called: Completion | None = None
    """Is completed when the turn may have become the first."""
    unqueued: tuple[str, Any] | None = None
    """The key and value that a `set` of write-behind may have cached, but has not queued yet."""

    def __init__(self, deadline: float = inf) -> None:
        self.deadline = deadline
        self.thread = get_ident()


class Line:
    """The first turn holds the lock."""

    def __init__(self) -> None:
        self.turns: deque[Turn] = deque()

    def enter(self, turn: Turn) -> bool:
        """Lines the turn up, unless it is already. Returns whether it is the first."""
        if not turn.is_in_line:
            turn.is_in_line = True
            self.turns.append(turn)
        return self._first() is turn

    async def take(self, turn: Turn, wait: Callable[[Completion, float], Awaitable[None]]) -> None:
        """Returns when the turn is the first. `wait` gets an event and the deadline, and raises after it."""
        while True:
            turn.called = called = Completion()
            if self.enter(turn):
                return
            await wait(called, turn.deadline)

    def leave(self, turn: Turn) -> None:
        turn.is_in_line = False
        try:
            if turn in self.turns:
                self.turns.remove(turn)
        except ValueError as error:  # A signal handler has just done it.
            raise_if_interrupted(error)
        if (first := self._first()) is not None and first.called is not None:
            first.called.complete()

    def _first(self) -> Turn | None:
        try:
            return self.turns[0] if self.turns else None
        except IndexError as error:  # Another thread has just left.
            raise_if_interrupted(error)
            return None
