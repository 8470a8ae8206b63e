"""The eviction policy interface, the queues that policies are built from, and FIFO, LRU and CLOCK."""

from typing import Final, Self

from librt.vecs import extend, vec
from mypy_extensions import i16, i64, u8

from cacheservice.store.slots import FIRST_SLOT, Renumbering, capacity_for
from cacheservice.store.tiers import LOCKS, PROTECTED_TIERS

QUEUES: Final = 5
"""Number of a policy's queues. One for each protected tier follows, and all must be below FIRST_SLOT."""
_TIER_SHIFT: Final = 4
"""The mark of a protected slot is its tier, shifted by this. A policy's own marks are lower."""
_WATCHED: Final = 1
"""Added to the mark of a protected slot until its next use; see `watch`."""


class Queues:
    """Doubly linked lists of slots, numbered from 0, in five bytes per slot. A slot is in at most one.

    Each list is a ring that includes the slot with the queue's number, which no entry has. So no operation
    has a special case for an end, and each is O(1), unless it returns all slots.
    """

    __slots__ = ("_links", "count", "marks")

    def __init__(self) -> None:
        self._links = vec[i16]([index & ~1 for index in range(2 * FIRST_SLOT)])
        """The next and the previous slot of each slot, as indexes into this array (twice the slot number)."""
        self.marks = vec[u8]([0] * FIRST_SLOT)
        """One byte of policy state per slot; initially the number of the queue that the slot was added to."""
        self.count = 0
        """Number of slots in all queues, except for protected ones."""

    def first(self, queue: int) -> int:
        """Returns the slot at the head of the queue, or 0 if the queue is empty."""
        index: int = self._links[2 * queue]
        return 0 if index == 2 * queue else index >> 1

    def last_to_first(self, queue: int) -> list[int]:
        links = self._links
        slots: list[int] = []
        index: int = links[2 * queue + 1]
        while index != 2 * queue:
            slots.append(index >> 1)
            index = links[index + 1]
        return slots

    def append(self, queue: int, slot: int) -> None:
        """Adds an unlinked slot at the tail of the queue."""
        self._insert(queue, slot, 2 * queue)

    def prepend(self, queue: int, slot: int) -> None:
        """Adds an unlinked slot at the head of the queue."""
        self._insert(queue, slot, self._links[2 * queue])

    def move_to_end(self, queue: int, slot: int) -> None:
        """Moves a slot from its current queue to the tail of `queue`, without changing its mark."""
        links, index, end = self._links, 2 * slot, 2 * queue
        after: int = links[index]
        before: int = links[index + 1]
        links[before] = after
        links[after + 1] = before
        before = links[end + 1]
        links[index] = end
        links[index + 1] = before
        links[before] = index
        links[end + 1] = index

    def unlink(self, slot: int) -> None:
        """Removes the slot from its queue."""
        links = self._links
        after: int = links[2 * slot]
        before: int = links[2 * slot + 1]
        links[before] = after
        links[after + 1] = before
        self.count -= 1

    def fill_from(self, other: Queues, renumbering: Renumbering) -> None:
        """Copies the slots of `other` that `renumbering` keeps, preserving their order and marks."""
        self._reserve(max(renumbering))
        for queue in range(QUEUES):
            for slot in reversed(other.last_to_first(queue)):
                if new := renumbering[slot]:
                    self._insert(other.marks[slot], new, 2 * queue)

    def _insert(self, mark: int, slot: int, after: int) -> None:
        """Links the slot in front of the slot at index `after` of the link array."""
        if slot >= len(self.marks):
            self._reserve(slot)
        links, index = self._links, 2 * slot
        before: int = links[after + 1]
        links[index] = after
        links[index + 1] = before
        links[before] = index
        links[after + 1] = index
        self.marks[slot] = mark
        self.count += 1

    def _reserve(self, slot: int) -> None:
        capacity = capacity_for(slot)
        more = capacity - len(self.marks)
        self._links = extend(extend(vec[i16](capacity=2 * capacity), self._links), vec[i16]([0] * (2 * more)))
        self.marks = extend(extend(vec[u8](capacity=capacity), self.marks), vec[u8]([0] * more))


