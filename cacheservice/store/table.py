"""A hash table of keys and packed entries, without an object for each of them.

An entry is a small number, its slot. Its key, and the entry itself if that has at most 512 bytes, are in a
page: one `bytes` for eight slots. A larger entry is an object of its own, which reads do not copy. Offsets,
hash chains and the links of the eviction policy are arrays of 16-bit numbers. A write makes a new page, so
removed data is freed at once.
"""

import ctypes
from typing import Final

from librt.vecs import append, extend, pop, vec
from mypy_extensions import i16, i64

from cacheservice.errors import EntryTooLarge
from cacheservice.keys import TENANT_MARK, tenant_of
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.store.evacuation import MIN_MOVED_BYTES, Evacuation
from cacheservice.store.slots import FIRST_SLOT, PAGE_SHIFT, PAGE_SLOTS, capacity_for
from cacheservice.store.tenant_column import TenantColumn

SMALL_BYTES: Final = 512
"""Maximum size of a packed entry that is stored inside a page. A larger entry stays a separate object, so
that neither a read nor a write of its neighbours copies it."""
LONGEST_KEY_BYTES: Final = MAX_KEY_BYTES
"""With keys up to this size, every offset in a page fits into an i16."""
_WIDEST_CHARACTER_BYTES: Final = 4

# The fields of a slot's row.
_NEXT: Final = 0
"""The next slot of the same bucket; for a free slot, the next free one."""
_HASH: Final = 1
"""The lowest bits of the key's hash, or _FREE."""
_START: Final = 2
"""Offset of the key in its page. The packed entry follows it."""
_KEY_SIZE: Final = 3
_SIZE: Final = 4
"""Size of the packed entry if it is in the page, otherwise the complement (~) of its index in `_large`."""
_FIELDS: Final = 5

FINGERPRINT_BITS: Final = 15
_HASH_MASK: Final = (1 << FINGERPRINT_BITS) - 1
_FREE: Final = -1
_CACHE_LINE_BYTES: Final = 64
_ZEROS: Final = bytes(MIN_MOVED_BYTES)


class Padding:
    def __init__(self) -> None:
        self.is_on = False


PADDING: Final = Padding()
"""Whether the pages of very small entries are padded to MIN_MOVED_BYTES, so that an `Evacuation` can move
them. That takes up to 30 bytes for each entry which are not counted, so only a process that evacuates, and
measures itself, turns it on."""


