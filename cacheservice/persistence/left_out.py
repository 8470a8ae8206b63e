"""Counts the entries of snapshots and journals that a node does not restore, by reason."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cacheservice.namespace import namespace_of
from cacheservice.node.operations import Change
from cacheservice.node.shard.shard import Shard
from cacheservice.store import tags_of, value_start

NO_ROOM: Final = "there is no room for them in max_memory, or in the share of their namespace"
TOO_LARGE: Final = "each is larger than max_memory, or than the share of its namespace"
AHEAD: Final = "they were written in the future, by this machine's clock"
SUPERSEDED: Final = "other nodes may have had later values"
UNCERTAIN: Final = "they may have been written or moved while the node served"


class LeftOut:
    """Entries that have expired, or were deleted or invalidated, do not count."""

    def __init__(self, max_value_bytes: int = 0) -> None:
        """Without `max_value_bytes`, no value counts as `oversized`."""
        self.oversized = 0
        """Number of restored values that are larger than `max_value_bytes`."""
        self._max_value_bytes = max_value_bytes
        self.by_reason: dict[str, int] = {}
        self.read = 0
        """Number of the snapshot's entries that were offered to the store, or had expired."""

    @property
    def total(self) -> int:
        return sum(list(self.by_reason.values()))

    def clear(self) -> None:
        self.by_reason.clear()

    def add(self, reason: str, count: int) -> None:
        if count > 0:
            self.by_reason[reason] = self.by_reason.get(reason, 0) + count

    def add_unread(self, reason: str, entries: int) -> None:
        """Counts the rest of a snapshot with that many entries."""
        self.add(reason, entries - self.read - self.by_reason.get(SUPERSEDED, 0))

    def add_refused(self, shard: Shard, changes: Sequence[Change], versions: Sequence[int]) -> None:
        """Counts the changes for which the shard has returned the version 0, and oversized ones."""
        most = self._max_value_bytes
        for place, change in enumerate(changes):
            key, packed = change.key, change.packed
            if packed is None:
                continue
            if versions[place]:
                if 0 < most < len(packed) and len(packed) - value_start(packed) > most:
                    self.oversized += 1
                continue
            if shard.fences.above(key, tags_of(packed)) >= change.version:
                continue
            if change.version > shard.latest_version and shard.too_far_ahead:
                self.add(AHEAD, 1)
            else:
                self.add(TOO_LARGE if len(packed) > _limit(shard, key) else NO_ROOM, 1)


def _limit(shard: Shard, key: str) -> int:
    parts = shard.store.parts
    return parts.get(namespace_of(key), parts[""]).max_bytes
