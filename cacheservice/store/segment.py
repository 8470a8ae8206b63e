"""One part of the store's table, small enough to process all of it in one short step."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from cacheservice.store.entry import FLAGS, tags_of
from cacheservice.store.expiry import HORIZON_MS, NearExpiry
from cacheservice.store.policy import EvictionPolicy
from cacheservice.store.tags import TagIndex

if TYPE_CHECKING:
    from mypy_extensions import i64

MAX_ENTRIES = 1_280
"""Maximum number of entries in a segment; a larger one is split."""

HASH_BITS: Final = 64


class Segment:
    """The entries whose hashes begin with the same bits, with their eviction order and indexes by expiry and
    by tag.

    A single dict of three million entries would block for a tenth of a second when it grows; a segment takes
    half a millisecond.
    """

    __slots__ = ("bytes", "count", "depth", "expiry", "policy", "tags")

    def __init__(self, policy: EvictionPolicy, now: int, depth: int = 0) -> None:
        self.policy = policy
        self.expiry = NearExpiry(now)
        self.tags = TagIndex()
        self.depth = depth
        """Number of leading bits that the hashes of all keys in the segment have in common."""
        self.count = 0
        self.bytes = 0

    def index(self, key: str, packed: bytes) -> None:
        """Adds an entry to the indexes by expiry and by tag."""
        if packed < self.expiry.soonest:
            self.expiry.note(key, packed)
        if packed[FLAGS]:
            self.tags.add(key, tags_of(packed))

    def unindex(self, key: str, packed: bytes) -> None:
        """Removes an entry from the indexes, after it left the table or before it is replaced there."""
        if packed < self.expiry.limit:
            self.expiry.remove(key, packed)
        if packed[FLAGS]:
            self.tags.remove(key, tags_of(packed))

    def evict(self, size: int, most: int, cost: Callable[[str, bytes], int]) -> tuple[int, int]:
        """Evicts at least `size` bytes from the segment, as far as it has them, but at most `most` entries.

        Returns the number of bytes and of entries evicted.
        """
        limit = self.expiry.limit
        freed = evicted = 0
        for key, packed in self.policy.victims():
            freed += cost(key, packed)
            evicted += 1
            if packed < limit or packed[FLAGS]:
                self.unindex(key, packed)
            if freed >= size or evicted >= most:
                break
        self.bytes -= freed
        self.count -= evicted
        return freed, evicted

    def split(self, cost: Callable[[str, bytes], int]) -> Segment:
        """Moves the entries whose hash has a 1 as its next bit to a new segment."""
        shift: i64 = HASH_BITS - 1 - self.depth

        def goes(key: str) -> bool:
            position: i64 = hash(key)
            return position >> shift & 1 == 1

        self.depth += 1
        made = self.expiry.horizon - HORIZON_MS
        other = Segment(self.policy.split(goes), made, self.depth)
        other.expiry.soonest = self.expiry.soonest
        other.count = len(other.policy)
        other.bytes = sum([cost(key, packed) for key, packed in other.policy.items()])
        self.count -= other.count
        self.bytes -= other.bytes
        has_tags = len(self.tags) > 0
        # Both halves have the same horizon, so empty indexes are right for both.
        if has_tags or not self.expiry.is_empty:
            for half in (self, other):
                half._make_indexes(made, has_tags)
        return other

    def compact(self) -> None:
        """Copies keys and small entries to newly allocated memory, and rebuilds the indexes."""
        self.policy.compact()
        self._make_indexes(self.expiry.horizon - HORIZON_MS, len(self.tags) > 0)

    def _make_indexes(self, made: int, has_tags: bool) -> None:
        self.expiry = NearExpiry(made)
        self.expiry.refresh(self.policy.items(), made)
        self.tags = TagIndex()
        if has_tags:
            for key, packed in self.policy.items():
                self.tags.add(key, tags_of(packed))
