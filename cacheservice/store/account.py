"""Divides max_memory among a store's partitions, and everything else that a node keeps within it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cacheservice.store.bounds import HEADROOM, MAX_LENT
from cacheservice.store.store import Store

TABLE_PART: Final = 6
"""Tables take at most one part in so many of the memory."""
MIN_TABLE_BYTES: Final = 4 << 20
"""What tables may take on any node. A small one has the difference from the memory of the program."""
HELD_PART: Final = 3
"""Held state takes at most one part in so many of the memory."""
MIN_HELD_BYTES: Final = 8 << 20
"""What held state may take on any node."""
SMALLEST_SHARE: Final = 0.05
"""Fraction of its size that a partition keeps, whatever it owes."""


class MemoryAccount:
    """Sets `Store.limit` and `Store.credit` of all partitions. Sizes are in bytes.

    Partitions that do not evict are never shrunk. The others pay for four things, byte for byte and in
    proportion to their sizes:

    - what the former have borrowed;
    - *tables*, whose rows may be dropped, such as tombstones;
    - *held* state, which may only be refused, such as subscribers;
    - fragmentation.

    They can afford their own TABLE_PART for tables, and HELD_PART of what they have not lent for held state.
    Beyond that, these two may only use the HEADROOM of the other partitions while it is free: tables its
    first TABLE_PART, and held state the rest. `table_limit` and `held_limit` are the sums.

    A lower limit takes effect with the partition's next write or `maintain`.
    """

    def __init__(self, parts: Iterable[Store] = ()) -> None:
        """`Store.evicts` of the partitions must be final."""
        self.parts = list(parts)
        self.max_bytes = sum([part.max_bytes for part in self.parts])
        self.max_table_bytes = max(MIN_TABLE_BYTES, self.max_bytes // TABLE_PART)
        self.max_held_bytes = max(MIN_HELD_BYTES, self.max_bytes // HELD_PART)
        self.table_limit = self.max_table_bytes
        """What all tables together may take at present."""
        self.held_limit = self.max_held_bytes
        """What all held state together may take at present."""
        self.tables = self.held = self.fragmentation = 0
        self.charged = 0
        """Total of all bytes that tables and held state have ever taken."""
        self._lenders = [part for part in self.parts if part.evicts]
        self._borrowers = [part for part in self.parts if not part.evicts]
        self._lendable = sum([part.max_bytes for part in self._lenders])
        self._unpaid = self.max_table_bytes - self.max_bytes // TABLE_PART
        """Bytes that cost no entries, because MIN_TABLE_BYTES exceeds the TABLE_PART of a small node."""
        self._max_paid_tables = self._unpaid + self._lendable // TABLE_PART
        """Bytes of tables beyond which they cost no more entries, because they lie in free headroom."""
        self._borrowed = self._owed = 0
        # Entries need all their copies, also on fewer nodes than they were written to.
        for part in self._borrowers:
            part.credit = int(MAX_LENT * self._lendable * part.max_bytes / (self.max_bytes - self._lendable))
            part.on_resize = self._count_borrowed
        self._count_borrowed()

    def charge_tables(self, size: int) -> None:
        """Counts memory of tables. A negative size returns it."""
        self.tables += size
        self.charged += max(0, size)
        self._divide()

    def charge_held(self, size: int) -> None:
        """Counts memory of held state. A negative size returns it."""
        self.held += size
        self.charged += max(0, size)
        self._divide()

    def withhold(self, fragmentation: int) -> None:
        """Sets the memory that entries give up because of fragmentation."""
        self.fragmentation = fragmentation
        self._divide()

    def _count_borrowed(self) -> None:
        borrowed = unavailable = spare = 0
        for part in self._borrowers:
            free, own = part.max_bytes - part.bytes, part.max_bytes // TABLE_PART
            borrowed += max(0, -free)
            unavailable += max(0, own - max(0, free))
            spare += max(0, min(free, int(part.max_bytes * HEADROOM)) - own)
        self._borrowed = borrowed
        self.table_limit = max(MIN_TABLE_BYTES, self.max_table_bytes - unavailable)
        self.held_limit = max(MIN_HELD_BYTES, (self._lendable - borrowed) // HELD_PART + spare)
        self._divide()

    def _divide(self) -> None:
        counted = max(0, min(self.tables, self._max_paid_tables) + self.held - self._unpaid)
        owed = self._borrowed + counted + self.fragmentation
        if owed != self._owed:
            self._owed = owed
            for part in self._lenders:
                paid = owed * part.max_bytes // max(1, self._lendable)
                part.limit = max(int(part.max_bytes * SMALLEST_SHARE), part.max_bytes - paid)
