"""Tells that a store has no entry with a tag, without a look-up in each of its thousands of segments."""

from typing import Final

from mypy_extensions import i64

BYTES_PER_COUNTER: Final = 256
"""Bytes of the store for each counter of one byte. An entry with a tag costs at least as much."""
MAX_COUNTERS: Final = 1 << 24
_FULL: Final = 255


class TagFilter:
    """A counting Bloom filter with one hash function (Fan et al., "Summary Cache", 2000)."""

    def __init__(self, max_bytes: int) -> None:
        self._size: i64 = min(max_bytes // BYTES_PER_COUNTER + 1, MAX_COUNTERS)
        self._counters = bytearray()
        """Allocated for the first tag."""
        self._excess: dict[int, int] = {}
        """What the full counters could not count."""

    def add(self, tag: str) -> None:
        if not self._counters:
            self._counters = bytearray(self._size)
        index = self._index(tag)
        if self._counters[index] < _FULL:
            self._counters[index] += 1
        else:
            self._excess[index] = self._excess.get(index, 0) + 1

    def remove(self, tag: str) -> None:
        """Undoes one `add` of the tag."""
        index = self._index(tag)
        excess = self._excess.pop(index, 0)
        if not excess:
            self._counters[index] -= 1
        elif excess > 1:
            self._excess[index] = excess - 1

    def count(self, tag: str) -> int:
        """Returns the number of entries with the tag, or a higher one."""
        index = self._index(tag)
        return self._counters[index] + self._excess.get(index, 0) if self._counters else 0

    def _index(self, tag: str) -> int:
        hashed: i64 = hash(tag)
        return hashed % self._size
