"""A set of names that forgets them after a while, in four bytes for each."""

from collections.abc import Callable
from typing import Final

from xxhash import xxh3_64_digest

BUCKETS: Final = 1_024
MAX_BUCKET_BYTES: Final = 4_096
"""A full bucket matches every name. That takes a million names in one period, and 4 MiB."""


class RecentNames:
    """Keeps a fingerprint of each name for one or two periods.

    It never misses a name. Until it is full, it finds at most two in a million that were not added.
    """

    def __init__(self, period_ms: int, charge: Callable[[int], None]) -> None:
        """`charge` gets the bytes of new fingerprints, and those of forgotten ones as a negative number."""
        self._charge = charge
        self._period_ms = period_ms
        self._periods: dict[int, dict[int, bytes]] = {}
        """The concatenated fingerprints, by the number of their period and by bucket."""

    def add(self, name: str, now: int) -> None:
        period = now // self._period_ms
        if period not in self._periods:
            self.expire(now)
            self._periods[period] = {}
        buckets = self._periods[period]
        index, fingerprint = _hashed(name)
        bucket = buckets.get(index, b"")
        if not _matches(bucket, fingerprint):
            buckets[index] = bucket + fingerprint
            self._charge(len(fingerprint))

    def may_have(self, name: str) -> bool:
        index, fingerprint = _hashed(name)
        return any(_matches(buckets.get(index, b""), fingerprint) for buckets in self._periods.values())

    def expire(self, now: int) -> None:
        for period in list(self._periods):
            if period < now // self._period_ms - 1:
                self._charge(-sum([len(bucket) for bucket in self._periods.pop(period).values()]))


def _hashed(name: str) -> tuple[int, bytes]:
    digest = xxh3_64_digest(name.encode())
    return int.from_bytes(digest[:4]) % BUCKETS, digest[4:]


def _matches(bucket: bytes, fingerprint: bytes) -> bool:
    return len(bucket) >= MAX_BUCKET_BYTES or fingerprint in bucket
