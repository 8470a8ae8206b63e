"""Tells a majority which keys it has certainly not written while other nodes were away.

Without that, a key that is missing in a merge may have had a later write, which has expired or was evicted.
Nodes are away in every rolling restart, so this is a Bloom filter of a fixed size, and no list.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.node.cluster.ownership import Layout, Ownership
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeTombstone

FILTER_BYTES: Final = 1 << 20
"""After 100,000 keys, one in 1,800 others counts as written too; after a million, one in 22."""


class WrittenKeys:
    """Records the keys written from the loss of a node until the handoff after its return has ended."""

    def __init__(self, shard: Shard, clock: Clock, ownership: Ownership) -> None:
        self._bits = bytearray()
        self._since = 0
        self._layout: Layout | None = None
        """The layout of the last term before recording began; None while nothing is recorded."""
        self._ring: set[str] = set()
        self._shard = shard
        self._clock = clock
        self._ownership = ownership

    def term_began(self, *, has_rejoined: bool) -> None:
        current, served = self._ownership.configuration, self._ownership.served_under
        is_split = self._shard.source_versions.is_split
        # A new node may take keys from this one, which would then miss their writes.
        is_broken = has_rejoined or not self._ring.issuperset([each.node_id for each in current.target])
        if self._layout is not None and (is_broken or (current.is_placed and not is_split)):
            self._shard.changes.listeners.remove(self)
            self._layout, self._bits = None, bytearray()
        if self._layout is None and is_split and not has_rejoined:
            self._shard.changes.listeners.append(self)
            self._layout, self._bits = Layout(served, Guarantee.VOLATILE), bytearray(FILTER_BYTES)
            self._ring = {each.node_id for each in served.target}
            self._since = self._clock.now_ms()

    def lacks(self, key: str, since: int) -> bool:
        """Whether this side has certainly not written or deleted the key since that `Clock.now_ms`."""
        if self._layout is None or since < self._since:
            return False
        is_marked = all(self._bits[bit >> 3] >> (bit & 7) & 1 for bit in _bits_of(key))
        return not is_marked and self._shard.node_id in self._layout.holders(key).in_sync

    def key_changed(self, key: str, version: int) -> None:  # noqa: ARG002
        for bit in _bits_of(key):
            self._bits[bit >> 3] |= 1 << (bit & 7)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Does nothing: the merge looks at the range tombstones themselves."""


def _bits_of(key: str) -> tuple[int, int]:
    digest = xxh3_64_intdigest(key.encode())
    return digest % (8 * FILTER_BYTES), (digest >> 32) % (8 * FILTER_BYTES)
