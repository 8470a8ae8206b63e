"""S3-FIFO with a small queue that adapts its size."""

from __future__ import annotations

from typing import Final, Self

from cacheservice.store.ghosts import UNKNOWN, Ghosts
from cacheservice.store.s3fifo import S3FIFO
from cacheservice.store.slots import Renumbering

LEAST_SHARE: Final = 0.01
LARGEST_SHARE: Final = 0.99
MARGIN: Final = 0.1
"""By how much a queue would have had to be longer, as a share of all entries, for a miss to count against it.

Half or twice as much makes hardly a difference; see docs/hit-ratio.md.
"""


class Adaptive(S3FIFO):
    """S3-FIFO that gives room to the queue in which it brings more hits.

    A key that returns soon after a queue evicted it would still be here if that queue were a little longer,
    so the queue grows by one entry. "Soon" is the same number of evictions for both queues, so they settle
    where more room is worth the same to both (Cidon et al., "Cliffhanger", NSDI 2016).

    As in ARC (Megiddo and Modha, FAST 2003), one use is enough to enter the main queue. With two, a key that
    is read again only once in a while would fare worse than under LRU, however long the small queue is.

    So the policy follows the load, from one that mostly uses new keys (where a small queue of a tenth is
    worse than LRU) to one where most keys are never read again.
    """

    __slots__ = ("_main_ghosts",)

    def __init__(self) -> None:
        super().__init__()
        self._enough_uses = 1
        self._main_ghosts = Ghosts()

    def copy(self, renumbering: Renumbering) -> Self:
        copy = super().copy(renumbering)
        copy._main_ghosts = self._main_ghosts.copy()
        return copy

    def _comes_again(self, ghost: int) -> bool:
        age = self._ghosts.take(ghost)
        if age != UNKNOWN:
            if age < MARGIN * self.count:
                self._share = min(LARGEST_SHARE, self._share + 1 / self.count)
            return age < self.count
        age = self._main_ghosts.take(ghost)
        if age != UNKNOWN and age < MARGIN * self.count:
            self._share = max(LEAST_SHARE, self._share - 1 / self.count)
            return True
        return False

    def _left_small(self, ghost: int) -> None:
        # A table for all of them would take twice the memory, and save a tenth of a point of misses.
        self._ghosts.add(ghost, self.count // 2)

    def _left_main(self, ghost: int) -> None:
        self._main_ghosts.add(ghost, int(MARGIN * self.count))
