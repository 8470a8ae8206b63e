"""A temporary index of a node's keys in export order.

The store's own order differs between processes, so no other node could resume it. A key's sort key is the
same everywhere: its guarantee (1 byte), its position in the ring (8 bytes, big-endian), and the key itself.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from typing import Final

from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.ring import position_bytes, slot_of

POINT_BYTES: Final = 9
"""Size of a point: the guarantee and position with which a sort key begins."""
_BUCKET_BITS: Final = 12
_BUCKET_SHIFT: Final = 64 - _BUCKET_BITS
_SLOTS_PER_BUCKET: Final = 4
_BUCKETS: Final = 3 << _BUCKET_BITS
_LEAF_KEYS: Final = 512
_LEAF_BYTES: Final = 32 * 1024
_LEAF_OVERHEAD: Final = 300
_SEPARATOR: Final = b"\xff"  # Never occurs in UTF-8.

# How many of a bucket's keys belong in the index.
_UNKNOWN: Final = 0
_NONE: Final = 1
_SOME: Final = 2
_ALL: Final = 3


def bound_at(point: int) -> bytes:
    """Returns the lowest sort key at a point, which is `guarantee << 64 | position`."""
    return point.to_bytes(POINT_BYTES, "big")


def point_of(bound: bytes) -> int:
    return int.from_bytes(bound[:POINT_BYTES], "big")


def sort_key(guarantee: bytes, key: str) -> bytes:
    return guarantee + position_bytes(key) + key.encode()


class _Leaf:
    """The keys from `start` to before `end`, unsorted, and without an object for each."""

    def __init__(self, start: bytes, end: bytes) -> None:
        self.start = start
        self.end = end
        self.count = 0
        self.size = _LEAF_OVERHEAD + len(start)
        self._text = bytearray()

    def add(self, key: bytes) -> int:
        """Returns the leaf's growth in bytes."""
        self._text += key + _SEPARATOR
        self.count += 1
        self.size += len(key) + 1
        return len(key) + 1

    def unpack(self) -> list[str]:
        return [key.decode() for key in bytes(self._text).split(_SEPARATOR)[:-1]]

    def halves(self) -> list[_Leaf]:
        ordered = sorted([sort_key(self.start[:1], key) for key in self.unpack()])
        middle = ordered[len(ordered) // 2]
        lower, upper = _Leaf(self.start, middle), _Leaf(middle, self.end)
        for each in ordered:
            (lower if each < middle else upper).add(each[POINT_BYTES:])
        return [lower, upper]


def _end_of(leaf: _Leaf) -> bytes:
    return leaf.end


class KeyIndex:
    """The keys with `prefix` whose sort keys are from `start` to before `end`; a bucket sort.

    A bucket has one leaf, unless it has many keys, for example with one hash tag. `segments` yields all keys
    of the store. `is_foreign` says whether other nodes export everything between two points.
    """

    def __init__(
        self,
        prefix: str,
        start: bytes,
        end: bytes,
        segments: Iterator[list[str]],
        namespaces: Namespaces,
        is_foreign: Callable[[int, int], bool],
    ) -> None:
        self.start = start
        self.end = end
        self.size = 0
        """Bytes of memory that the leaves take."""
        self.is_built = False
        self._prefix = prefix
        self._segments = segments
        self._namespaces = namespaces
        self._is_foreign = is_foreign
        self._coverage = [_UNKNOWN] * _BUCKETS
        self._buckets: list[list[_Leaf] | None] = [None] * _BUCKETS
        self._last = 0
        """No later bucket has leaves."""

    def build_step(self) -> None:
        """Adds the keys of one more segment, or sets `is_built`."""
        keys = next(self._segments, None)
        if keys is None:
            self.is_built = True
            return
        is_mixed = len(self._namespaces.guarantees) > 1 and ":" not in self._prefix
        guarantee = int(self._namespaces.of(self._prefix).guarantee)
        for key in keys:
            if key.startswith(self._prefix):
                if is_mixed:
                    guarantee = int(self._namespaces.of(key).guarantee)
                self._add(key, guarantee << _BUCKET_BITS | slot_of(key) // _SLOTS_PER_BUCKET)

    def shrink(self) -> None:
        """Drops the last leaf, and lowers `end` to its start. There must be at least two leaves."""
        while not (leaves := self._buckets[self._last]):
            self._last -= 1
        leaf = leaves.pop()
        self.size -= leaf.size
        for bucket in range(self._last, min(_BUCKETS, (point_of(self.end) >> _BUCKET_SHIFT) + 1)):
            self._coverage[bucket] = _UNKNOWN
        self.end = leaf.start

    def keys_from(self, start: bytes, end: bytes) -> tuple[list[str], bytes]:
        """Returns the first few hundred keys of a range, unsorted, and the bound at which they end."""
        end = min(end, self.end)
        last = min(self._last, point_of(end) >> _BUCKET_SHIFT)
        for bucket in range(point_of(start) >> _BUCKET_SHIFT, last + 1):
            leaves = self._buckets[bucket]
            if leaves:
                leaf = leaves[bisect_right(leaves, start, key=_end_of)]
                if leaf.start >= end:
                    break
                keys, guarantee = leaf.unpack(), start[:1]
                if leaf.start < start or leaf.end > end:
                    keys = [key for key in keys if start <= sort_key(guarantee, key) < end]
                return keys, min(end, leaf.end)
        return [], end

    def _add(self, key: str, bucket: int) -> None:
        coverage = self._coverage[bucket] or self._classify(bucket)
        if coverage == _NONE:
            return
        leaves, place = self._buckets[bucket], 0
        if coverage == _SOME or (leaves and len(leaves) > 1):
            order = sort_key(bytes([bucket >> _BUCKET_BITS]), key)
            if not self.start <= order < self.end:
                return
            place = bisect_right(leaves or [], order, key=_end_of)
        if not leaves:
            leaves = [_Leaf(bound_at(bucket << _BUCKET_SHIFT), bound_at(bucket + 1 << _BUCKET_SHIFT))]
            self._buckets[bucket], self._last = leaves, max(self._last, bucket)
            self.size += leaves[0].size
        leaf = leaves[place]
        self.size += leaf.add(key.encode())
        if leaf.count > _LEAF_KEYS or leaf.size > _LEAF_BYTES:
            halves = leaf.halves()
            leaves[place : place + 1] = halves
            self.size += halves[0].size + halves[1].size - leaf.size

    def _classify(self, bucket: int) -> int:
        first, after = bucket << _BUCKET_SHIFT, bucket + 1 << _BUCKET_SHIFT
        start, end = bound_at(first), bound_at(after)
        coverage = _ALL if self.start <= start and end <= self.end else _SOME
        if end <= self.start or start >= self.end or self._is_foreign(first, after):
            coverage = _NONE
        self._coverage[bucket] = coverage
        return coverage
