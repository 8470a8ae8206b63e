"""CPU usage of this machine."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

_STAT = Path("/proc/stat")


class Processors(NamedTuple):
    """Time since the machine started, summed over all CPUs, in clock ticks."""

    busy: int
    total: int


def processors() -> Processors | None:
    """Reads the CPU times from /proc/stat; returns None if they are not there in the format of Linux."""
    try:
        fields = _STAT.read_text().partition("\n")[0].split()
    except OSError:
        return None
    if len(fields) < 9 or fields[0] != "cpu":
        return None
    # user nice system idle iowait irq softirq steal; the time of guests is included in user.
    ticks = [int(field) for field in fields[1:9]]
    total = sum(ticks)
    return Processors(total - ticks[3] - ticks[4], total)
