"""Slots: the small numbers by which the parts of a segment refer to an entry.

The table, the eviction policy and the expiry index each keep their per-entry state in arrays of small
integers, indexed by slot. That takes a few bytes where an object or a dict item takes fifty.
"""

from typing import Final, TypeAlias

PAGE_SHIFT: Final = 3
PAGE_SLOTS: Final = 1 << PAGE_SHIFT
"""Number of slots whose entries share one object."""
FIRST_SLOT: Final = 2 * PAGE_SLOTS
"""Lowest slot of an entry. Lower numbers are reserved for queue heads; 0 also means "not found"."""
MAX_SLOTS: Final = 16_000
"""Upper bound of slot numbers. Twice this number fits into an i16."""

Renumbering: TypeAlias = list[int]
"""For each slot of a segment, the entry's slot in a copy; 0 if the copy does not have it."""


def capacity_for(slot: int) -> int:
    """Returns the new capacity of an array that must grow to hold `slot`.

    It is a whole number of pages, with a sixteenth plus three pages of headroom.
    """
    return (slot + (slot >> 4) + 3 * PAGE_SLOTS | PAGE_SLOTS - 1) + 1
