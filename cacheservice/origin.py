"""Limits how many loads run at a time on an origin: the database or service behind the cache.

When many keys miss at once, an origin answers after its callers have left. Little is cached then, so the load
never falls (Bronson et al., "Metastable Failures in Distributed Systems", HotOS 2021). Fewer queries at a
time end sooner, and fill the cache. So each load needs a *permit*. `max_concurrent_loads` states how many
there are.

Nodes apply the rule to leases, and clients to their own loads while no node responds. docs/design/loading.md
gives the reasons. Times are in seconds, of any one clock.
"""

from math import inf
from typing import Final

BACKED_UP_SECONDS: Final = 0.5
"""Time after which a queue that has not emptied is more than a burst (CoDel: Nichols and Jacobson, 2012)."""
GONE_SECONDS: Final = 1.25
"""Time after which a silent caller has left the queue. Those that wait ask at least once a second."""
BURST_SECONDS: Final = 0.5
"""Loading time that a share below one can save up."""
MAX_REST_SECONDS: Final = 10.0
MAX_TRACKED: Final = 1_024
"""Maximum number of keys in a queue, and of running loads that are counted without a stated limit."""

AT_LIMIT: Final = "too many other values are being loaded from its origin (max_concurrent_loads)"


def share_of(limit: int, parts: int) -> float:
    """Returns one of `parts` equal shares of a limit: whole permits, or part of one; inf for the limit 0."""
    return (float(limit // parts) or limit / parts) if limit else inf


class Permit:
    """A load that has been admitted."""

    def __init__(self, began: float, overdue_at: float) -> None:
        self.began = began
        self.overdue_at = overdue_at
        """When it loses its permit."""
        self.expires_at = inf
        """From when its loader is presumed gone, so that the load has no permit."""
        self.client = 0
        """On a node, the client whose load it is."""

    @property
    def ends_at(self) -> float:
        return min(self.overdue_at, self.expires_at)


class Origin:
    """The permits of one origin on one node or client, and the queue for them.

    If `admits`, call `begin` and `free` around the load. Otherwise call `enqueue`, and ask again later.
    It takes no lock. Threads that race may miscount a load, or admit one too many.
    """

    def __init__(self, share: float) -> None:
        self.share = share
        """Its part of max_concurrent_loads, or inf. Below 1, it is one permit for that part of the time."""
        self.permits: dict[object, Permit] = {}
        """The running loads by their names, the oldest first; read-only."""
        self.next_end = inf
        """No permit ends by itself before this time; read-only."""
        self._rests_until = -inf
        self._queue: dict[int, tuple[int, float]] = {}
        """By the hash of a key, its callers and when one has last asked; the longest silence first."""
        self._queued = 0
        self._queue_began = inf

    def running(self, now: float) -> int:
        """Returns the number of loads that hold a permit."""
        if now >= self.next_end:
            self._free_ended(now)
        return len(self.permits)

    # Permits

    def admits(self, now: float) -> bool:
        return self.running(now) < self.share and now >= self._rests_until

    def begin(self, name: object, key: str, now: float, overdue_seconds: float) -> Permit:
        """Gives a load of the key a permit, for at most `overdue_seconds`."""
        if not self._queue_length(now):
            self._queue_began = inf
        self.leave_queue(key)
        permit = Permit(now, round(now + overdue_seconds, 6))
        self.keep(name, permit, inf)
        return permit

    def keep(self, name: object, permit: Permit, until: float) -> None:
        """Expects to hear from a loader by then. One that was presumed gone counts again, room or not."""
        permit.expires_at = until
        if self.share < inf or len(self.permits) < MAX_TRACKED:
            self.permits[name] = permit
        self.next_end = min(self.next_end, permit.ends_at)

    def shorten(self, name: object, overdue_at: float) -> None:
        """Lets a load lose its permit by then, if it has one."""
        if (permit := self.permits.get(name)) is not None:
            permit.overdue_at = min(permit.overdue_at, overdue_at)
            self.next_end = min(self.next_end, overdue_at)

    def free(self, name: object, now: float) -> None:
        """Frees a load's permit, if it has one."""
        permit = self.permits.pop(name, None)
        if permit is not None and self.share < 1:
            ended = min(now, permit.ends_at)
            paid_until = max(self._rests_until, permit.began - BURST_SECONDS / self.share)
            self._rests_until = min(
                paid_until + (ended - permit.began) / self.share, ended + MAX_REST_SECONDS
            )

    def _free_ended(self, now: float) -> None:
        self.next_end = inf
        for name, permit in self.permits.copy().items():
            if now < permit.ends_at:
                self.next_end = min(self.next_end, permit.ends_at)
            else:
                self.free(name, now)

    # The queue

    def enqueue(self, key: str, is_new: bool, now: float) -> bool:
        """Notes a caller that got no permit, for the first time if it `is_new`. Returns `is_backed_up`.

        A new caller is not counted in a queue that is backed up: it may be refused, or wait beside it.
        """
        self._queue_began = min(self._queue_began, now)
        is_backed_up = self.is_backed_up(now)
        if is_new and is_backed_up:
            return True
        callers = self.leave_queue(key) + int(is_new)  # They go to the end, as the last to have asked.
        if callers and len(self._queue) < MAX_TRACKED:
            self._queue[hash(key)] = callers, now
            self._queued += callers
        return is_backed_up

    def is_backed_up(self, now: float) -> bool:
        """Whether callers have had to wait for BACKED_UP_SECONDS, and are at least as many as the permits."""
        is_long = self._queue_length(now) >= self.share
        is_resting = self.share < 1 and now < self._rests_until
        return is_resting or (is_long and now >= self._queue_began + BACKED_UP_SECONDS)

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
            except StopIteration, RuntimeError:  # Another thread has changed the queue.
                continue
            if now < asked_at + GONE_SECONDS:
                break
            self._dequeue(name)
        return self._queued
