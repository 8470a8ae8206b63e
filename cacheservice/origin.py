"""Limits how many loads run at a time on an origin: the database or service behind the cache.

When many keys miss at once, an origin answers after its callers have left. Little is cached then, so the load
never falls (Bronson et al., "Metastable Failures in Distributed Systems", HotOS 2021). Fewer queries at a
time end sooner, and fill the cache. So each load needs a *place*. `max_concurrent_loads` states how many
there are, and the brake, if it is on, lowers that number while nearly all loads fail slowly.

Nodes apply the rule to leases, and clients to their own loads while no node responds. docs/design/loading.md
gives the reasons. Times are in seconds, of any one clock.
"""

from __future__ import annotations

from math import exp, inf
from typing import Final

STANDING_SECONDS: Final = 0.5
"""Time after which a queue that has not emptied is more than a burst (CoDel: Nichols and Jacobson, 2012)."""
GONE_SECONDS: Final = 1.25
"""Time after which a silent caller has left the queue. Those that wait ask at least once a second."""
BURST_SECONDS: Final = 0.5
"""Loading time that a share below one can save up."""
MAX_REST_SECONDS: Final = 10.0
MAX_TRACKED: Final = 1_024
"""Maximum number of keys in a queue, and of running loads that are counted without a stated limit."""

WINDOW_LOADS: Final = 20
WINDOW_SECONDS: Final = 1
"""The brake judges loads together once at least WINDOW_LOADS have ended, in at least this time."""
LOST_PER_SUCCESS: Final = 9
DECREASE_DIVISOR: Final = 4
SUCCESSES_PER_PLACE: Final = 4
LIFT_SECONDS: Final = 60
USUAL_SECONDS: Final = 300
"""Time constant of the brake's average of concurrent loads."""

AT_LIMIT: Final = "too many other values are being loaded from its origin (max_concurrent_loads)"
BRAKING: Final = "loads from its origin keep failing slowly, so the brake lets fewer run at a time"