class Table:
    """Finds the slot of a key, and holds the key and the packed entry of each slot.

    A `str` and a `bytes` in a dict cost 120 bytes beside their contents. Here the keys and small entries of
    eight slots are joined in one `bytes`, a page, and the index consists of 16-bit numbers: 20 bytes in all.
    Segcache (Yang, Yue and Vinayak, NSDI 2021) does so with far larger objects, which keep what was removed
    until they are merged. A page is so small that it is copied for each change instead, and has no garbage.

    Collisions are chained. Every operation is O(1), amortised. `key_hash` is always `hash(key)`. Packed
    entries are never empty, and there must be fewer than MAX_SLOTS.
    """

    __slots__ = (
        "_buckets",
        "_free",
        "_large",
        "_mask",
        "_pages",
        "_rows",
        "_tenants",
        "_vacant",
        "changes",
        "end",
    )

    def __init__(self) -> None:
        self.end = FIRST_SLOT
        """Upper bound of the slots that have been used."""
        self.changes: i64 = 0
        """Number of additions, replacements and removals."""
        self._free = 0
        self._rows = vec[i16]()
        self._buckets = vec[i16]([0])
        self._mask = 0
        self._pages = _untracked_list()
        self._large = _untracked_list()
        self._vacant = vec[i16]()
        """Free indexes in `_large`."""
        self._tenants: TenantColumn | None = None
        """Allocated for the first key that may be a tenant's."""

    def find(self, key: str, key_hash: i64) -> int:
        """Returns the key's slot, or 0."""
        return self.lookup(key, key_hash)[0]

    def lookup(self, key: str, key_hash: i64) -> tuple[int, bytes | None]:
        """Returns the key's slot and packed entry, or 0 and None."""
        rows = self._rows
        bits: int = key_hash & _HASH_MASK
        slot: int = self._buckets[bits & self._mask]
        while slot:
            row = slot * _FIELDS
            if rows[row + _HASH] == bits:
                start: int = rows[row + _START]
                end: int = start + rows[row + _KEY_SIZE]
                page = self._pages[slot >> PAGE_SHIFT]
                if page[start:end] == key.encode():
                    size: int = rows[row + _SIZE]
                    return slot, self._large[~size] if size < 0 else page[end : end + size]
            slot = rows[row]
        return 0, None

    def holds(self, slot: int) -> bool:
        """Whether the slot, which must be below `end`, currently holds an entry."""
        return self._rows[slot * _FIELDS + _HASH] != _FREE

    def slots(self) -> list[int]:
        """Returns the slots that have an entry, in ascending order."""
        return self.slots_between(FIRST_SLOT, self.end)

    def slots_between(self, first: int, end: int) -> list[int]:
        """Like `slots`, but only those from `first` to before `end`."""
        rows = self._rows
        return [slot for slot in range(first, min(end, self.end)) if rows[slot * _FIELDS + _HASH] != _FREE]

    def keys_with(self, prefix: bytes, first: int, end: int) -> list[str]:
        """Returns the keys that begin with the UTF-8 `prefix` in the slots from `first` to before `end`."""
        rows, keys = self._rows, []
        for slot in range(first, min(end, self.end)):
            row = slot * _FIELDS
            if rows[row + _HASH] == _FREE or i64(rows[row + _KEY_SIZE]) < len(prefix):
                continue
            if _has_at(self._pages[slot >> PAGE_SHIFT], i64(rows[row + _START]), prefix):
                keys.append(self.key(slot))
        return keys

    def slots_of_tenants(self, fingerprints: str) -> list[int]:
        """Returns the slots whose keys' marks have any of these `fingerprint_of`."""
        return [] if self._tenants is None else self._tenants.slots_with(fingerprints)

    def key(self, slot: int) -> str:
        return self._encoded_key(slot).decode()

    def keys(self, slots: list[int]) -> list[str]:
        """Returns the slots' keys. A short loop loads them first, so that their cache misses overlap."""
        rows = self._rows
        for slot in slots:
            _prefetch(self._pages[slot >> PAGE_SHIFT], i64(rows[slot * _FIELDS + _START]), 1)
        return [self._encoded_key(slot).decode() for slot in slots]

    def keys_and_fingerprints(self) -> tuple[list[bytes], vec[i64]]:
        """Returns all keys in UTF-8, and the lowest FINGERPRINT_BITS of their hashes."""
        rows = self._rows
        slots = vec[i64](
            [slot for slot in range(FIRST_SLOT, self.end) if rows[slot * _FIELDS + _HASH] != _FREE]
        )
        for slot in slots:
            _prefetch(self._pages[slot >> PAGE_SHIFT], i64(rows[slot * _FIELDS + _START]), 1)
        keys = [self._encoded_key(slot) for slot in slots]
        return keys, vec[i64]([i64(rows[slot * _FIELDS + _HASH]) for slot in slots])

    def items_by_hash(self, remainder: int, modulus: int, prefix: bytes) -> list[tuple[str, bytes]]:
        """Returns the keys with the prefix whose hashes leave that remainder, and their packed entries.

        `modulus` is a power of two, at most 2**FINGERPRINT_BITS.
        """
        slots = vec[i64]()
        rows, bucket = self._rows, remainder & self._mask
        while bucket <= self._mask:
            slot: int = self._buckets[bucket]
            while slot:
                bits: int = rows[slot * _FIELDS + _HASH]
                if bits & modulus - 1 == remainder and i64(rows[slot * _FIELDS + _KEY_SIZE]) >= len(prefix):
                    slots = append(slots, slot)
                slot = rows[slot * _FIELDS + _NEXT]
            bucket += modulus
        pages = [self._pages[each >> PAGE_SHIFT] for each in slots]
        starts = vec[i64]([i64(rows[each * _FIELDS + _START]) for each in slots])
        for i, page in enumerate(pages):  # A short loop, so that the cache misses overlap.
            _prefetch(page, starts[i], 1 if prefix else 2 * _CACHE_LINE_BYTES)
        return [
            (self.key(slots[i]), self.packed(slots[i]))
            for i, page in enumerate(pages)
            if _has_at(page, starts[i], prefix)
        ]

    def _encoded_key(self, slot: int) -> bytes:
        row = slot * _FIELDS
        start: int = self._rows[row + _START]
        size: int = self._rows[row + _KEY_SIZE]
        return self._pages[slot >> PAGE_SHIFT][start : start + size]

    def packed(self, slot: int) -> bytes:
        rows, row = self._rows, slot * _FIELDS
        size: int = rows[row + _SIZE]
        if size < 0:
            return self._large[~size]
        start: int = rows[row + _START] + rows[row + _KEY_SIZE]
        return self._pages[slot >> PAGE_SHIFT][start : start + size]

    def add(self, key: str, key_hash: i64, packed: bytes) -> int:
        """Adds an entry for a key that the table does not have, and returns its slot. See `check_key`."""
        text = key.encode()
        self.changes += 1
        slot = self._free
        if slot:
            self._free = self._rows[slot * _FIELDS + _NEXT]
        else:
            slot = self.end
            if slot * _FIELDS >= len(self._rows):
                self._reserve(capacity_for(slot))
            self.end = slot + 1
        rows, row = self._rows, slot * _FIELDS
        self._chain(slot, key_hash & _HASH_MASK)
        rows[row + _KEY_SIZE] = len(text)
        start: int = rows[row + _START]
        self._splice(slot, start, start, text + self._store_entry(slot, packed))
        if TENANT_MARK in key:
            if self._tenants is None:
                self._tenants = TenantColumn(len(rows) // _FIELDS)
            self._tenants.set(slot, tenant_of(key))
        return slot

    def replace(self, slot: int, packed: bytes) -> None:
        self.changes += 1
        rows, row = self._rows, slot * _FIELDS
        start: int = rows[row + _START] + rows[row + _KEY_SIZE]
        size = self._release_entry(slot)
        small = self._store_entry(slot, packed)
        if size or small:
            self._splice(slot, start, start + size, small)

    def remove(self, slot: int) -> None:
        self.changes += 1
        rows, row = self._rows, slot * _FIELDS
        self._unchain(slot)
        rows[row + _HASH] = _FREE
        rows[row + _NEXT] = self._free
        self._free = slot
        start: int = rows[row + _START]
        key_size: int = rows[row + _KEY_SIZE]
        self._splice(slot, start, start + key_size + self._release_entry(slot), b"")
        if self._tenants is not None:
            self._tenants.clear(slot)

    def copy(self, slots: list[int]) -> Table:
        """Returns a table in which `slots` have the numbers from FIRST_SLOT on, in that order."""
        copy = Table()
        copy._reserve(capacity_for(FIRST_SLOT + len(slots)))
        rows, new_rows = self._rows, copy._rows
        if self._tenants is not None:
            copy._tenants = self._tenants.copy(slots, len(new_rows) // _FIELDS)
        for first in range(0, len(slots), PAGE_SLOTS):
            records: list[bytes] = []
            offset = 0
            for slot in slots[first : first + PAGE_SLOTS]:
                row, new_row = slot * _FIELDS, copy.end * _FIELDS
                start: int = rows[row + _START]
                key_size: int = rows[row + _KEY_SIZE]
                size: int = rows[row + _SIZE]
                new_rows[new_row + _SIZE] = size
                if size < 0:
                    size = len(copy._store_entry(copy.end, self._large[~size]))
                records.append(self._pages[slot >> PAGE_SHIFT][start : start + key_size + size])
                copy._chain(copy.end, rows[row + _HASH])
                new_rows[new_row + _START] = offset
                new_rows[new_row + _KEY_SIZE] = key_size
                offset += key_size + size
                copy.end += 1
            copy._shift_after(copy.end - 1, offset)
            copy._pages[copy.end - 1 >> PAGE_SHIFT] = copy._padded(copy.end - 1, b"".join(records))
        return copy

    def evacuate(self, evacuation: Evacuation) -> None:
        """Moves the pages and larger entries that lie in its stripe. Slots and contents stay the same."""
        evacuation.move(self._pages)
        evacuation.move(self._large)

    def _store_entry(self, slot: int, packed: bytes) -> bytes:
        """Records the entry's location, and returns the bytes for its page: the entry if small, else b""."""
        if len(packed) <= SMALL_BYTES:
            self._rows[slot * _FIELDS + _SIZE] = len(packed)
            return packed
        index: int = len(self._large)
        if len(self._vacant):
            self._vacant, index = pop(self._vacant)
            self._large[index] = packed
        else:
            self._large.append(packed)
        self._rows[slot * _FIELDS + _SIZE] = ~index
        return b""

    def _release_entry(self, slot: int) -> int:
        """Releases the slot's entry if it is a separate object; returns the size that it takes in the
        page."""
        size: int = self._rows[slot * _FIELDS + _SIZE]
        if size > 0:
            return size
        self._large[~size] = b""
        self._vacant = append(self._vacant, ~size)
        return 0

    def _splice(self, slot: int, start: int, end: int, new: bytes) -> None:
        """Replaces bytes `start` to `end` of the slot's page by `new`."""
        page = self._pages[slot >> PAGE_SHIFT]
        is_last = start == len(page)
        changed = page + new if is_last else page[:start] + new + page[end:]
        if len(new) != end - start:
            self._shift_after(slot, len(new) - (end - start))
            if len(changed) < MIN_MOVED_BYTES or len(page) == MIN_MOVED_BYTES:
                changed = self._padded(slot, changed)
        self._pages[slot >> PAGE_SHIFT] = changed

    def _padded(self, slot: int, page: bytes) -> bytes:
        """Returns the slot's new page with the padding that it needs now. Its rows must be up to date.

        It gets none if it would more than double, or if it has only the keys of larger entries.
        """
        if not PADDING.is_on:
            return page
        rows, used, has_entries = self._rows, 0, False
        first = slot >> PAGE_SHIFT << PAGE_SHIFT
        for row in range(first * _FIELDS, (first + PAGE_SLOTS) * _FIELDS, _FIELDS):
            if rows[row + _HASH] != _FREE:
                size: int = rows[row + _SIZE]
                key_size: int = rows[row + _KEY_SIZE]
                used += key_size + max(0, size)
                has_entries = has_entries or size > 0
        if has_entries and MIN_MOVED_BYTES // 2 <= used < MIN_MOVED_BYTES:
            return page[:used] + _ZEROS[used:]
        return page[:used]

    def _shift_after(self, slot: int, distance: int) -> None:
        """Moves the offsets of the later slots of the same page, whether they have an entry or not."""
        rows = self._rows
        last = slot | PAGE_SLOTS - 1
        for field in range((slot + 1) * _FIELDS + _START, (last + 1) * _FIELDS, _FIELDS):
            rows[field] += distance

    def _chain(self, slot: int, bits: int) -> None:
        """Adds the slot to the bucket for these bits of a hash."""
        row, bucket = slot * _FIELDS, bits & self._mask
        self._rows[row + _HASH] = bits
        self._rows[row + _NEXT] = self._buckets[bucket]
        self._buckets[bucket] = slot

    def _unchain(self, slot: int) -> None:
        rows, row = self._rows, slot * _FIELDS
        bits: int = rows[row + _HASH]
        before: int = self._buckets[bits & self._mask]
        if before == slot:
            self._buckets[bits & self._mask] = rows[row + _NEXT]
            return
        while rows[before * _FIELDS + _NEXT] != slot:
            before = rows[before * _FIELDS + _NEXT]
        rows[before * _FIELDS + _NEXT] = rows[row + _NEXT]

    def _reserve(self, capacity: int) -> None:
        """Makes room for the slots below `capacity`, with at least as many buckets."""
        fields = capacity * _FIELDS
        more = vec[i16]([0] * (fields - len(self._rows)))
        self._rows = extend(extend(vec[i16](capacity=fields), self._rows), more)
        self._pages.extend([b""] * ((capacity >> PAGE_SHIFT) - len(self._pages)))
        if self._tenants is not None:
            self._tenants.reserve(capacity)
        if capacity > self._mask + 1:
            self._mask = (1 << (capacity - 1).bit_length()) - 1
            self._buckets = vec[i16]([0] * (self._mask + 1))
            for slot in self.slots():
                self._chain(slot, self._rows[slot * _FIELDS + _HASH])


def find_all(tables: list[Table], fingerprints: vec[i64]) -> tuple[list[bytes], list[bytes]]:
    """Looks up one fingerprint in each table. Returns the UTF-8 keys and packed entries of all matches.

    Each stage is a short loop over all lookups, so that their cache misses overlap: group prefetching (Chen,
    Ailamaki, Gibbons and Mowry, ICDE 2004).
    """
    holders, slots = _matches(tables, fingerprints)
    pages = [table._pages[slots[i] >> PAGE_SHIFT] for i, table in enumerate(holders)]
    for i, table in enumerate(holders):
        rows, row = table._rows, slots[i] * _FIELDS
        _prefetch(pages[i], i64(rows[row + _START]), i64(rows[row + _KEY_SIZE]) + i64(rows[row + _SIZE]))
    keys = [table._encoded_key(slots[i]) for i, table in enumerate(holders)]
    return keys, [table.packed(slots[i]) for i, table in enumerate(holders)]


def _matches(tables: list[Table], wanted: vec[i64]) -> tuple[list[Table], vec[i64]]:
    """Follows all chains by one link per round. Returns the table and slot of each match."""
    holders: list[Table] = []
    matches = vec[i64]()
    slots = vec[i64]([i64(table._buckets[wanted[i] & table._mask]) for i, table in enumerate(tables)])
    active = vec[i64]([i for i in range(len(slots)) if slots[i]])
    while len(active):
        found = vec[i64]([i64(tables[i]._rows[slots[i] * _FIELDS + _HASH]) for i in active])
        for place, i in enumerate(active):
            if found[place] == wanted[i]:
                holders.append(tables[i])
                matches = append(matches, slots[i])
            slots[i] = i64(tables[i]._rows[slots[i] * _FIELDS + _NEXT])
        active = vec[i64]([i for i in active if slots[i]])
    return holders, matches


def _has_at(page: bytes, start: i64, text: bytes) -> bool:
    """Like `page.startswith(text, start)`, but without a call or an object. The page must be long enough."""
    left: i64 = len(text)
    while left and page[start + left - 1] == text[left - 1]:  # Keys differ most at the end of a prefix.
        left -= 1
    return not left


def _prefetch(page: bytes, start: i64, size: i64) -> i64:
    """Loads a part of the page into the processor's cache. Unused loads would be optimised away."""
    loaded: i64 = 0
    end = min(start + size, i64(len(page)))
    while start < end:
        loaded += page[start]
        start += _CACHE_LINE_BYTES
    return loaded


def check_key(key: str) -> None:
    """Raises EntryTooLarge if the key exceeds LONGEST_KEY_BYTES, the most that a table can store."""
    if len(key) > LONGEST_KEY_BYTES // _WIDEST_CHARACTER_BYTES and len(key.encode()) > LONGEST_KEY_BYTES:
        raise EntryTooLarge(
            f"a key of {len(key.encode()):,} bytes is too long for the store",
            field="key",
            bound=f"at most {LONGEST_KEY_BYTES} bytes",
        )


_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def _untracked_list() -> list[bytes]:
    """Returns an empty list that the cyclic garbage collector does not track.

    A list of bytes cannot be part of a cycle, but a full collection would visit every item, and pause the
    node in proportion to the number of entries.
    """
    items: list[bytes] = []
    _untrack(items)
    return items
