"""Hinted handoff: remembers which replicas missed which writes.

DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store", SOSP 2007.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import islice

MAX_HINTS = 20_000


class Hints:
    """Keys of missed writes for each node, the oldest first; at most `limit` in total.

    A hint is only a key: the node later receives the key's state at that time. Beyond the limit, the oldest
    hint of the node that has the most is dropped, and counted in `dropped`. `take_gap` reports this, so that
    anti-entropy can bring the node up to date.
    """

    def __init__(self, limit: int = MAX_HINTS) -> None:
        self.dropped = 0
        self._gaps: set[str] = set()
        self._limit = limit
        self._keys: dict[str, dict[str, None]] = {}
        self._count = 0

    def add(self, node_id: str, key: str) -> None:
        keys = self._keys.setdefault(node_id, {})
        if key in keys:
            return
        keys[key] = None
        self._count += 1
        if self._count > self._limit:
            most = max(self._keys, key=lambda other: len(self._keys[other]))
            self.take(most, 1)
            self.dropped += 1
            self._gaps.add(most)

    def take(self, node_id: str, count: int) -> Sequence[str]:
        """Removes and returns up to `count` of the node's hints, the oldest first.

        They are removed before they are sent. So if the node misses another write of a key meanwhile, that
        creates a new hint.
        """
        keys = self._keys.get(node_id, {})
        taken = list(islice(keys, count))
        for key in taken:
            del keys[key]
        self._count -= len(taken)
        if not keys:
            self._keys.pop(node_id, None)
        return taken

    def retain(self, node_ids: Collection[str]) -> None:
        """Forgets the hints for all nodes except `node_ids`."""
        self._keys = {node_id: keys for node_id, keys in self._keys.items() if node_id in node_ids}
        self._gaps &= set(node_ids)
        self._count = sum(map(len, self._keys.values()))

    def take_gap(self, node_id: str) -> bool:
        """Returns whether hints for the node were dropped since the last call."""
        is_gap = node_id in self._gaps
        self._gaps.discard(node_id)
        return is_gap

    def holds(self, key: str) -> bool:
        """Whether any node missed a write of the key."""
        return any(key in keys for keys in self._keys.values())

    def nodes(self) -> list[str]:
        return list(self._keys)

    def __len__(self) -> int:
        return self._count
