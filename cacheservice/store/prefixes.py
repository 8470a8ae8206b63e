"""Matches a key against many prefixes at once, so that they can share one walk through the store."""

from bisect import bisect_right
from collections.abc import Iterable


class Prefixes:
    """A set of prefixes. Matching a key takes O(log n) comparisons."""

    def __init__(self, prefixes: Iterable[str]) -> None:
        self._sorted: list[str] = []
        """Without those that begin with another. So only the last one up to a key can match it."""
        for prefix in sorted(prefixes):
            if not (self._sorted and prefix.startswith(self._sorted[-1])):
                self._sorted.append(prefix)
        self.common = self._sorted[0] if self._sorted else ""
        """The longest text with which they all begin."""
        while self._sorted and not self._sorted[-1].startswith(self.common):
            self.common = self.common[:-1]

    def shortest_of(self, key: str) -> str | None:
        """Returns the shortest of the prefixes with which the key begins, if any."""
        after: int = bisect_right(self._sorted, key)
        return self._sorted[after - 1] if after and key.startswith(self._sorted[after - 1]) else None

    def select(self, keys: list[str]) -> list[str]:
        """Returns the keys that begin with any of the prefixes."""
        return [key for key in keys if self.shortest_of(key) is not None]
