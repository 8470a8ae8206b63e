"""S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023).

It falls behind LRU where new keys are the popular ones, which the adaptive variant mends. No policy considers
an entry's size or load time: that gains a few points, at the price of slower reads and larger entries.
Expensive values get a namespace with a share instead.
"""

from typing import Final, Self

from mypy_extensions import i64

from cacheservice.store.ghosts import FINGERPRINT, UNKNOWN, Ghosts
from cacheservice.store.policy import GENERATIONS, MAX_CREDIT, EvictionPolicy, Generations
from cacheservice.store.slots import Renumbering

SMALL: Final = GENERATIONS
"""Number of the small queue. The mark of a slot in it is SMALL plus the slot's access count."""
SMALL_SHARE: Final = 0.1
"""Share of the entries that the small queue holds."""
PROMOTION_USES: Final = 2
"""Number of uses in the small queue after which an entry moves to the main queue."""
MAX_PROMOTIONS: Final = 64
"""Maximum number of entries that move to the main queue before one is evicted regardless of its use.

If all entries are in use, the choice of victim hardly matters, and scanning thousands would be slow.
"""


class S3FIFO(Generations):
    """Evicts new entries that are not used again soon, so that a scan does not evict the working set.

    New entries enter a small queue. At its end, entries that were used often enough move to the main queue.
    The others are evicted, but their keys are remembered: a key that returns soon enters the main queue
    directly. At the end of the main queue, entries that were used since their last turn get another one.
    Every operation is O(1), amortised.

    The main queue of the paper has a clock hand that moves step by step. Here it is `Generations`, with the
    same hit ratio.
    """

    __slots__ = ("_ghosts", "_in_small", "_promotion_uses", "_share")

    def __init__(self) -> None:
        super().__init__()
        self._in_small = 0
        self._promotion_uses = PROMOTION_USES
        self._ghosts = Ghosts()
        self._share = SMALL_SHARE

    def add(self, slot: int, key_hash: i64) -> None:
        if self._is_ghost_hit(key_hash & FINGERPRINT):
            self.append(self.queue_for(1), slot)
        else:
            self.append(SMALL, slot)
            self._in_small += 1

    def add_coldest(self, slot: int) -> None:
        self.prepend(SMALL, slot)
        self._in_small += 1

    def use(self, slot: int) -> None:
        mark: int = self.marks[slot]
        if mark < SMALL:
            credit = self.credit_of(slot)
            if credit < MAX_CREDIT:
                self.set_credit(slot, credit + 1)
        elif mark - SMALL < self._promotion_uses:
            self.marks[slot] = mark + 1

    def remove(self, slot: int) -> None:
        if self.marks[slot] >= SMALL:
            self._in_small -= 1
        self.unlink(slot)

    def victim(self) -> int:
        moved = 0
        while self._in_small >= self._share * self.count:
            slot = self.first(SMALL)
            if self.marks[slot] - SMALL < self._promotion_uses or moved == MAX_PROMOTIONS:
                return slot
            self.set_credit(slot, 1)
            self._in_small -= 1
            moved += 1
        return super().victim()

    def evict(self, slot: int, key_hash: i64) -> None:
        self.remove(slot)
        if self.marks[slot] >= SMALL:
            self._evicted_from_small(key_hash & FINGERPRINT)
        else:
            self._evicted_from_main(key_hash & FINGERPRINT)

    def second_chance(self, slot: int) -> bool:
        # It stays in the small queue, as in CLOCK: the main queue ages only while the store is full.
        mark: int = self.marks[slot]
        if mark <= SMALL:
            return False
        self.move_to_end(SMALL, slot)
        self.marks[slot] = mark - 1
        return True

    def hottest(self) -> list[int]:
        return super().hottest() + self.last_to_first(SMALL)

    def copy(self, renumbering: Renumbering) -> Self:
        copy = super().copy(renumbering)
        copy._in_small = len(copy.last_to_first(SMALL))
        copy._ghosts = self._ghosts.copy()
        copy._share = self._share
        return copy

    def absorb(self, other: EvictionPolicy, renumbering: Renumbering) -> None:
        """The other's ghosts are lost."""
        super().absorb(other, renumbering)
        self._in_small = len(self.last_to_first(SMALL))

    def _is_ghost_hit(self, ghost: int) -> bool:
        """Whether a new key was evicted so recently that it belongs in the main queue."""
        age = self._ghosts.take(ghost)
        return age != UNKNOWN and age < self.count - self._in_small

    def _evicted_from_small(self, ghost: int) -> None:
        """Called with the fingerprint of a key that was evicted from the small queue."""
        self._ghosts.add(ghost, self.count - self._in_small)

    def _evicted_from_main(self, ghost: int) -> None:
        """Called with the fingerprint of a key that was evicted from the main queue."""


MIN_SMALL_SHARE: Final = 0.01
MAX_SMALL_SHARE: Final = 0.99
MARGIN: Final = 0.1
"""A miss grows a queue if it would have been a hit with a queue longer by this share of all entries.

Half or twice as much makes hardly a difference.
"""


class Adaptive(S3FIFO):
    """S3-FIFO that adapts the sizes of its small and main queue to the workload.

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
        self._promotion_uses = 1
        self._main_ghosts = Ghosts()

    def copy(self, renumbering: Renumbering) -> Self:
        copy = super().copy(renumbering)
        copy._main_ghosts = self._main_ghosts.copy()
        return copy

    def _is_ghost_hit(self, ghost: int) -> bool:
        age = self._ghosts.take(ghost)
        if age != UNKNOWN:
            if age < MARGIN * self.count:
                self._share = min(MAX_SMALL_SHARE, self._share + 1 / self.count)
            return age < self.count
        age = self._main_ghosts.take(ghost)
        if age != UNKNOWN and age < MARGIN * self.count:
            self._share = max(MIN_SMALL_SHARE, self._share - 1 / self.count)
            return True
        return False

    def _evicted_from_small(self, ghost: int) -> None:
        # A table for `count` keys would take twice the memory, and save a tenth of a point of misses.
        self._ghosts.add(ghost, self.count // 2)

    def _evicted_from_main(self, ghost: int) -> None:
        self._main_ghosts.add(ghost, int(MARGIN * self.count))
