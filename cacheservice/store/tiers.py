"""Tiers: which entries are evicted last because nothing can load them again, and how much they may take.

While the entries that belong in a tier above CACHED fit into its share, they are *protected*: the eviction
policy does not see them. Once they exceed it, all are *demoted*, and compete like cached entries. So a cache
that merely has no times to live keeps the hit ratio of its policy. When evictions have brought the tier
back within its share, a demoted entry that the policy picks as a victim is protected again.

Each node derives the tier from the key and the entry, so nothing else travels to replicas or files. A rate
limit is known by its value. A lock has a mark, which is packed in a field that only hashes use. Protected
entries go first in snapshots and handoffs, and a full node evicts cached entries to accept them.
"""

from collections.abc import Callable
from typing import Final

from cacheservice.keys import is_in_database_0
from cacheservice.store.entry import FLAGS, is_lock, is_rate_limit, may_be_lock, never_dies

CACHED: Final = 0
SPREAD_PERMANENT: Final = 1
"""Entries without a time to live in spread Redis databases. They may be jobs, but also a whole cache."""
POSSIBLE_LOCKS: Final = 2
"""Small values that were written only if absent, with a time to live. They may also be a whole cache."""
RATE_LIMITS: Final = 3
PERMANENT: Final = 4
"""Entries without a time to live in colocated namespaces, where Redis's clients keep such things as jobs."""
LOCKS: Final = 5
PROTECTED_TIERS: Final = [SPREAD_PERMANENT, POSSIBLE_LOCKS, RATE_LIMITS, PERMANENT, LOCKS]
"""In the order in which they give way to each other."""

PROTECTED_PART: Final = 2
"""Protected entries take at most one part in so many of the memory, apart from possible locks."""
RATE_LIMIT_PART: Final = 4
"""The same for rate limits alone, which anybody can create who can call an application."""
LOCK_PART: Final = 8
"""The same for locks alone, so that they cannot take the place of all jobs.

Possible locks have what locks leave of it, and take nothing from the shares of the other tiers.
"""
MAX_LOCK_BYTES: Final = 128
"""Size of the largest value that may be a lock."""


class TierBytes:
    """The bytes of the entries that belong in each protected tier, demoted or not.

    `limit` is the memory of the store or the quota that they are in.
    """

    def __init__(self) -> None:
        self._bytes = [0] * (LOCKS + 1)

    def of(self, tier: int) -> int:
        """Returns the bytes in a protected tier."""
        return self._bytes[tier]

    def add(self, tier: int, growth: int) -> None:
        if tier:
            self._bytes[tier] += growth

    def share(self, tier: int, limit: int) -> int:
        """Returns the bytes that a protected tier may take, of what the higher ones leave."""
        if tier == LOCKS:
            return limit // LOCK_PART
        if tier == POSSIBLE_LOCKS:
            return max(0, limit // LOCK_PART - self._bytes[LOCKS])
        left = limit // PROTECTED_PART - min(self._bytes[LOCKS], limit // LOCK_PART)
        if tier == PERMANENT:
            return left
        left -= self._bytes[PERMANENT]
        if tier == RATE_LIMITS:
            return max(0, min(left, limit // RATE_LIMIT_PART))
        return max(0, left - min(self._bytes[RATE_LIMITS], limit // RATE_LIMIT_PART))

    def room(self, tier: int, limit: int) -> int:
        """Returns the bytes that are left of a protected tier's share; negative if it takes more."""
        return self.share(tier, limit) - self._bytes[tier]

    def marks_possible_locks(self, limit: int) -> bool:
        """Whether a further possible lock gets its mark, which takes 34 bytes.

        A cache that is filled by such writes gets only enough marks to keep their tier demoted.
        """
        return self.room(POSSIBLE_LOCKS, limit) >= -(limit // LOCK_PART // 8)


def tier_for(key: str, packed: bytes, is_colocated: Callable[[str], bool] | None) -> int:
    """Returns the tier that an entry belongs in.

    Database 0 also has the keys of all other clients, so a spread key there is not protected for lacking a
    time to live.
    """
    has_options = packed[FLAGS] != 0
    if has_options and is_lock(packed):
        return LOCKS
    if never_dies(packed):
        if is_colocated is not None and is_colocated(key):
            return PERMANENT
        if not is_in_database_0(key):
            return SPREAD_PERMANENT
    elif has_options and may_be_lock(packed):
        return POSSIBLE_LOCKS
    return RATE_LIMITS if is_rate_limit(packed) else CACHED
