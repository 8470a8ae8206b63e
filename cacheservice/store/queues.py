"""Queues of slots, from whose middle a slot can be removed. All eviction policies are built from them."""

from __future__ import annotations

from typing import Final

from librt.vecs import extend, vec
from mypy_extensions import i16, u8

from cacheservice.store.slots import FIRST_SLOT, Renumbering, capacity_for

QUEUES: Final = 5
"""Number of queues. It must not exceed FIRST_SLOT."""


class Queues:
    """Doubly linked lists of slots, numbered from 0, in five bytes per slot. A slot is in at most one.

    Each list is a ring that includes the slot with the queue's number, which no entry has. So no operation
    has a special case for an end, and each is O(1), unless it returns all slots.
    """

    __slots__ = ("_links", "count", "marks")

    def __init__(self) -> None:
        self._links = vec[i16]([place & ~1 for place in range(2 * FIRST_SLOT)])
        """For each slot the next one and the previous one, as their places here: twice their numbers."""
        self.marks = vec[u8]([0] * FIRST_SLOT)
        """For each slot the number of the queue that it was added to, until the policy changes that."""
        self.count = 0
        """Number of slots in all queues."""

    def first(self, queue: int) -> int:
        """Returns the slot that has been in the queue longest, or 0 if that is empty."""
        place: int = self._links[2 * queue]
        return 0 if place == 2 * queue else place >> 1

    def last_to_first(self, queue: int) -> list[int]:
        links = self._links
        slots: list[int] = []
        place: int = links[2 * queue + 1]
        while place != 2 * queue:
            slots.append(place >> 1)
            place = links[place + 1]
        return slots

    def append(self, queue: int, slot: int) -> None:
        """Adds a slot that is in no queue to the end of one."""
        self._insert(queue, slot, 2 * queue)

    def prepend(self, queue: int, slot: int) -> None:
        """Adds a slot that is in no queue before the first of one."""
        self._insert(queue, slot, self._links[2 * queue])

    def move_to_end(self, queue: int, slot: int) -> None:
        """Moves a slot from its queue to the end of that or another one. Its mark stays as it is."""
        links, place, end = self._links, 2 * slot, 2 * queue
        after: int = links[place]
        before: int = links[place + 1]
        links[before] = after
        links[after + 1] = before
        before = links[end + 1]
        links[place] = end
        links[place + 1] = before
        links[before] = place
        links[end + 1] = place

    def unlink(self, slot: int) -> None:
        """Removes the slot from its queue."""
        links = self._links
        after: int = links[2 * slot]
        before: int = links[2 * slot + 1]
        links[before] = after
        links[after + 1] = before
        self.count -= 1

    def fill_from(self, other: Queues, renumbering: Renumbering) -> None:
        """Adds the slots that `renumbering` keeps of another object, with their order and their marks."""
        self._reserve(max(renumbering))
        for queue in range(QUEUES):
            for slot in reversed(other.last_to_first(queue)):
                if new := renumbering[slot]:
                    self._insert(other.marks[slot], new, 2 * queue)

    def _insert(self, mark: int, slot: int, after: int) -> None:
        """Adds the slot before the one whose place is `after`."""
        if slot >= len(self.marks):
            self._reserve(slot)
        links, place = self._links, 2 * slot
        before: int = links[after + 1]
        links[place] = after
        links[place + 1] = before
        links[before] = place
        links[after + 1] = place
        self.marks[slot] = mark
        self.count += 1

    def _reserve(self, slot: int) -> None:
        capacity = capacity_for(slot)
        more = capacity - len(self.marks)
        self._links = extend(extend(vec[i16](capacity=2 * capacity), self._links), vec[i16]([0] * (2 * more)))
        self.marks = extend(extend(vec[u8](capacity=capacity), self.marks), vec[u8]([0] * more))
