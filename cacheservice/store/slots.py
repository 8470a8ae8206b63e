"""Slots: the small numbers by which the parts of a segment refer to an entry.

The table, the eviction policy and the expiry index each keep what they know of an entry at that position of
an array of small integers. That takes a few bytes where an object or an item of a dict takes fifty.
"""

from __future__ import annotations

from typing import Final, TypeAlias

PAGE_SHIFT: Final = 3
PAGE_SLOTS: Final = 1 << PAGE_SHIFT
"""Number of slots whose entries share one object."""
FIRST_SLOT: Final = PAGE_SLOTS
"""The lower numbers belong to no entry. 0 means that there is none."""
MAX_SLOTS: Final = 16_000
"""Upper bound of the slots. Twice that fits into an i16."""

Renumbering: TypeAlias = list[int]
"""For each slot of a segment, the entry's slot in a copy; 0 if the copy does not have it."""


def capacity_for(slot: int) -> int:
    """Returns the number of slots to which an array grows that has no room for `slot`: whole pages, and a
    sixteenth and three pages more than it needs."""
    return (slot + (slot >> 4) + 3 * PAGE_SLOTS | PAGE_SLOTS - 1) + 1
