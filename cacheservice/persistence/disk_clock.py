"""The clock of a data folder, by which its entries age across restarts. It never runs backwards.

Expiry leaves no record, and hints and handoffs see only live entries. So an expired entry on the disk may
have missed writes, and time that one process has deducted must stay deducted. This module does no I/O.

Entries on the disk age by a clock of their folder, which never runs backwards. A node saves it at its start
and stop, with each snapshot and journal commit, and before it completes a handoff. With `journal = "write"`,
a write that finds its key missing waits until the clock is saved. So an expired entry does not return once
such a write or a handoff has relied on its absence.

On the same boot of a Linux machine, the uptime measures how long the node was down. Otherwise the wall clock
does, which may be wrong. So among the owners of a journaled entry, those that kept running count first, and
then the one that has deducted the least downtime.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.persistence.blocks import SnapshotTime

Uptime = Callable[[], tuple[str, int]]
"""A function like `cacheservice.clock.uptime`."""


@dataclass(frozen=True, slots=True)
class Reading:
    """One moment on the machine's clocks and on the folder's, in milliseconds."""

    origin: int
    """Identifies the folder's clock: the wall time at which it was 0."""
    wall_ms: int
    boot_id: str = ""
    uptime_ms: int = 0
    estimated_ms: int = 0
    """Time since the origin. The wall clock has measured the outages that included a reboot."""
    certain_ms: int = 0
    """The part of that time which has certainly passed. Strict entries age by it."""

    def is_same_boot(self, later: Reading) -> bool:
        return bool(self.boot_id) and self.boot_id == later.boot_id and self.uptime_ms <= later.uptime_ms

    def time_until(self, later: Reading) -> tuple[int, int]:
        """Returns the estimated and the certain time until `later`, by the machines' clocks alone."""
        wall_ms, uptime_ms = max(0, later.wall_ms - self.wall_ms), later.uptime_ms - self.uptime_ms
        if self.is_same_boot(later):
            # Clones of a virtual machine share their boot id, so certainty needs the wall clock to agree.
            return uptime_ms, min(uptime_ms, wall_ms)
        return wall_ms, 0


class FileTime(NamedTuple):
    """When a snapshot or journal was begun, and the milliseconds from then to its last commit."""

    taken: SnapshotTime
    reading: Reading
    duration_ms: int = 0


class DiskClock:
    """Continues a folder's clock in a new process."""

    def __init__(
        self, clock: Clock, uptime: Uptime, files: Sequence[FileTime] = (), saved: Reading | None = None
    ) -> None:
        """`files` are those to restore, oldest first. `saved` is `Manifest.clock`."""
        self._clock, self._uptime = clock, uptime
        booted = uptime()  # First, because it reads a file.
        wall_ms, self._started_at = clock.wall_ms(), clock.now_ms()
        start = Reading(wall_ms, wall_ms, *booted)
        self._start = later = _continued(files, saved, start) if files else start
        self.file_times: list[SnapshotTime] = []
        """The start time of each file, with the shifts that convert its timestamps to `clock`."""
        age = certain_age = 0
        for file in reversed(files):
            estimated, certain = _time_between(file, later)
            age, certain_age, later = age + estimated, certain_age + certain, file.reading
            wall_ms, now_ms = file.taken.wall_ms, file.taken.now_ms
            shift = self._started_at - now_ms
            self.file_times.insert(0, SnapshotTime(wall_ms, now_ms, shift - age, shift - certain_age))
        self.uncertain_ms = max(0, age - certain_age)
        """Time by which the oldest file's entries have aged, although it may not have passed."""

    def at(self, time: SnapshotTime) -> Reading:
        """Returns the reading at a time of this process."""
        start, passed = self._start, time.now_ms - self._started_at
        return replace(
            start,
            wall_ms=time.wall_ms,
            uptime_ms=self._uptime()[1] - (self._clock.now_ms() - time.now_ms),
            estimated_ms=start.estimated_ms + passed,
            certain_ms=start.certain_ms + passed,
        )


def _continued(files: Sequence[FileTime], saved: Reading | None, now: Reading) -> Reading:
    """Returns `now` on the clock of the newest file."""
    _, begun, duration_ms = files[-1]
    readings = [file.reading for file in files if file.reading.origin == begun.origin]
    if saved is not None and saved.origin == begun.origin and saved.estimated_ms >= begun.estimated_ms:
        readings.append(saved)
    last = readings[-1]
    # A reading whose wall clock was behind overstates the outage, so the lowest estimate counts.
    witnesses = [last] if last.is_same_boot(now) else readings
    estimated_ms = min(each.estimated_ms + each.time_until(now)[0] for each in witnesses)
    return replace(
        now,
        origin=last.origin,
        estimated_ms=max(estimated_ms, last.estimated_ms, begun.estimated_ms + duration_ms),
        certain_ms=max(last.certain_ms + last.time_until(now)[1], begun.certain_ms + duration_ms),
    )


def _time_between(file: FileTime, later: Reading) -> tuple[int, int]:
    """Returns the estimated and the certain time. A file from another folder has its own origin."""
    begun = file.reading
    if begun.origin == later.origin:
        return later.estimated_ms - begun.estimated_ms, later.certain_ms - begun.certain_ms
    estimated, certain = begun.time_until(later)
    return max(estimated, file.duration_ms), max(certain, file.duration_ms)
