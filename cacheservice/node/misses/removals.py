"""Remembers each key's last removal in a table of fixed size: all recent ones, and a sample for a day."""

from array import array
from enum import IntEnum
from typing import Final

from librt.vecs import vec
from mypy_extensions import i32, i64

SLOT_BYTES: Final = 17
"""Memory of one removal, with its share of the bucket's."""
SAMPLE_MS: Final = 86_400_000
"""How long the removals of sampled keys are kept at least."""
MAX_DETAIL: Final = (1 << 17) - 1
MAX_EXTRA: Final = (1 << 31) - 1

_WAYS: Final = 16
_PRINT_MASK: Final = (1 << 30) - 1
_IN_USE: Final = 1 << 30
_CAUSE_BITS: Final = 4
_CAUSE_MASK: Final = (1 << _CAUSE_BITS) - 1
_TIME_SHIFT: Final = 21
_LAST_TIME: Final = (1 << 42) - 1
"""In the year 2109. A clock beyond it must not make removals fail."""


class MissCause(IntEnum):
    """Why a key has no entry. The names, in lower case, are those of the API and the metrics."""

    UNKNOWN = 0
    EXPIRED = 1
    EVICTED = 2
    DELETED = 3
    INVALIDATED_TAG = 4
    INVALIDATED_PREFIX = 5
    INVALIDATED_FOLLOWER = 6
    INVALIDATED_REGION = 7
    LOST = 8
    TOO_LARGE = 9
    NOT_SEEN = 10
    UNSTORED_WRITE = 11
    UNDECODABLE = 12
    FOUND_STALE = 13


class Removal:
    """A row of the table. `at` is a reading of Clock.now_ms; `detail` and `extra` depend on the cause."""

    def __init__(self, cause: int, at: int, detail: int, extra: int) -> None:
        self.cause = cause
        self.at = at
        self.detail = detail
        self.extra = extra


class Removals:
    """A set-associative table of fingerprints, which holds no keys. Every operation is O(1).

    A full bucket forgets its oldest removal, except those of the keys whose hashes are in a sample. If it has
    only such, the sample is halved, as in SHARDS (Waldspurger, Park, Garthwaite and Ahmad, FAST 2015).

    Each day, the table begins anew by keeping all keys. Those that it has kept all day are the next sample.
    """

    def __init__(self, slots: int) -> None:
        self._buckets: i64 = max(1, slots // _WAYS)
        size = self._buckets * _WAYS
        # Interpreted, a vec copies an array at once, but converts a list item by item.
        # In variables, because mypyc compiles `vec(x * n)` only for a list.
        zeros32, zeros64 = array("i", [0]) * size, array("q", [0]) * size
        self._prints = vec[i32](zeros32)
        """Part of the key's hash; 0 for a free slot. Buckets fill from their beginning."""
        self._rows = vec[i64](zeros64)
        """Time, detail and cause."""
        self._extras = vec[i32](zeros32)
        self._forgotten = vec[i64]([0] * self._buckets)
        self._sample_mask: i64 = 0
        self._kept_mask: i64 = 0
        """Selects the keys whose removals were all kept since the day began. They include the sample."""
        self._day_ends = 0

    def put(self, key: str, cause: int, at: int, detail: int = 0, extra: int = 0) -> None:
        """Records the key's last removal. `detail` and `extra` must be within their maximum."""
        at = min(max(1, at), _LAST_TIME)
        if at > self._day_ends:
            self._sample_mask, self._kept_mask, self._day_ends = self._kept_mask, 0, at + SAMPLE_MS
        key_hash: i64 = hash(key)
        slot = self._slot(key_hash)
        if slot < 0:
            slot = self._make_room(self._bucket(key_hash), at)
        self._prints[slot] = i32(key_hash & _PRINT_MASK | _IN_USE)
        self._rows[slot] = at << _TIME_SHIFT | detail << _CAUSE_BITS | cause
        self._extras[slot] = extra

    def get(self, key: str) -> Removal | None:
        slot = self._slot(hash(key))
        if slot < 0 or not self._prints[slot]:
            return None
        row: int = self._rows[slot]
        cause, detail = row & _CAUSE_MASK, row >> _CAUSE_BITS & MAX_DETAIL
        return Removal(cause, row >> _TIME_SHIFT, detail, self._extras[slot])

    def clear_extra(self, key: str, cause: int) -> None:
        """Sets `extra` to 0, if the key has a removal with that cause."""
        slot = self._slot(hash(key))
        if slot >= 0 and self._rows[slot] & _CAUSE_MASK == cause:
            self._extras[slot] = 0

    def is_sampled(self, key: str) -> bool:
        key_hash: i64 = hash(key)
        return key_hash & self._sample_mask == 0

    def forgotten_until(self, key: str) -> int:
        """Returns the time up to which the key's bucket has forgotten removals of unsampled keys; or 0."""
        return self._forgotten[self._bucket(hash(key))]

    def _bucket(self, key_hash: i64) -> i64:
        return (key_hash >> 30 & _PRINT_MASK) % self._buckets

    def _slot(self, key_hash: i64) -> i64:
        """Returns the key's slot, or else a free one, or else -1."""
        prints, wanted = self._prints, i32(key_hash & _PRINT_MASK | _IN_USE)
        first = self._bucket(key_hash) * _WAYS
        for slot in range(first, first + _WAYS):
            found = prints[slot]
            if found == wanted or not found:
                return slot
        return -1

    def _make_room(self, bucket: i64, now: i64) -> i64:
        """Forgets a removal of the full bucket, and returns its slot."""
        prints, rows = self._prints, self._rows
        victim: i64 = -1
        oldest: i64 = 0
        while victim < 0:
            mask = self._kept_mask
            for slot in range(bucket * _WAYS, (bucket + 1) * _WAYS):
                at = rows[slot] >> _TIME_SHIFT
                if (victim < 0 or at < oldest) and (i64(prints[slot]) & mask or now - at > SAMPLE_MS):
                    victim, oldest = slot, at
            if victim < 0:
                self._kept_mask = mask << 1 | 1  # This ends at the bit _IN_USE.
                self._sample_mask |= self._kept_mask
        self._forgotten[bucket] = max(self._forgotten[bucket], oldest)
        return victim
