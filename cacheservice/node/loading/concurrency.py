"""Records how many loads of an origin run at a time on this node, so that nobody has to guess a limit."""

from array import array
from typing import Final

KEPT_MINUTES: Final = 24 * 60
USUAL_QUANTILE: Final = 0.9
"""The usual number is that of the day's busy hours, and not that of a storm."""
HEADROOM: Final = 4
SPARE_PERMITS: Final = 3
"""For loads that meet by chance."""


class Concurrency:
    """The average and the highest number in each of the last minutes that had loads. Times are in seconds."""

    def __init__(self) -> None:
        self._averages = array("f")
        self._peaks = array("I")
        self._usual = 0.0
        self._minute_began = 0.0
        self._load_seconds = 0.0
        self._peak = 0

    def began(self, running: int, now: float) -> None:
        """Counts the beginning of a load, as one of `running`."""
        self._end_minute(now)
        if not self._peak:
            self._minute_began = now
        self._peak = max(self._peak, running)

    def ended(self, seconds: float) -> None:
        """Counts the duration of a load that has not failed slowly."""
        self._load_seconds += seconds

    def usual(self, now: float) -> float:
        """Returns the average number of running loads in a busy minute."""
        self._end_minute(now)
        return self._usual if self._averages else self._load_seconds / max(1.0, now - self._minute_began)

    def highest(self) -> int:
        return max(self._peak, max(self._peaks, default=0))

    def suggested(self, now: float) -> float:
        """Returns this node's part of a generous max_concurrent_loads."""
        return HEADROOM * self.usual(now) + SPARE_PERMITS

    def is_unusual(self, running: int) -> bool:
        """Whether that is more than the suggestion of the earlier minutes."""
        return running > HEADROOM * self._usual + SPARE_PERMITS

    def _end_minute(self, now: float) -> None:
        if self._peak and now >= self._minute_began + 60:
            self._averages.append(self._load_seconds / 60)
            self._peaks.append(self._peak)
            del self._averages[:-KEPT_MINUTES], self._peaks[:-KEPT_MINUTES]
            self._usual = sorted(self._averages)[int(USUAL_QUANTILE * (len(self._averages) - 1))]
            self._load_seconds, self._peak = 0.0, 0
