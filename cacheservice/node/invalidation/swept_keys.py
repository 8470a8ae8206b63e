"""Reports the keys that a sweep removes. It runs for each of them, and so is apart from the coroutines."""

from collections.abc import Callable
from contextvars import copy_context

from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.stored_form import has_short_form
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone, plain_kind


class SweptKeys:
    """Reports in the context of the invalidation, whichever task finds an entry: misses name the caller."""

    def __init__(
        self, shard: Shard, tombstones: list[RangeTombstone], is_primary: Callable[[str], bool]
    ) -> None:
        self._shard = shard
        self._is_by_tag = plain_kind(tombstones[0].kind) is RangeKind.TAG
        self._is_recorded = any(map(has_short_form, tombstones))
        self._is_primary = is_primary
        self._run = copy_context().run

    def report(self, key: str, tombstone: RangeTombstone) -> bool:
        """Returns whether the key counts towards the invalidation's result, as it does on one node."""
        self._run(self._shard.observer.invalidated, key, tombstone)
        if self._is_by_tag:  # A request for a lease names no tags.
            self._shard.loading.changed(key)
        if self._is_recorded:
            self._shard.disk.discarded(key, 0)
        return self._is_primary(key)
