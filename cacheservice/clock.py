"""Injectable clocks, and the hybrid logical clock that generates versions.

Everything at or below node/ takes a Clock, so that a whole cluster can run in virtual time.
"""

import sys
import time
from pathlib import Path
from time import monotonic_ns, thread_time_ns, time_ns
from typing import Final

from mypy_extensions import mypyc_attr

LOGICAL_BITS = 16
"""Number of bits below the milliseconds in a version.

If one millisecond's writes overflow them, versions run ahead of the wall clock.
"""
_COUNTER_STARTS: Final = 32_749
"""Number of values at which the counter may start. A prime, so that nearby terms get different ones."""

MAX_AHEAD_MS = 60_000
"""Lead over the wall clock, in milliseconds, above which a version shows that some node's clock is wrong."""

MAX_FOLLOWED_MS = 10 * 365 * 86_400_000
"""Lead over the wall clock, in milliseconds, above which a version is refused: ten years.

Accepting it could soon leave no room for later versions.
"""

SIMULATED_STEP_NS: Final = 250_000
"""CPU time that a simulated clock adds at each reading. Jobs then yield after every step or two."""

_ORIGIN_NS: Final = time_ns() - monotonic_ns()
"""Offset from the monotonic clock to the wall clock. Read once, so that all clocks of a process agree."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Clock:
    """A source of time. It is no `Protocol`, whose methods compiled code would have to look up by name."""

    def now_ms(self) -> int:
        """Returns monotonic time in milliseconds. Use it for durations and expiry."""
        raise NotImplementedError

    def wall_ms(self) -> int:
        """Returns the milliseconds since 1970 according to this machine.

        It may jump; use it for versions, and for times that outlive the process.
        """
        raise NotImplementedError

    def cpu_ns(self) -> int:
        """Returns the nanoseconds for which this thread has run. Use it for the cost of work."""
        raise NotImplementedError


class SystemClock(Clock):
    """The operating system's monotonic and wall clocks.

    `now_ms` is aligned with the wall clock at startup. So the timestamps in a snapshot need no conversion in
    a later process, even on another machine, unless the wall clock was adjusted in between.
    """

    def now_ms(self) -> int:
        return (monotonic_ns() + _ORIGIN_NS) // 1_000_000

    def wall_ms(self) -> int:
        return time_ns() // 1_000_000

    def cpu_ns(self) -> int:
        return thread_time_ns()


def uptime() -> tuple[str, int]:
    """Returns the id of this boot of the machine, "" if it is unknown, and the milliseconds since then.

    Unlike `now_ms`, these include the time for which the machine was suspended.
    """
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes().decode().strip()
    except OSError:
        boot_id = ""
    uptime_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) if sys.platform == "linux" else monotonic_ns()
    return boot_id, uptime_ns // 1_000_000


class ManualClock(Clock):
    """A clock for tests and simulations, which moves only through `advance` and `jump_wall`."""

    def __init__(self, now_ms: int = 1_000_000, wall_ms: int = 1_700_000_000_000) -> None:
        self._now_ms = now_ms
        self._wall_offset_ms = wall_ms - now_ms
        self._cpu_ns = 0

    def now_ms(self) -> int:
        return self._now_ms

    def wall_ms(self) -> int:
        return self._now_ms + self._wall_offset_ms

    def cpu_ns(self) -> int:
        self._cpu_ns += SIMULATED_STEP_NS
        return self._cpu_ns

    def advance(self, ms: int) -> None:
        """Advances both clocks by `ms` milliseconds. Raises ValueError if `ms` is negative."""
        if ms < 0:
            raise ValueError(f"time does not go back: {ms} ms")
        self._now_ms += ms

    def jump_wall(self, ms: int) -> None:
        """Moves the wall clock forward or, if `ms` is negative, back."""
        self._wall_offset_ms += ms


class HybridLogicalClock:
    """Creates versions that are close to the wall clock and respect causality across nodes.

    Kulkarni, Demirbas, Madeppa, Avva and Leone, "Logical Physical Clocks", OPODIS 2014. A reading is a
    uint64: milliseconds since 1970 shifted left by LOGICAL_BITS, plus a counter. If the counter overflows, it
    carries into the milliseconds, and the clock runs ahead until the wall clock catches up.

    The clock follows readings from other nodes even if they are years ahead. Otherwise such a reading would
    stay above everything that happens later: an invalidation from a node with a wrong clock would invalidate
    every later load.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last = 0
        self._counter_start = 0
        self.too_far_ahead = 0
        """Number of versions from other nodes that were more than MAX_AHEAD_MS ahead of the wall clock."""

    @property
    def latest(self) -> int:
        """The highest version that was generated or observed; 0 if there is none."""
        return self._last

    def next_many(self, count: int) -> int:
        """Returns the first of `count` consecutive versions, above all generated or observed so far."""
        first = self.next()
        self._last = first + count - 1
        return first

    def next(self) -> int:
        """Returns a version above every version generated or observed so far."""
        self._last = max(self._last + 1, self._clock.wall_ms() << LOGICAL_BITS | self._counter_start)
        return self._last

    def term_began(self, term: int, first_version: int) -> None:
        """Moves on to the versions of a term, which are above `first_version`.

        Each term starts a millisecond's counter elsewhere. Otherwise a deposed primary and its successor
        would give their writes of one millisecond the same version, and take them for the same write.
        """
        self.observe(first_version)
        self._counter_start = term % _COUNTER_STARTS

    def observe(self, version: int) -> bool:
        """Records a version from another node, so that later versions here are above it.

        Returns False if it is more than MAX_FOLLOWED_MS ahead; such a version must not be stored.
        """
        if version > self._last:
            ahead_ms = (version >> LOGICAL_BITS) - self._clock.wall_ms()
            if ahead_ms > MAX_AHEAD_MS:
                self.too_far_ahead += 1
                if ahead_ms > MAX_FOLLOWED_MS:
                    return False
            self._last = version
        return True
