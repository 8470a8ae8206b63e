"""What an eviction policy is, and the two that need no more than one queue."""

from __future__ import annotations

from typing import Self

from mypy_extensions import i64

from cacheservice.store.queues import Queues
from cacheservice.store.slots import Renumbering


class EvictionPolicy(Queues):
    """Keeps the slots of a segment in queues, and knows which one to evict next.

    A policy knows neither keys, sizes nor times: the store decides when to evict, the policy decides what.
    As it stands, it has one queue and ignores uses; each policy overrides what it does otherwise.
    """

    __slots__ = ()

    def add(self, slot: int, key_hash: i64) -> None:  # noqa: ARG002
        """Adds the slot of a new entry. The hash lets a policy recognise a key that it has evicted."""
        self.append(0, slot)

    def add_coldest(self, slot: int) -> None:
        """As `add`, but as the one that is worth least of all."""
        self.prepend(0, slot)

    def use(self, slot: int) -> None:
        """Notes that the entry was read or replaced."""

    def remove(self, slot: int) -> None:
        """Removes the slot of an entry that was deleted or has expired."""
        self.unlink(slot)

    def victim(self) -> int:
        """Returns the least valuable slot, which the caller must then `evict`. There must be one."""
        return self.first(0)

    def evict(self, slot: int, key_hash: i64) -> None:  # noqa: ARG002
        """Removes the slot that `victim` has returned."""
        self.remove(slot)

    def hottest(self) -> list[int]:
        """Returns all slots, roughly the most valuable first."""
        return self.last_to_first(0)

    def copy(self, renumbering: Renumbering) -> Self:
        """Returns a policy with the slots that `renumbering` keeps, and with their history of use."""
        copy = type(self)()
        copy.fill_from(self, renumbering)
        return copy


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