def share_of(limit: int, parts: int) -> float:
    """Returns one of `parts` equal shares of a limit: whole places, or a part of one; inf for the limit 0."""
    return (float(limit // parts) or limit / parts) if limit else inf


class Place:
    """A load that has been admitted."""

    def __init__(self, began: float, overdue_at: float) -> None:
        self.began = began
        self.overdue_at = overdue_at
        """When it loses its place."""
        self.expires_at = inf
        """From when its loader is presumed gone, so that the load is lost and has no place."""

    @property
    def ends_at(self) -> float:
        return min(self.overdue_at, self.expires_at)


class Origin:
    """The places of one origin on one node or client, and the queue for them.

    If `admits`, call `begin` and `end` around the load. Otherwise call `hold_back`, and ask again later.
    It takes no lock. Threads that race may miscount a load, or admit one too many.
    """

    def __init__(self, share: float, has_brake: bool, now: float) -> None:
        self.share = share
        """Its part of max_concurrent_loads, or inf. Below 1, it is one place for that part of the time."""
        self.brake = Brake(now) if has_brake else None
        self.places: dict[object, Place] = {}
        """The running loads by their names, the oldest first; read-only."""
        self._next_end = inf
        self._rests_until = -inf
        self._queue: dict[int, tuple[int, float]] = {}
        """By the hash of a key, its callers and when one has last asked; the longest silence first."""
        self._queued = 0
        self._queue_began = inf

    def limit(self, now: float) -> float:
        """Returns the limit that the running loads must be below for another to begin; inf for none."""
        return self.share if self.brake is None else min(self.share, self.brake.limit(now))

    def is_braking(self, now: float) -> bool:
        return self.limit(now) < self.share

    def reason(self, now: float) -> str:
        """Returns what a caller that is held back is told about its key."""
        return BRAKING if self.is_braking(now) else AT_LIMIT

    def running(self, now: float) -> int:
        """Returns the number of loads that hold a place."""
        if now >= self._next_end:
            self._free_ended(now)
        return len(self.places)

    # Places

    def admits(self, now: float) -> bool:
        return self.running(now) < self.limit(now) and now >= self._rests_until

    def begin(self, name: object, key: str, now: float, overdue_seconds: float) -> Place:
        """Gives a load of the key a place, for at most `overdue_seconds`."""
        if not self._queue_length(now):
            self._queue_began = inf
        self.leave_queue(key)
        place = Place(now, round(now + overdue_seconds, 6))
        self.keep(name, place, inf)
        return place

    def keep(self, name: object, place: Place, until: float) -> None:
        """Expects to hear from a loader by then. One that was presumed gone counts again, room or not."""
        place.expires_at = until
        if self.share < inf or len(self.places) < MAX_TRACKED:
            self.places[name] = place
        self._next_end = min(self._next_end, place.ends_at)

    def shorten(self, name: object, overdue_at: float) -> None:
        """Lets a load lose its place by then, if it has one."""
        if (place := self.places.get(name)) is not None:
            place.overdue_at = min(place.overdue_at, overdue_at)
            self._next_end = min(self._next_end, overdue_at)

    def end(self, name: object, now: float, seconds: float, has_returned: bool, is_slow: bool) -> None:
        """Counts a load that took `seconds`, even an overdue one, and frees its place."""
        if self.brake is not None:
            self.brake.count(now, seconds, has_returned, is_slow, len(self.places))
        self.free(name, now)

    def free(self, name: object, now: float) -> None:
        """Frees a load's place, if it has one, without judging the load."""
        place = self.places.pop(name, None)
        if place is not None and self.share < 1:
            ended = min(now, place.ends_at)
            paid_until = max(self._rests_until, place.began - BURST_SECONDS / self.share)
            self._rests_until = min(paid_until + (ended - place.began) / self.share, ended + MAX_REST_SECONDS)

    def _free_ended(self, now: float) -> None:
        self._next_end = inf
        for name, place in self.places.copy().items():
            if now < place.ends_at:
                self._next_end = min(self._next_end, place.ends_at)
            elif place.expires_at <= place.overdue_at:
                self.end(name, now, place.ends_at - place.began, False, True)
            else:
                self.free(name, now)

    # The queue

    def hold_back(self, key: str, is_new: bool, now: float) -> bool:
        """Notes a caller that got no place, for the first time if it `is_new`. Returns `queue_stands`.

        A caller that finds a standing queue is not counted in it: it may be refused, or wait beside it.
        """
        if self.brake is not None and self.is_braking(now):
            self.brake.held_back_at = now
        self._queue_began = min(self._queue_began, now)
        stands = self.queue_stands(now)
        if is_new and stands:
            return True
        callers = self.leave_queue(key) + int(is_new)  # They go to the end, as the last to have asked.
        if callers and len(self._queue) < MAX_TRACKED:
            self._queue[hash(key)] = callers, now
            self._queued += callers
        return stands

    def queue_stands(self, now: float) -> bool:
        """Whether callers have had to wait for STANDING_SECONDS, and are at least as many as the places."""
        is_long = self._queue_length(now) >= self.limit(now)
        return now < self._rests_until or (is_long and now >= self._queue_began + STANDING_SECONDS)

    def leave_queue(self, key: str) -> int:
        """Removes the key's callers from the queue, and returns their number."""
        return self._dequeue(hash(key))

    def _dequeue(self, name: int) -> int:
        callers = self._queue.pop(name, (0, 0.0))[0]
        self._queued = self._queued - callers if self._queue else 0
        return callers

    def _queue_length(self, now: float) -> int:
        while self._queue:
            try:
                name, (_, asked_at) = next(iter(self._queue.items()))
            except (StopIteration, RuntimeError):  # Another thread has changed the queue.
                continue
            if now < asked_at + GONE_SECONDS:
                break
            self._dequeue(name)
        return self._queued


class Brake:
    """Finds a limit for an origin's loads, once nearly all of them fail slowly."""

    def __init__(self, now: float) -> None:
        self.held_back_at = now
        self._limit = inf
        self._window_began = now
        self._lost = 0
        self._succeeded = 0
        self._succeeded_at = now
        self._engaged_at = now
        self._first_began = inf
        self._load_seconds = 0.0
        """The durations of the loads that have succeeded, decayed until `_succeeded_at`."""

    def limit(self, now: float) -> float:
        """Returns the limit; inf if there is none.

        A limit is lifted if it has held nobody back for LIFT_SECONDS, or if no load has succeeded for as
        long. It may then be the cause itself: loaders can be waiting for loads that it holds back.
        """
        useful_at = max(self._engaged_at, min(self.held_back_at, self._succeeded_at))
        if now >= useful_at + LIFT_SECONDS and self._limit < inf:
            self._limit = inf
            self._begin_window(now)
        return self._limit

    def count(self, now: float, seconds: float, has_returned: bool, is_slow: bool, running: int) -> None:
        """Counts a load that has ended, as one of `running`."""
        limit = self.limit(now)
        if has_returned:
            self._limit = max(limit + 1 / SUCCESSES_PER_PLACE, 2 * self._count_success(now, seconds))
        elif is_slow:
            self._lost += 1
        is_due = self._lost + self._succeeded >= WINDOW_LOADS and now >= self._window_began + WINDOW_SECONDS
        if has_returned and not is_slow:  # There is no standing queue at the origin.
            self._begin_window(now)
        elif is_due and not has_returned:
            if self._lost > LOST_PER_SUCCESS * self._succeeded:
                self._decrease(now, running)
            self._begin_window(now)

    def _count_success(self, now: float, seconds: float) -> float:
        """Returns how many loads usually run at a time and succeed (Little's law)."""
        self._load_seconds = self._load_seconds * exp((self._succeeded_at - now) / USUAL_SECONDS) + seconds
        self._succeeded, self._succeeded_at = self._succeeded + 1, now
        self._first_began = min(self._first_began, now - seconds)
        observed = USUAL_SECONDS * (1 - exp((self._first_began - now) / USUAL_SECONDS))
        return self._load_seconds / max(observed, float(WINDOW_SECONDS))

    def _decrease(self, now: float, running: int) -> None:
        if self._limit == inf:
            self._engaged_at = now
        self._limit = max(1.0, min(self._limit, float(running)) / DECREASE_DIVISOR)

    def _begin_window(self, now: float) -> None:
        self._window_began, self._lost, self._succeeded = now, 0, 0
