"""Drops the copies whose changes the nodes report on the Exchange streams. See server/tracking."""

import asyncio
import logging
from collections.abc import Callable, Sequence

from cacheservice.client.near_cache.tracked.store import TrackedStore
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.util.remote_clock import MAX_ROUND_TRIP_MS, RemoteClock

_log = logging.getLogger(__name__)

LIVE_SECONDS = 2.0
"""Seconds for which copies are served after the moment up to which all changes are known."""
RETRY_SECONDS = 2.0
"""Pause after a node has refused to track."""


class NearWatch:
    """Lets copies be served while all streams on which they may have come are heard."""

    def __init__(self, store: TrackedStore, prefixes: Sequence[str]) -> None:
        self.store, self.now = store, store.copies.now
        track = pb.TrackRequest(prefixes=prefixes)
        self.request = pb.ExchangeRequest(track=track).SerializeToString()
        self.used: set[TrackedStream] = set()
        """The streams that have responded since the near cache was last emptied."""

    def follow(self, ring_epoch: int) -> None:
        """Keeps only copies from nodes with this ring. Others may be on another side of a partition."""
        if ring_epoch != self.store.ring_epoch:
            self.store.ring_epoch = ring_epoch
            self.clear()

    def clear(self) -> None:
        self.store.clear()
        self.used.clear()
        self.update()

    def update(self) -> None:
        self.store.live_until = min((0.0 if each.asked else each.until for each in self.used), default=0.0)


class TrackedStream:
    """Asks one Exchange stream to track its reads, and applies the changes that it reports."""

    def __init__(self, watch: NearWatch, send: Callable[[bytes], None]) -> None:
        self.until = 0.0
        """The time until which copies may be served without another message."""
        self.asked = 0
        """Number of TrackRequests without a response. The changes before one arrive ahead of its response."""
        self._watch = watch
        self._send = send
        self._clock: RemoteClock | None = None
        self._is_clock_set = False
        self._moment_ms = 0
        """The node's time in its latest message."""
        self._asked_at = 0.0
        self._was_refused = False
        self._retry: asyncio.TimerHandle | None = None
        self.ask()

    def ask(self) -> None:
        self.asked += 1
        if self.asked == 1:
            self._asked_at = self._watch.now()
        self._send(self._watch.request)

    def responded(self) -> None:
        if self not in self._watch.used:
            self._watch.used.add(self)
            self._watch.update()

    def receive(self, message: pb.ExchangeResponse) -> None:
        watch = self._watch
        if message.HasField("changes"):
            self._apply(message.changes, message.ring_epoch)
        elif message.HasField("track"):
            self.asked -= 1
            watch.store.exclude(dict(message.track.strict_namespaces))
            if not (self._is_clock_set or self.asked):
                self._set_clock()
        elif self._retry is None:  # The request was refused, and counts as unanswered until it is repeated.
            if not self._was_refused:
                self._was_refused = True
                _log.warning(
                    "the near cache is off while a node refuses to track: %s", message.refused.message
                )
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._ask_again)
        else:
            self.asked -= 1
        watch.update()

    def ended(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
        if self in self._watch.used:
            self._watch.clear()

    def _apply(self, changes: pb.Changes, ring_epoch: int) -> None:
        watch = self._watch
        if self in watch.used or not watch.used:
            watch.follow(ring_epoch)
        if changes.all:
            watch.clear()
        watch.store.changed(changes.keys)
        self._clock = self._clock or RemoteClock(self._asked_at * 1_000)
        self._moment_ms = changes.moment_ms
        sent_ms = self._clock.to_local(changes.moment_ms, watch.now() * 1_000)
        complete_ms = sent_ms - changes.moment_ms + changes.complete_ms
        self.until = complete_ms / 1_000 + LIVE_SECONDS if changes.complete_ms else 0.0

    def _set_clock(self) -> None:
        """Sets the clock by the changes that came with a response, or asks again if that was slow."""
        now_ms, asked_ms = self._watch.now() * 1_000, self._asked_at * 1_000
        if now_ms - asked_ms > MAX_ROUND_TRIP_MS:
            self.ask()
        else:
            self._clock, self._is_clock_set = RemoteClock(asked_ms), True
            self._clock.to_local(self._moment_ms, now_ms)

    def _ask_again(self) -> None:
        self._retry = None
        self._watch.clear()  # The reads so far may be untracked.
        self.asked -= 1
        self.ask()
