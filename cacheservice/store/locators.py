"""Locators: 8-byte references to entries, which stay valid while segments are split, merged and compacted.

From the highest bits down, a locator has the number of the store, the hash prefix and the depth that the
entry's segment had, and the entry's fingerprint in the table. So making one takes no hashing. A few percent
of them also match another entry.
"""

from typing import Final

from librt.vecs import append, vec
from mypy_extensions import i64

from cacheservice.store.store import Store
from cacheservice.store.table import FINGERPRINT_BITS, Table, find_all

_PREFIX_BITS: Final = 26
"""Exceeds the depth of any segment: a store would need 40 billion entries to reach it."""
_PREFIXES: Final = 1 << _PREFIX_BITS
_DEPTH_BITS: Final = 5


class Locators:
    """One pass over the keys of some stores, and later access to their entries. Nothing counts as a use."""

    def __init__(self, stores: list[Store]) -> None:
        self._stores = stores
        self._next: i64 = 0
        """The number of the store and the hash prefix at which the pass continues."""

    @property
    def has_ended(self) -> bool:
        return self._next >> _PREFIX_BITS == len(self._stores)

    def next_segment(self) -> tuple[list[bytes], vec[i64]]:
        """Returns a segment's keys in UTF-8, and their locators.

        Keys that exist all the time come once, or again if their segment is merged with the next one.
        """
        table, depth = self._table_at(self._next)
        span: i64 = _PREFIXES >> depth
        first = self._next & -span
        common = (first << _DEPTH_BITS | depth) << FINGERPRINT_BITS
        self._next = first + span
        keys, fingerprints = table.keys_and_fingerprints()
        return keys, vec[i64]([common | fingerprint for fingerprint in fingerprints])

    def find(self, locators: vec[i64]) -> tuple[list[bytes], list[bytes]]:
        """Returns the keys and packed entries that match each locator, including dead entries."""
        tables: list[Table] = []
        fingerprints = vec[i64](capacity=len(locators))
        for locator in locators:
            place = locator >> FINGERPRINT_BITS + _DEPTH_BITS
            end = place + (_PREFIXES >> (locator >> FINGERPRINT_BITS & (1 << _DEPTH_BITS) - 1))
            while place < end:
                table, depth = self._table_at(place)
                place += _PREFIXES >> depth
                tables.append(table)
                fingerprints = append(fingerprints, locator & (1 << FINGERPRINT_BITS) - 1)
        keys, entries = find_all(tables, fingerprints)
        is_invalid = self._stores[0].is_invalid  # The partitions of a store share it.
        if is_invalid is None:
            return keys, entries
        rows = [row for row, key in enumerate(keys) if not is_invalid(key.decode(), entries[row])]
        return [keys[row] for row in rows], [entries[row] for row in rows]

    def _table_at(self, place: i64) -> tuple[Table, i64]:
        segment = self._stores[place >> _PREFIX_BITS].segment_at(place & _PREFIXES - 1, _PREFIX_BITS)
        return segment.table, segment.depth
