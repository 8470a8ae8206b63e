"""The brake limits how many loads of a namespace run at a time, once nearly all of them fail slowly.

When a database's queue is longer than its callers' deadline, every query is cancelled before it ends. Nothing
is cached then, so the load never falls (Bronson et al., "Metastable Failures in Distributed Systems", HotOS
2021). Fewer queries at a time end in time, and fill the cache.

Nodes apply the rule to leases, and clients to their own loads while no node responds. docs/design/loading.md
gives the reasons. Times are in seconds, of any one clock.
"""

from __future__ import annotations

from collections import OrderedDict
from math import inf
from typing import Final

WINDOW_LOADS: Final = 20
WINDOW_SECONDS: Final = 1
"""Loads are judged together once at least WINDOW_LOADS have ended, in at least this time."""
LOST_PER_SUCCESS: Final = 9
DECREASE_DIVISOR: Final = 4
SUCCESSES_PER_PLACE: Final = 4
LIFT_SECONDS: Final = 60
MAX_PLACES: Final = 1_024
"""Maximum number of running loads that one brake keeps track of."""
BRAKING: Final = "loads of its namespace keep failing slowly, so the brake lets fewer run at a time"
"""What a caller that is held back is told about its key."""


class Place:
    """A load that a brake has admitted."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.expires_at = inf
        """From when its loader is presumed gone. If it is once the load is overdue, the load is lost."""


class Brake:
    """The brake of one namespace. Ask `admits` before a load, and call `begin` and `end` around it.

    It takes no lock. Threads that race may miscount a load, or admit one too many.
    """

    def __init__(self, now: float, slow_seconds: float, overdue_seconds: float) -> None:
        """A failure is slow from `slow_seconds` on. A load holds its place for at most `overdue_seconds`."""
        self.places: OrderedDict[object, Place] = OrderedDict()
        """The running loads by their names, the oldest first; read-only."""
        self._slow_seconds = slow_seconds
        self._overdue_seconds = overdue_seconds
        self._limit = inf
        self._window_began = now
        self._lost = 0
        self._succeeded = 0
        self._held_back_at = now
        self._succeeded_at = now
        self._lost_at = -inf
        self._longest_loss = 0.0

    def limit(self, now: float) -> float:
        """Returns the limit that the running loads must be below for another to begin; inf if there is none.

        A limit is lifted if it has held nobody back for LIFT_SECONDS, or if no load has succeeded for as
        long. It may then be the cause itself: loaders can be waiting for loads that it holds back.
        """
        if now >= min(self._held_back_at, self._succeeded_at) + LIFT_SECONDS and self._limit < inf:
            self._limit = inf
            self._begin_window(now)
        return self._limit

    def admits(self, now: float) -> bool:
        """Whether a load may begin. If not, its caller counts as held back."""
        self._free_overdue(now)
        if len(self.places) < self.limit(now):
            return True
        self._held_back_at = now
        return False

    def is_futile(self, since: float, now: float) -> bool:
        """Whether a wait for a place has lasted as long as a lost load, and loads are still being lost.

        Its caller must fail then. It would have failed by now without the brake, and may be holding a thread.
        """
        return self._lost_at > since and now >= since + self._longest_loss

    def begin(self, name: object, now: float) -> Place:
        place = Place(now)
        if len(self.places) < MAX_PLACES:
            self.places[name] = place
        return place

    def end(self, name: object, now: float, seconds: float, has_returned: bool) -> None:
        """Counts a load that took `seconds`, even an overdue one, and frees its place."""
        limit, is_slow = self.limit(now), seconds >= self._slow_seconds
        if has_returned:
            self._succeeded += 1
            self._succeeded_at = now
            self._limit = limit + 1 / SUCCESSES_PER_PLACE
        elif is_slow:
            self._lost += 1
            self._lost_at, self._longest_loss = now, max(self._longest_loss, seconds)
        if has_returned and not is_slow:  # There is no standing queue (CoDel: Nichols and Jacobson, 2012).
            self._begin_window(now)
        elif self._lost + self._succeeded >= WINDOW_LOADS and now >= self._window_began + WINDOW_SECONDS:
            if self._lost > LOST_PER_SUCCESS * self._succeeded:
                self._decrease(now)
            self._begin_window(now)
        self.places.pop(name, None)

    def is_blank(self) -> bool:
        """Whether it knows of no running load, lost load or limit, and so need not be kept."""
        return not (self.places or self._lost) and self._limit == inf

    def _decrease(self, now: float) -> None:
        if self._limit == inf:
            self._held_back_at = self._succeeded_at = now
        self._limit = max(1.0, min(self._limit, float(len(self.places))) / DECREASE_DIVISOR)

    def _begin_window(self, now: float) -> None:
        self._window_began, self._lost, self._succeeded = now, 0, 0
        if self._limit == inf:
            self._longest_loss = 0.0

    def _free_overdue(self, now: float) -> None:
        while self.places:
            try:
                name, place = next(iter(self.places.items()))
            except (StopIteration, RuntimeError, KeyError):  # Another thread has changed the places.
                continue
            if now < place.began + self._overdue_seconds:
                return
            if place.expires_at <= now:
                self.end(name, now, self._overdue_seconds, False)
            self.places.pop(name, None)
