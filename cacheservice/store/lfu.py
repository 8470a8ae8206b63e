"""Least frequently used, in constant time (Shah, Mitra and Matani, 2010), with ageing.

The counts age by halving, as in TinyLFU (Einziger, Friedman and Manes, ACM Transactions on Storage 2017).
"""

from typing import Final, Self

from mypy_extensions import i64

from cacheservice.store.policy import MAX_CREDIT, Generations
from cacheservice.store.slots import Renumbering

USES_PER_AGE: Final = 3
"""All use counts are halved after this many uses per stored entry."""


class LFU(Generations):
    """Evicts the entry with the fewest recent uses; of several, the one that reached that number first.

    An entry earns a credit for each use after its first. Counts saturate at four, because counting further
    improves the hit ratio by a tenth of a point at most. If no entry with a single use is left, all counts
    drop by one.

    Counts that never decay would keep last week's popular entries. So all counts are halved from time to
    time, during an eviction, which takes time proportional to the number of entries. Everything else is O(1).
    """

    __slots__ = ("_uses",)

    def __init__(self) -> None:
        super().__init__()
        self._uses = 0
        """Number of uses since the counts were last halved."""

    def add(self, slot: int, key_hash: i64) -> None:  # noqa: ARG002
        self.append(self.queue_for(0), slot)
        self._uses += 1

    def use(self, slot: int) -> None:
        self.set_credit(slot, min(MAX_CREDIT, self.credit_of(slot) + 1))
        self._uses += 1

    def victim(self) -> int:
        if self._uses > USES_PER_AGE * self.count:
            self._halve()
        return super().victim()

    def second_chance(self, slot: int) -> bool:  # noqa: ARG002
        self.victim()  # Ages the counts.
        return False

    def copy(self, renumbering: Renumbering) -> Self:
        copy = super().copy(renumbering)
        copy._uses = self._uses * copy.count // self.count if self.count else self._uses
        return copy

    def _halve(self) -> None:
        self._uses = 0
        for credit in range(1, MAX_CREDIT + 1):
            while slot := self.first(self.queue_for(credit)):
                self.set_credit(slot, (credit + 1) // 2 - 1)
