"""Drops redundant replicas from a full store, to make room for entries that no other node holds.

In a handoff, a full node accepts replicas only into free room, or in place of colder ones. A copy that
anti-entropy restores evicts a primary's entry only where spare replicas are RARE. While nodes are missing,
spare replicas also go first when connections or tables need memory.
"""

from collections.abc import Callable
from functools import partial

from cacheservice.node.shard.shard import Shard
from cacheservice.store.tiers import CACHED

DROP_DIVISOR = 4
"""Divisor for the share of a segment's spare replicas that one search takes: the coldest quarter.

So all segments contribute equally.
"""
MAX_SEGMENTS = 8
"""Maximum number of segments that are searched to make room for a small entry."""
BYTES_PER_SEGMENT = 8_192
"""A larger entry may search one more segment for each multiple of this, so that size is no disadvantage."""
HOT_DIVISOR = 4
"""Divisor for the share of a segment whose spare replicas go only after all others: the hottest quarter."""
SCANNED_PER_ENTRY = 16
"""Maximum number of entries that are looked at for each entry that needs room, on average.

Where spare replicas are rare, a search for each entry would keep the node busy for seconds.
"""
BYTES_PER_ENTRY = 1_024
"""For SCANNED_PER_ENTRY, a large entry counts as one more for each multiple of this."""
RARE = 8
"""Divisor for the share of a segment below which spare replicas are running out.

While a node joins or leaves, each search then takes all of a segment's, and no new ones are accepted. If a
few were left in every segment, searches would pause, and entries would be lost in favour of these copies.
"""


class SpareReplicas:
    """Drops spare replicas, the coldest first: entries that their primary, another node, also holds.

    It leaves protected entries alone, which nothing could load again after a failover.

    While a node is away, the others cannot hold every entry twice. The only copy of an entry that is read is
    worth more than the second copy of another, because reads go to the primary.
    """

    def __init__(self, shard: Shard, is_spare: Callable[[str], bool]) -> None:
        self.dropped = 0
        self.is_short = False
        """Whether this node holds more than its usual keys, because nodes are missing."""
        self._shard = shard
        self._is_spare = is_spare
        self._positions: dict[str, int] = {}
        """By store partition: the position where the next search starts."""
        self._pauses: dict[str, int] = {}
        """By store partition: how many entries get no search, because spare replicas are rare."""
        self._found: dict[str, list[str]] = {}
        """By store partition: what the last search has left to drop, the coldest last."""
        self._is_moving = False
        self._running_out: set[str] = set()
        """Store partitions that have almost no spare replicas left; see RARE."""
        for name, part in shard.store.parts.items():
            part.shrink_first(partial(self._shrink, name))

    def term_began(self, *, is_moving: bool) -> None:
        """Resets the search state. `is_moving` is true while a node joins or leaves."""
        self._is_moving = is_moving
        self._pauses.clear()
        self._found.clear()
        self._running_out.clear()

    def are_refused(self, key: str) -> bool:
        """Whether the key's partition refuses replicas, to keep room for this node's primary entries."""
        return self._shard.store.part_of(key) in self._running_out

    def are_any_refused(self) -> bool:
        return len(self._running_out) > 0

    def make_room_for_batch(self, keys: list[str], size: int) -> None:
        """Makes room for `size` bytes in each partition that has some of the keys, with one attempt each."""
        by_partition: dict[str, list[str]] = {}
        for key in keys:
            by_partition.setdefault(self._shard.store.part_of(key), []).append(key)
        for own in by_partition.values():
            self.make_room(own[0], size, len(own))

    def make_room(self, key: str, size: int, count: int = 1) -> None:
        """Drops spare replicas, if there are enough of them, until about `size` bytes fit.

        They are those of `count` entries in the key's partition.
        """
        store = self._shard.store
        namespace = store.part_of(key)
        part = store.parts[namespace]
        if size > part.limit + part.credit or self._drop_found(namespace, key, size):
            return
        pause = self._pauses.get(namespace, 0) - size // BYTES_PER_ENTRY
        if pause > 0:
            self._pauses[namespace] = pause - count
            return
        scanned = found = idle = 0
        for _ in range(MAX_SEGMENTS + size // BYTES_PER_SEGMENT):
            scanned += self._search(namespace)
            found += len(self._found[namespace])
            idle = 0 if self._found[namespace] else idle + 1
            if self._drop_found(namespace, key, size) or idle == MAX_SEGMENTS:
                break
        self._pauses[namespace] = max(0, scanned // SCANNED_PER_ENTRY - found)

    def _shrink(self, namespace: str) -> bool:
        """Does one step for a partition whose limit has fallen. Returns False if it has to evict instead.

        Second copies fill all free memory. Whatever needs some for a moment would otherwise lose entries.
        """
        if not self.is_short:
            return False
        if not self._found.get(namespace):
            self._search(namespace)
        has_found = len(self._found[namespace]) > 0
        self._drop_found(namespace, f"{namespace}:", 0)
        return has_found

    def _drop_found(self, namespace: str, key: str, size: int) -> bool:
        """Drops found replicas until the entry fits, and returns whether it does.

        During a handoff, it drops them all, or writes would evict the entries that have just arrived.
        At other times, writes would use up the second copies that way.
        """
        shard, found = self._shard, self._found.get(namespace)
        while found and (self._is_moving or not shard.store.has_room(key, size)):
            victim = found.pop()
            part = shard.part(victim)
            stays = part.promote(victim) if self._is_moving else part.second_chance(victim)
            if not stays and shard.drop(victim):
                self.dropped += 1
                shard.count_dropped_copies(1)
        return shard.store.has_room(key, size)

    def _search(self, namespace: str) -> int:
        """Finds spare replicas in the partition's next segment; returns the number of entries examined."""
        part = self._shard.store.parts[namespace]
        position, found = next(part.ranked_keys_around(self._positions.get(namespace, 0), CACHED))
        self._positions[namespace] = position
        spare = [key for key in found if self._is_spare(key)]
        count = max(-(-len(spare) // DROP_DIVISOR), len(found) // SCANNED_PER_ENTRY)
        if self._is_moving and len(spare) - count < len(found) // RARE:
            self._running_out.add(namespace)
        if namespace in self._running_out:
            count = len(spare)
        hot = set(found[: len(found) // HOT_DIVISOR])
        coldest = [key for key in spare if key not in hot] or spare
        self._found[namespace] = coldest[-count:]
        return len(found)
