"""Finds the most frequent keys of a stream in bounded memory.

Space-Saving: Metwally, Agrawal and El Abbadi, "Efficient computation of frequent and top-k elements in data
streams", ICDT 2005. Here each occurrence has a weight.
"""

from collections.abc import Iterator
from heapq import heapify, heappush, heapreplace


class SpaceSaving:
    """Counts the weights of at most `capacity` keys; a new key replaces the lightest one.

    A key's count exceeds its true weight by no more than its error, which is at most total / capacity. So
    every key with a weight above that is among those counted.
    """

    def __init__(self, capacity: int) -> None:
        if capacity < 1:
            raise ValueError(f"capacity must be at least 1, got {capacity}")
        self._capacity = capacity
        self._counts: dict[str, float] = {}
        self._errors: dict[str, float] = {}
        self._lightest: list[tuple[float, str]] = []
        """Min-heap of all keys by possibly outdated counts; only the top is refreshed."""

    def __len__(self) -> int:
        return len(self._counts)

    def add(self, key: str, weight: float = 1.0) -> None:
        """Counts one occurrence. Weights are positive."""
        counts = self._counts
        count = counts.get(key)
        if count is not None:
            counts[key] = count + weight
            return
        if len(counts) < self._capacity:
            counts[key], self._errors[key] = weight, 0.0
            heappush(self._lightest, (weight, key))
            return
        lightest = self._lightest
        error, victim = lightest[0]
        while (count := counts[victim]) != error:
            heapreplace(lightest, (count, victim))
            error, victim = lightest[0]
        del counts[victim], self._errors[victim]
        counts[key], self._errors[key] = error + weight, error
        heapreplace(lightest, (error + weight, key))

    def certain(self) -> Iterator[tuple[str, float]]:
        """Yields each counted key with the lower bound of its weight."""
        errors = self._errors
        return ((key, count - errors[key]) for key, count in self._counts.items())

    def bounds(self, key: str) -> tuple[float, float]:
        """Returns the lower and the upper bound of the key's weight."""
        count = self._counts.get(key)
        if count is not None:
            return count - self._errors[key], count
        return 0.0, min(self._counts.values()) if len(self._counts) == self._capacity else 0.0

    def scale(self, factor: float) -> None:
        """Multiplies all weights so far by `factor`."""
        for weights in (self._counts, self._errors):
            for key in weights:
                weights[key] *= factor
        self._lightest = [(count, key) for key, count in self._counts.items()]
        heapify(self._lightest)
