"""Tracks the most-read keys of each recent hour, for warming an empty cluster.

Past hours are packed as bytes, which take a third of the memory.
"""

from collections import deque
from collections.abc import Sequence
from operator import itemgetter
from struct import Struct
from typing import Final, NamedTuple

from cacheservice.node.batches.rows import SnapshotRow, pack_rows, unpack_rows
from cacheservice.node.shard.stats.space_saving import SpaceSaving

HOUR_MS: Final = 3_600_000
HOURS: Final = 25
"""Number of hours that are kept, including the current one."""
COUNTED: Final = 8_192
"""Number of keys that are counted in the present hour, in up to 3 MB."""
KEPT: Final = 4_096
"""Maximum number of keys that are kept of an hour. The counts of rarer ones are too uncertain."""
KEPT_BYTES: Final = 1 << 18
"""Maximum size of an hour's keys and their reads, in bytes. It is enough for KEPT keys of 48 characters."""

_READS: Final = Struct(">Q")
_ROW_BYTES: Final = 16


class HourOfReads(NamedTuple):
    """The most-read keys of one hour, with their read counts."""

    began: int
    """Start of the hour, by Clock.now_ms."""
    packed: bytes
    """The keys and how often each was read (8 bytes, most significant first), the most read first; see
    `pack_rows`."""


class HourlyReads:
    """Counts reads by key and hour. Times are those of Clock.now_ms.

    Hours without reads are skipped, so the keys read before an outage are still known after it.
    """

    def __init__(self, now: int, *, counted: int = COUNTED, kept: int = KEPT) -> None:
        self._began = now
        self._counted = counted
        self._kept = kept
        self._counts = SpaceSaving(counted)
        self._past: deque[HourOfReads] = deque(maxlen=HOURS - 1)
        """Completed hours, the latest first."""

    def count(self, keys: Sequence[str], each: int, now: int) -> None:
        """Counts sampled reads; every key in `keys` represents `each` reads."""
        if now - self._began >= HOUR_MS:
            self._end_hour(now)
        for key in keys:
            self._counts.add(key, each)

    def hours(self) -> list[HourOfReads]:
        """Returns the read counts of all retained hours, the latest first."""
        present = [self._current_hour()] if len(self._counts) else []
        return [*present, *self._past]

    def most_read(self, hour: int) -> list[tuple[str, int]]:
        """Returns the keys that were read most in an hour, and approximately how often each was read.

        `hour` is 1 for the latest one, 2 for the one before, and so on.
        """
        before = hour - 1
        if len(self._counts):
            if not before:
                return _unpacked(self._current_hour())
            before -= 1
        return _unpacked(self._past[before]) if before < len(self._past) else []

    def restore(self, hours: Sequence[HourOfReads], shift: int) -> None:
        """Restores the read counts that an earlier process saved, shifting their times by `shift` ms."""
        if not hours:
            return
        self._began = hours[0].began + shift
        self._counts = SpaceSaving(self._counted)
        for key, reads in _unpacked(hours[0]):
            self._counts.add(key, reads)
        self._past.clear()
        self._past.extend(HourOfReads(hour.began + shift, hour.packed) for hour in hours[1:HOURS])

    def _end_hour(self, now: int) -> None:
        if len(self._counts):
            self._past.appendleft(self._current_hour())
            self._counts = SpaceSaving(self._counted)
        self._began = now - (now - self._began) % HOUR_MS

    def _current_hour(self) -> HourOfReads:
        most = sorted(self._counts.certain(), key=itemgetter(1), reverse=True)[: self._kept]
        rows: list[SnapshotRow] = []
        left = KEPT_BYTES
        for key, reads in most:
            left -= _ROW_BYTES + len(key.encode())
            if left < 0:
                break
            rows.append((key, _READS.pack(round(reads))))
        return HourOfReads(self._began, pack_rows(rows))


def _unpacked(hour: HourOfReads) -> list[tuple[str, int]]:
    return [(key, _READS.unpack(reads)[0]) for key, reads in unpack_rows(hour.packed)]
