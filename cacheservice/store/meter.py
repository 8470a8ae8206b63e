"""Counts the memory of some of a store's entries."""

import sys
from collections.abc import Callable
from typing import Final

from cacheservice.store.segment import HASH_BITS
from cacheservice.store.tiers import TierBytes

_POSITIONS: Final = 1 << HASH_BITS


class Meter:
    """The bytes of the entries whose keys it `covers`: exact once `Store.attach` has ended, less before."""

    def __init__(self, covers: Callable[[str], bool], tiers: TierBytes | None = None) -> None:
        self.covers = covers
        self.bytes = 0
        self.tiers = tiers or TierBytes()
        """The part of `bytes` that belongs in protected tiers. The meters of one quota share it."""
        self.limit = sys.maxsize
        """The memory of which the tiers have their shares."""
        self.end = 0
        """Position in the order of hashes up to which entries are counted."""

    def add(self, key: str, growth: int, tier: int) -> None:
        if growth and self.covers(key) and (self.end == _POSITIONS or hash(key) % _POSITIONS < self.end):
            self.bytes += growth
            self.tiers.add(tier, growth)