class EvictionPolicy(Queues):
    """Keeps the slots of a segment in queues, and knows which one to evict next.

    A policy knows neither keys, sizes nor times: the store decides when to evict, the policy picks the
    victim. This base class has one queue and ignores accesses.

    It also keeps the slots of each protected tier (see tiers.py) in the order of their use. Only the methods
    that speak of tiers or protection take such a slot, and none of them depends on the policy.
    """

    __slots__ = ("_counts", "protected")

    def __init__(self) -> None:
        super().__init__()
        self.protected = 0
        """Number of slots in the protected tiers."""
        self._counts = [0] * (LOCKS + 1)

    def tier_of(self, slot: int) -> int:
        mark: int = self.marks[slot]
        return mark >> _TIER_SHIFT

    def count_in(self, tier: int) -> int:
        """Returns the number of slots in a protected tier."""
        return self._counts[tier]

    def coldest_in(self, tier: int) -> int:
        """Returns the least recently used slot of a protected tier, or 0."""
        return self.first(_queue_of(tier))

    def hottest_in(self, tier: int) -> list[int]:
        """Like `hottest`, for any one tier."""
        return self.last_to_first(_queue_of(tier)) if tier else self.hottest()

    def hottest_in_all_tiers(self) -> list[int]:
        if not self.protected:
            return self.hottest()
        return [slot for tier in range(LOCKS, -1, -1) for slot in self.hottest_in(tier)]

    def add_protected(self, slot: int, tier: int, cold: bool = False) -> None:
        end = 2 * _queue_of(tier)
        self._insert_protected(tier, slot, self._links[end] if cold else end)

    def use_protected(self, slot: int) -> None:
        tier = self.tier_of(slot)
        self.marks[slot] = tier << _TIER_SHIFT
        self.move_to_end(_queue_of(tier), slot)

    def watch(self, slot: int) -> None:
        """Makes `is_watched` true for a protected slot, until it is used or moved."""
        self.marks[slot] = self.tier_of(slot) << _TIER_SHIFT | _WATCHED

    def is_watched(self, slot: int) -> bool:
        mark: int = self.marks[slot]
        return self.tier_of(slot) > 0 and mark & _WATCHED > 0

    def remove_protected(self, slot: int) -> None:
        self.unlink(slot)
        self._count_as_protected(self.tier_of(slot), -1)

    def _insert_protected(self, tier: int, slot: int, after: int) -> None:
        self._insert(tier << _TIER_SHIFT, slot, after)
        self._count_as_protected(tier, 1)

    def _count_as_protected(self, tier: int, change: int) -> None:
        self.count -= change
        self.protected += change
        self._counts[tier] += change

    def add(self, slot: int, key_hash: i64) -> None:  # noqa: ARG002
        """Adds the slot of a new entry. The hash lets a policy recognise a key that it has evicted."""
        self.append(0, slot)

    def add_coldest(self, slot: int) -> None:
        """Adds the slot of a new entry as the next eviction victim."""
        self.prepend(0, slot)

    def use(self, slot: int) -> None:
        """Records that the slot's entry was read or replaced."""

    def remove(self, slot: int) -> None:
        """Removes the slot of an entry that was deleted or has expired."""
        self.unlink(slot)

    def victim(self) -> int:
        """Returns the least valuable slot, which the caller must then `evict`. There must be one."""
        return self.first(0)

    def evict(self, slot: int, key_hash: i64) -> None:  # noqa: ARG002
        """Removes the slot that `victim` has returned."""
        self.remove(slot)

    def second_chance(self, slot: int) -> bool:  # noqa: ARG002
        """Does the work that `victim` would, for a slot chosen by its rank. True if it should stay."""
        return False

    def hottest(self) -> list[int]:
        """Returns all slots, roughly the most valuable first."""
        return self.last_to_first(0)

    def copy(self, renumbering: Renumbering) -> Self:
        """Returns a policy with the slots that `renumbering` keeps, and with their history of use."""
        copy = type(self)()
        copy.fill_from(self, renumbering)
        for tier in PROTECTED_TIERS:
            for slot in self.hottest_in(tier):
                if renumbering[slot]:
                    copy.add_protected(renumbering[slot], tier, cold=True)
        return copy

    def absorb(self, other: EvictionPolicy, renumbering: Renumbering) -> None:
        """Adds all slots of another policy of the same class, under their new numbers.

        Both have seen equal parts of the same load, so an entry's relative place in its queue tells its age.
        """
        for queue in range(_queue_of(LOCKS) + 1):
            own = self._counterpart(other, queue)
            followers = [own, *self.last_to_first(own)]
            followers.reverse()
            added = other.last_to_first(queue)
            added.reverse()
            for index, slot in enumerate(added):
                follower = followers[(2 * index + 1) * len(followers) // (2 * len(added))]
                mark: int = other.marks[slot]
                if queue < QUEUES:
                    self._insert(mark - queue + own, renumbering[slot], 2 * follower)
                else:
                    self._insert_protected(other.tier_of(slot), renumbering[slot], 2 * follower)

    def _counterpart(self, other: EvictionPolicy, queue: int) -> int:  # noqa: ARG002
        """Returns the queue that has the role which `queue` has in the other policy."""
        return queue


def _queue_of(tier: int) -> int:
    return QUEUES - 1 + tier


class FIFO(EvictionPolicy):
    """Evicts the entry that was added first, however much it is used. Replacing a value keeps its place.

    Every operation is O(1).
    """

    __slots__ = ()


class LRU(EvictionPolicy):
    """Evicts the entry that was not used for the longest time. Every operation is O(1).

    Denning, "The Working Set Model for Program Behavior", CACM 1968.
    """

    __slots__ = ()

    def use(self, slot: int) -> None:
        self.move_to_end(0, slot)


MAX_CREDIT: Final = 3
GENERATIONS: Final = MAX_CREDIT + 1
"""Number of queues that `Generations` uses, starting with queue 0."""


class Generations(EvictionPolicy):
    """Generalised CLOCK (Smith, ACM TODS 1978), the base of the eviction policies that count accesses.

    Accesses earn an entry credits, and there is one queue for each number of credits. Entries without credits
    are evicted first. If there are none, every entry loses one: each queue takes the role of the one below.
    So no eviction has to skip over entries, and every operation is O(1).
    """

    __slots__ = ("_hand",)

    def __init__(self) -> None:
        super().__init__()
        self._hand = 0
        """Number of the queue that holds the entries without credits."""

    def queue_for(self, credit: int) -> int:
        """Returns the queue of the entries that survive `credit` more rounds of the clock hand."""
        return (self._hand + credit) % GENERATIONS

    def credit_of(self, slot: int) -> int:
        queue: int = self.marks[slot]
        return (queue - self._hand) % GENERATIONS

    def set_credit(self, slot: int, credit: int) -> None:
        """Moves the slot to the tail of the queue whose entries survive `credit` more rounds of the clock
        hand."""
        queue = (self._hand + credit) % GENERATIONS
        self.move_to_end(queue, slot)
        self.marks[slot] = queue

    def add_coldest(self, slot: int) -> None:
        self.prepend(self._hand, slot)

    def victim(self) -> int:
        while not (slot := self.first(self._hand)):
            self._hand = self.queue_for(1)
        return slot

    def hottest(self) -> list[int]:
        slots: list[int] = []
        for credit in range(MAX_CREDIT, -1, -1):
            slots += self.last_to_first(self.queue_for(credit))
        return slots

    def copy(self, renumbering: Renumbering) -> Self:
        copy = super().copy(renumbering)
        copy._hand = self._hand
        return copy

    def _counterpart(self, other: EvictionPolicy, queue: int) -> int:
        assert isinstance(other, Generations)
        return self.queue_for(queue - other._hand) if queue < GENERATIONS else queue
