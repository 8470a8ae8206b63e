"""Queues that give used entries more turns: generalised CLOCK (Smith, ACM TODS 1978)."""

from __future__ import annotations

from typing import Final, Self

from cacheservice.store.policy import EvictionPolicy
from cacheservice.store.slots import Renumbering

MOST_TURNS: Final = 3
GENERATIONS: Final = MOST_TURNS + 1
"""Number of queues that this takes, from queue 0 on."""


class Generations(EvictionPolicy):
    """Base of the policies that count uses, with one queue for each number of turns that entries have left.

    Entries without a turn left are evicted first. If there are none, every entry loses a turn: each queue
    takes the role of the one below. So the hand of this clock goes round at once instead of step by step,
    and no eviction has to pass over entries. Every operation is O(1).
    """

    __slots__ = ("_hand",)

    def __init__(self) -> None:
        super().__init__()
        self._hand = 0
        """The queue of the entries without a turn left."""

    def queue_for(self, turns: int) -> int:
        """Returns the queue of the entries that have so many turns left."""
        return (self._hand + turns) % GENERATIONS

    def turns_of(self, slot: int) -> int:
        queue: int = self.marks[slot]
        return (queue - self._hand) % GENERATIONS

    def give_turns(self, slot: int, turns: int) -> None:
        """Makes the slot the last of those that have so many turns left."""
        queue = (self._hand + turns) % GENERATIONS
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
        for turns in range(MOST_TURNS, -1, -1):
            slots += self.last_to_first(self.queue_for(turns))
        return slots

    def copy(self, renumbering: Renumbering) -> Self:
        copy = super().copy(renumbering)
        copy._hand = self._hand
        return copy
