"""Attributes the latency of a call to its causes: queueing, loads, other nodes and the disk."""

from collections.abc import Callable
from contextvars import ContextVar
from types import TracebackType
from typing import Final

QUEUE: Final = 0
"""Waiting until this node begins the call."""
LOAD: Final = 1
"""Waiting for a value that another caller is loading."""
OWNERS: Final = 2
"""Waiting for other nodes that own the keys."""
REPLICAS: Final = 3
"""Waiting for replicas."""
DISK: Final = 4
"""Waiting until a write is durable on this node's disk."""
NEAR_CACHES: Final = 5
"""Waiting until near caches have dropped their copies."""
EVENT_LOOP: Final = 6
"""Time outside all waits, in which the event loop runs this call or other work."""
REASONS: Final = ("queue", "load", "owners", "replicas", "disk", "near caches", "event loop")
"""The names of the wait reasons, indexed by the constants QUEUE to EVENT_LOOP."""


class CallWaits:
    """Accumulates the time that one call spends waiting, by reason.

    Overlapping waits count once, for the reason that comes first in REASONS.
    """

    __slots__ = ("_now", "_open", "_since", "_waited", "is_taken")

    def __init__(self, now: Callable[[], float]) -> None:
        """`now` returns the time in seconds."""
        self.is_taken = False
        """Whether a call that has to wait has made this object its own; see `waits_of_next_call`."""
        self._now = now
        self._open: list[int] | None = None
        """How many waits are in progress, by reason; None before the first one."""
        self._waited: list[float] = []
        """Seconds waited so far, by reason."""
        self._since = 0.0
        """When a wait last began or ended, in seconds."""

    def begin(self, reason: int) -> None:
        """Records the start of a wait. `reason` is an index into REASONS."""
        if self._open is None:
            self._open = [0] * len(REASONS)
            self._waited = [0.0] * len(REASONS)
        self._account(self._open)
        self._open[reason] += 1

    def end(self, reason: int) -> None:
        """Records the end of a wait that was started with `begin`."""
        if self._open is not None:
            self._account(self._open)
            self._open[reason] -= 1

    def is_waiting(self, reason: int) -> bool:
        """Whether a wait for `reason` has begun and not ended."""
        return self._open is not None and self._open[reason] > 0

    def breakdown(self, queued: float, total: float) -> list[float]:
        """Splits a latency of `total` seconds by reason. `queued` is the time before the call began."""
        if self._open is None:
            spent = [0.0] * len(REASONS)
        else:
            self._account(self._open)
            spent = self._waited.copy()
        spent[QUEUE] = queued
        for seconds in spent:
            total -= seconds
        spent[EVENT_LOOP] = max(0.0, total)
        return spent

    def _account(self, open_waits: list[int]) -> None:
        """Adds the time since a wait last began or ended to the first reason with an open wait."""
        now = self._now()
        for reason, count in enumerate(open_waits):
            if count:
                self._waited[reason] += now - self._since
                break
        self._since = now


CALL_WAITS: Final[ContextVar[CallWaits | None]] = ContextVar("call_waits", default=None)
"""The CallWaits of the call that the current code runs for; None if its latency is not tracked."""
_current: Final[Callable[[], CallWaits | None]] = CALL_WAITS.get


def waits_of_next_call(now: Callable[[], float]) -> CallWaits:
    """Returns the CallWaits for a call that is about to start, and makes them the current ones.

    Calls that complete at once share one object. A call that has to wait must set `is_taken`.
    """
    waits = _current()
    if waits is None or waits.is_taken:
        waits = CallWaits(now)
        CALL_WAITS.set(waits)
    return waits


class WaitingFor:
    """A context manager that attributes its duration to a wait reason of the current call."""

    __slots__ = ("_reason", "_waits")

    def __init__(self, reason: int) -> None:
        self._reason = reason
        self._waits = _current()

    def __enter__(self) -> None:
        if self._waits is not None:
            self._waits.begin(self._reason)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._waits is not None:
            self._waits.end(self._reason)
