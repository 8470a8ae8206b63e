"""A temporary index of a node's entries in export order.

The store's own order depends on a secret of the process, so no other node could resume it. A key's sort key
is the same everywhere: its section (1 byte), its position in the ring (8 bytes, big-endian), and the key.
"""

from bisect import bisect_right
from collections.abc import Callable
from typing import Final

from librt.strings import read_i64_be
from librt.vecs import append, extend, pop, vec
from mypy_extensions import i64

from cacheservice.node.export.sections import Sections
from cacheservice.ring import position_bytes
from cacheservice.store.locators import Locators

POINT_BYTES: Final = 9
"""Size of a point: the section and position with which a sort key begins."""
MAX_LEAF_KEYS: Final = 512
_PLANNED_LEAF_KEYS: Final = 232
"""Four such leaves nearly always fit into the largest page of a scan."""
_LEAVES_PER_STEP: Final = 32
_KEYS_PER_STEP: Final = 256
_SPLIT_KEYS_PER_STEP: Final = 64
_LEAF_BYTES: Final = 160
_LOCATOR_BYTES: Final = 8
_GROWTH: Final = 32
"""Number of locators by which a leaf's array grows."""


def bound_at(point: int) -> bytes:
    """Returns the lowest sort key at a point, which is `section << 64 | position`."""
    return point.to_bytes(POINT_BYTES, "big")


def point_of(bound: bytes) -> int:
    return int.from_bytes(bound[:POINT_BYTES], "big")


def sort_key(section: int, key: bytes) -> bytes:
    return bytes((section,)) + position_bytes(key) + key


def _abbreviated(section: i64, key: bytes) -> i64:
    """Returns the first 8 bytes of the sort key. As in PostgreSQL's sorts, only ties need the rest."""
    return section << 56 | read_i64_be(position_bytes(key), 0) >> 8 & (1 << 56) - 1


class _Leaf:
    """The unsorted locators of a range. It stays empty if the range is not this node's own."""

    def __init__(self, start: bytes, is_own: bool) -> None:
        self.start = start
        self.is_own = is_own
        self.locators = vec[i64]()
        self.size = _LEAF_BYTES + len(start)


def _start_of(leaf: _Leaf) -> bytes:
    return leaf.start


