"""Tells a majority which keys it has certainly not written while other nodes were away.

Without that, a key that is missing in a merge may have had a later write, which has expired or was evicted.
Nodes are away in every rolling restart, so this is a Bloom filter of a fixed size, and no list.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Layout, Ownership
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.shard.changes import ChangeFeed
from cacheservice.node.tombstones.source_versions import SourceVersions
from cacheservice.node.tombstones.tombstones import RangeTombstone
from cacheservice.ring import RingMember

FILTER_BYTES: Final = 1 << 20
"""After 100,000 keys, one in 1,800 others counts as written too; after a million, one in 22."""


class WrittenKeys:
    """Records the keys written from the loss of a node until the handoff after its return has ended."""

    def __init__(
        self,
        node_id: str,
        source_versions: SourceVersions,
        changes: ChangeFeed,
        clock: Clock,
        ownership: Ownership,
    ) -> None:
        self._bits = bytearray()
        self._since = 0
        self._layout: Layout | None = None
        """The layout of the last term before recording began; None while nothing is recorded."""
        self._ring: set[str] = set()
        self._stopped_at: int | None = None
        """After `resume`, until the first handoff has ended, and so no other node has taken keys."""
        self._node_id = node_id
        self._source_versions = source_versions
        self._changes = changes
        self._clock = clock
        self._ownership = ownership

    def resume(self, stopped_at: int) -> None:
        """Notes that this node has its final snapshot, which began at that `Clock.now_ms`."""
        self._stopped_at = stopped_at

    def term_began(self, *, has_rejoined: bool) -> None:
        current, served = self._ownership.configuration, self._ownership.served_under
        is_split = self._source_versions.is_split
        stopped_at = self._stopped_at
        if stopped_at is not None and self._layout is None:
            # No key for which this node is still in sync can have been written without it.
            if is_split or not current.members <= served.members:
                self._begin(current, current.volatile.ring, stopped_at)
                return
            self._stopped_at = None
        if has_rejoined or not current.is_moving:
            self._stopped_at = None
        # A new node may take keys from this one, which would then miss their writes.
        has_new_node = not self._ring.issuperset([each.node_id for each in current.target])
        is_broken = has_rejoined or (has_new_node and self._stopped_at is None)
        if self._layout is not None and (is_broken or (current.is_placed and not is_split)):
            self._changes.listeners.remove(self)
            self._layout, self._bits = None, bytearray()
        if self._layout is None and is_split and not has_rejoined:
            self._begin(served, served.target, self._clock.now_ms())

    def _begin(self, configuration: Configuration, ring: tuple[RingMember, ...], since: int) -> None:
        self._changes.listeners.append(self)
        self._layout, self._bits = Layout(configuration, Guarantee.VOLATILE), bytearray(FILTER_BYTES)
        self._ring = {each.node_id for each in ring}
        self._since = since

    def lacks(self, key: str, since: int) -> bool:
        """Whether this side has certainly not written or deleted the key since that `Clock.now_ms`."""
        if self._layout is None or since < self._since:
            return False
        is_marked = all(self._bits[bit >> 3] >> (bit & 7) & 1 for bit in _bits_of(key))
        return not is_marked and self._node_id in self._layout.holders(key).in_sync

    def key_changed(self, key: str, version: int) -> None:  # noqa: ARG002
        for bit in _bits_of(key):
            self._bits[bit >> 3] |= 1 << (bit & 7)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Does nothing: the merge looks at the range tombstones themselves."""


def _bits_of(key: str) -> tuple[int, int]:
    digest = xxh3_64_intdigest(key.encode())
    return digest % (8 * FILTER_BYTES), (digest >> 32) % (8 * FILTER_BYTES)
