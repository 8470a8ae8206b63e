"""Frees large collections in steps after they have left the store, like Redis's UNLINK."""

from typing import Final

from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.tree import Subtree
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.store import sort_freed_memory

MIN_BYTES: Final = 4 << 20
"""Memory from which freeing a collection at once takes about a millisecond."""
NODES_PER_STEP: Final = 200
LOOKUPS_PER_STEP: Final = 100


class LazyFree:
    """Keeps a reference to each very large collection, so that no deletion, eviction or expiry frees it."""

    def __init__(self, store: Store | PartitionedStore) -> None:
        self._store = store
        self._held: dict[str, Large] = {}
        self._unchecked: list[str] = []
        """The held keys that the current round has not looked up in the store yet."""
        self._unfreed: list[Subtree] = []

    def stored(self, key: str, large: Large, base: int) -> None:
        """Records a key's new contents, which derive from the revision `base`."""
        old = self._held.pop(key, None)
        if old is not None and (old.revision != base or old.memory > large.memory + MIN_BYTES):
            self._unfreed += [old.rows, old.order]
        if large.memory >= MIN_BYTES:
            self._held[key] = large

    def maintain(self, now: int) -> bool:
        """Frees some tree nodes of collections that have left the store; returns True if more are waiting."""
        unfreed = self._unfreed
        if unfreed:
            for _ in range(NODES_PER_STEP):
                if unfreed:
                    unfreed += unfreed.pop().children
            sort_freed_memory()
            return True
        unchecked = self._unchecked = self._unchecked or list(self._held)
        for _ in range(min(len(unchecked), LOOKUPS_PER_STEP)):
            key = unchecked.pop()
            large, packed = self._held.get(key), self._store.peek(key, now)
            if large is not None and (packed is None or large_in(packed) is not large):
                del self._held[key]
                unfreed += [large.rows, large.order]
        return len(unfreed) + len(unchecked) > 0