class KeyIndex:
    """This node's entries with `prefix` whose sort keys are from `start` to before `end`; a bucket sort.

    `arc_at` says whether this node exports the keys at a point, and up to which point that stays so. Leaves
    are laid out for `expected_keys` in the whole ring. One that gets too many, as from a hash tag, is split.
    """

    def __init__(
        self,
        prefix: str,
        start: bytes,
        end: bytes,
        source: Locators,
        sections: Sections,
        arc_at: Callable[[int], tuple[bool, int]],
        expected_keys: int,
    ) -> None:
        self.start = start
        self.end = end
        self.size = 0
        """Bytes of memory that the leaves take."""
        self._prefix = prefix.encode()
        self._source = source
        self._sections = sections
        self._is_mixed = len(sections.with_prefix(prefix)) > 1
        self._section = sections.of(prefix)
        self._arc_at = arc_at
        self._leaf_width = (_PLANNED_LEAF_KEYS << 64) // max(1, expected_keys)
        self._planned = start
        """The bound up to which leaves are laid out."""
        self._leaves: list[_Leaf] = []
        self._starts = vec[i64]()
        """The abbreviated start of each leaf."""
        self._overfull: list[_Leaf] = []
        self._unadded: list[bytes] = []
        """The keys of a segment that have yet to be added. Their locators stay valid meanwhile."""
        self._unadded_locators = vec[i64]()
        self._split_at = 0
        """Number of locators of the first overfull leaf that have been looked up for its split."""
        self._split_keys: dict[bytes, int] = {}

    @property
    def is_built(self) -> bool:
        return self._source.has_ended and not (self._overfull or self._unadded)

    @property
    def holds_keys(self) -> bool:
        """Whether the last step has left keys for the next. These do not count in `size`."""
        return bool(self._unadded or self._split_keys)

    def build_step(self) -> None:
        """Lays out some leaves, continues to split one, reads the keys of a segment, or adds some of them."""
        if self._planned < self.end:
            self._plan()
        elif self._overfull:
            self._continue_split(self._overfull[0])
        elif self._unadded:
            keys, first = self._unadded, max(0, len(self._unadded) - _KEYS_PER_STEP)
            for row in range(first, len(keys)):
                key = keys[row]
                if key.startswith(self._prefix) and (leaf := self._leaf_of(key)) is not None and leaf.is_own:
                    self._add(leaf, self._unadded_locators[row])
            del keys[first:]
        else:
            self._unadded, self._unadded_locators = self._source.next_segment()

    def shrink(self) -> bool:
        """Drops the last leaf, and lowers `end` to its start. Returns False if it is the only one."""
        if len(self._leaves) < 2:
            return False
        leaf = self._leaves.pop()
        self._starts, _ = pop(self._starts)
        self.size -= leaf.size
        self.end = leaf.start
        if leaf in self._overfull:
            if leaf is self._overfull[0]:
                self._split_at, self._split_keys = 0, {}
            self._overfull.remove(leaf)
        return True

    def entries_from(self, start: bytes, end: bytes) -> tuple[dict[bytes, bytes], bytes]:
        """Returns the first few hundred stored entries of a range by key, and the bound at which they end."""
        place = self._place_of(start)
        end = min(end, self._end_of(place))
        locators = self._leaves[place].locators
        return self._find(locators, start, end) if len(locators) else {}, end

    def _find(self, locators: vec[i64], start: bytes, end: bytes) -> dict[bytes, bytes]:
        """Checks each key again, because a locator can match other entries too."""
        low, high = read_i64_be(start, 0), read_i64_be(end, 0)
        keys, entries = self._source.find(locators)
        found: dict[bytes, bytes] = {}
        for row, key in enumerate(keys):
            if key.startswith(self._prefix):
                section = self._section_of(key)
                order = _abbreviated(section, key)
                if low < order < high or (low <= order <= high and start <= sort_key(section, key) < end):
                    found[key] = entries[row]
        return found

    def _plan(self) -> None:
        for _ in range(_LEAVES_PER_STEP):
            point = point_of(self._planned)
            is_own, end = self._arc_at(point)
            if is_own or not self._leaves or self._leaves[-1].is_own:
                self._leaves.append(_Leaf(self._planned, is_own))
                self._starts = append(self._starts, read_i64_be(self._planned, 0))
                self.size += self._leaves[-1].size
            self._planned = bound_at(min(end, point + self._leaf_width) if is_own else end)
            if self._planned >= self.end:
                return

    def _add(self, leaf: _Leaf, locator: i64) -> None:
        count = len(leaf.locators)
        if count % _GROWTH == 0:
            leaf.locators = extend(vec[i64](capacity=count + _GROWTH), leaf.locators)
            leaf.size += _GROWTH * _LOCATOR_BYTES
            self.size += _GROWTH * _LOCATOR_BYTES
        leaf.locators = append(leaf.locators, locator)
        if count == MAX_LEAF_KEYS:
            self._overfull.append(leaf)

    def _continue_split(self, leaf: _Leaf) -> None:
        """Looks up some of the leaf's keys, or splits it once all are known. It gets no keys meanwhile."""
        place, first = self._place_of(leaf.start), self._split_at
        if first < len(leaf.locators):
            self._split_at = min(len(leaf.locators), first + _SPLIT_KEYS_PER_STEP)
            for locator in leaf.locators[first : self._split_at]:
                for key in self._find(vec[i64]([locator]), leaf.start, self._end_of(place)):
                    self._split_keys[sort_key(leaf.start[0], key)] = locator
        else:
            locators, self._split_at, self._split_keys = self._split_keys, 0, {}
            self._split(self._overfull.pop(0), place, locators)

    def _split(self, leaf: _Leaf, place: int, locators: dict[bytes, int]) -> None:
        ordered = sorted(locators)
        middle = len(ordered) // 2
        halves = [_Leaf(leaf.start, True)]
        if middle:  # Otherwise the entries have been removed meanwhile.
            halves.append(_Leaf(ordered[middle], True))
            lower = append(self._starts[: place + 1], read_i64_be(ordered[middle], 0))
            self._starts = extend(lower, self._starts[place + 1 :])
        self._leaves[place : place + 1] = halves
        self.size += sum([half.size for half in halves]) - leaf.size
        for row, order in enumerate(ordered):
            self._add(halves[0 if row < middle else -1], locators[order])

    def _leaf_of(self, key: bytes) -> _Leaf | None:
        section, starts = self._section_of(key), self._starts
        order, end = _abbreviated(section, key), read_i64_be(self.end, 0)
        if order < starts[0] or order > end:
            return None
        place: i64 = 0
        count: i64 = len(starts)
        while count > 1:  # A binary search without branches, which random keys would mispredict.
            half = count >> 1
            place += half & (starts[place + half] - order - 1) >> 63
            count -= half
        if starts[place] < order < end:
            return self._leaves[place]
        whole = sort_key(section, key)
        return self._leaves[self._place_of(whole)] if self.start <= whole < self.end else None

    def _section_of(self, key: bytes) -> int:
        return self._sections.of(key.decode()) if self._is_mixed else self._section

    def _place_of(self, bound: bytes) -> int:
        return bisect_right(self._leaves, bound, key=_start_of) - 1

    def _end_of(self, place: int) -> bytes:
        return self._leaves[place + 1].start if place + 1 < len(self._leaves) else self.end
