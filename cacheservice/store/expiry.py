"""Expiry index: finds the entries of a segment that are due for removal."""

from typing import Final

from librt.strings import read_i64_be
from librt.vecs import extend, vec
from mypy_extensions import i32, i64

from cacheservice.store.slots import FIRST_SLOT, capacity_for

TICK_MS: Final = 1_000
LAST_TICK: Final = (1 << 31) - 1
"""The last second that the index can hold, 68 years on. Later entries are removed only when read."""


class ExpiryIndex:
    """Stores the second (tick) in which each slot's entry must be removed, and a lower bound of all ticks.

    Once the bound has passed, a linear scan of about a thousand integers finds the expired entries. Unlike a
    heap or a timing wheel, this costs a write almost nothing, and an entry four bytes.
    """

    __slots__ = ("_soonest", "_ticks")

    def __init__(self) -> None:
        self._ticks = vec[i32]()
        """The second of expiry, by slot. The array only extends to the last slot whose entry expires."""
        self._soonest = LAST_TICK

    def record(self, slot: int, packed: bytes) -> None:
        """Records when the slot's entry expires. Must be called for each entry that is added or replaced."""
        # A packed entry begins with the end of its life. Read as signed, "never" is -1.
        dead_at: i64 = read_i64_be(packed, 0)
        tick: int = dead_at // TICK_MS if 0 <= dead_at < LAST_TICK * TICK_MS else LAST_TICK
        if slot >= len(self._ticks):
            if tick == LAST_TICK:
                return
            self._reserve(slot)
        self._ticks[slot] = tick
        if tick < self._soonest:
            self._soonest = tick

    def remove(self, slot: int) -> None:
        if slot < len(self._ticks):
            self._ticks[slot] = LAST_TICK

    def has_due(self, now: int) -> bool:
        """Whether any entry may have expired by `now`. O(1)."""
        return self._soonest < min(now // TICK_MS, LAST_TICK)

    def due(self, now: int, limit: int) -> list[int]:
        """Returns up to `limit` slots whose entries have expired. The caller must remove them."""
        end = min(now // TICK_MS, LAST_TICK)
        slots: list[int] = []
        if not self.has_due(now):
            return slots
        soonest = LAST_TICK
        slot = 0
        for tick in self._ticks:
            if tick < soonest:
                if tick >= end:
                    soonest = tick
                elif len(slots) == limit:
                    return slots
                else:
                    slots.append(slot)
            slot += 1  # noqa: SIM113  (`enumerate` takes longer)
        self._soonest = soonest
        return slots

    def copy(self, slots: list[int]) -> ExpiryIndex:
        """Returns an index in which `slots` have the numbers from FIRST_SLOT on, in that order."""
        copy = ExpiryIndex()
        if not len(self._ticks):
            return copy
        copy._reserve(FIRST_SLOT + len(slots))
        for index, slot in enumerate(slots):
            if slot < len(self._ticks):
                copy._ticks[FIRST_SLOT + index] = self._ticks[slot]
        copy._soonest = self._soonest
        return copy

    def _reserve(self, slot: int) -> None:
        capacity = capacity_for(slot)
        more = capacity - len(self._ticks)
        self._ticks = extend(extend(vec[i32](capacity=capacity), self._ticks), vec[i32]([LAST_TICK] * more))
