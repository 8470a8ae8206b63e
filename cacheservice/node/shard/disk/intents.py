"""Write intents: the keys and invalidations whose changes are not in a snapshot or journal yet.

They are recorded before a change is acknowledged, like the write-intent bitmap of Linux md, so that a restore
can leave out the outdated entries. `cacheservice.persistence.intent_log` maps their buffer to a file.
"""

from collections.abc import Callable, Iterator
from struct import Struct
from typing import Final

from librt.strings import read_i64_be
from mypy_extensions import i64
from xxhash import xxh3_64_digest

from cacheservice.node.namespaces import JournalMode, Namespaces
from cacheservice.node.tombstones.stored_form import from_stored
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone

_EMPTY: Final = 0
_SOME: Final = 1
_ALL: Final = 2
_ALL_CACHED: Final = 3
"""Like _ALL, except that the filter still holds for keys that never evict."""
_HEADER_BYTES: Final = 8
_RANGE_TOMBSTONE: Final = Struct("<BQI")
_ZEROS: Final = bytes(64 * 1024)


class ChangeSet:
    """Range tombstones and a Bloom filter of keys, in a buffer that is valid whenever the process dies."""

    def __init__(self, buffer: memoryview) -> None:
        self._buffer = buffer
        self._header = buffer[:_HEADER_BYTES].cast("I")
        """One of the states above, and the size of the range tombstones in bytes."""
        self._range_tombstones = buffer[_HEADER_BYTES : len(buffer) // 4]
        self._filter = buffer[len(buffer) // 4 :]
        self._bits: i64 = 8 * len(self._filter)
        self.is_empty: bool = self._header[0] == _EMPTY
        self.has_all: bool = self._header[0] >= _ALL
        """Whether every key counts as changed, or at least every one that may be evicted."""

    def add(self, key: str) -> None:
        if not self.has_all or self.spares_noeviction:
            self._use()
            for bit in self._bits_of(key):
                self._filter[bit >> 3] |= 1 << (bit & 7)

    def add_all(self) -> None:
        self._header[0], self.is_empty, self.has_all = _ALL, False, True

    def add_all_cached(self) -> None:
        if not self.has_all:
            self._header[0], self.is_empty, self.has_all = _ALL_CACHED, False, True

    @property
    def spares_noeviction(self) -> bool:
        """Whether keys that never evict count as changed only if they were added."""
        return not self.has_all or self._header[0] == _ALL_CACHED

    def add_range_tombstone(self, tombstone: RangeTombstone) -> None:
        """Appends a range tombstone. If there is no room for it, every key counts as changed."""
        self._use()
        pattern = tombstone.pattern.encode()
        record = _RANGE_TOMBSTONE.pack(tombstone.kind, tombstone.version, len(pattern)) + pattern
        start = self._header[1]
        if start + len(record) > len(self._range_tombstones):
            self.add_all()
        else:
            self._range_tombstones[start : start + len(record)] = record
            self._header[1] = start + len(record)

    def may_have(self, key: str, *, is_noeviction: bool = False) -> bool:
        if self.is_empty:
            return False
        if self.has_all and not (is_noeviction and self.spares_noeviction):
            return True
        return all(self._filter[bit >> 3] >> (bit & 7) & 1 for bit in self._bits_of(key))

    def range_tombstones(self) -> list[RangeTombstone]:
        """Returns the range tombstones. After one with an invalid kind or size, every key counts as changed.

        Raises struct.error if the buffer is damaged.
        """
        found: list[RangeTombstone] = []
        end = 0
        while end < self._header[1]:
            kind, version, size = _RANGE_TOMBSTONE.unpack_from(self._range_tombstones, end)
            end += _RANGE_TOMBSTONE.size + size
            try:
                if end > self._header[1]:
                    raise ValueError("the pattern ends after the last range tombstone")
                pattern = bytes(self._range_tombstones[end - size : end]).decode()
                found.append(from_stored(RangeTombstone(RangeKind(kind), pattern, version)))
            except ValueError:
                self.add_all()
                break
        return found

    def clear(self) -> Iterator[None]:
        """Empties the set, and yields before each step. Nothing may be added meanwhile."""
        if not self.is_empty:
            for start in range(_HEADER_BYTES, len(self._buffer), len(_ZEROS)):
                yield
                stop = min(start + len(_ZEROS), len(self._buffer))
                self._buffer[start:stop] = _ZEROS[: stop - start]
            self._header[1] = 0
            self._header[0], self.is_empty, self.has_all = _EMPTY, True, False

    def _use(self) -> None:
        if self.is_empty:
            self._header[0], self.is_empty = _SOME, False

    def _bits_of(self, key: str) -> list[int]:
        """Returns the key's bits in the Bloom filter, by double hashing (Kirsch and Mitzenmacher, 2006)."""
        hashed = read_i64_be(xxh3_64_digest(key.encode()), 0)  # Compiled, 64 bits need a machine integer.
        first, step = hashed >> 33 & 0x7FFF_FFFF, hashed >> 2 & 0x7FFF_FFFF
        return [first % self._bits, (first + step) % self._bits, (first + 2 * step) % self._bits]


class UnsavedChanges:
    """The changes since the start of the last successful save, which is a snapshot or a journal flush.

    During a save, changes also go to a second set, to which one byte switches when the save has succeeded.
    """

    def __init__(self, buffer: memoryview) -> None:
        self._buffer = buffer
        middle = (len(buffer) + _HEADER_BYTES) // 2
        self._sets = [ChangeSet(buffer[_HEADER_BYTES:middle]), ChangeSet(buffer[middle:])]
        self.recording = [self._sets[buffer[0] & 1]]
        """The sets to which a change must be added."""

    @property
    def current(self) -> ChangeSet:
        return self.recording[0]

    def prepare_save(self) -> Iterator[None]:
        """Empties the second set in steps, which `begin_save` otherwise does at once."""
        self.recording = [self.current]
        return self._second().clear()

    def begin_save(self) -> None:
        """Starts the second set. A save that fails needs no further call."""
        list(self.prepare_save())
        self.continue_save()

    def _second(self) -> ChangeSet:
        return self._sets[1 - (self._buffer[0] & 1)]

    def continue_save(self) -> None:
        """Records in both sets, as the object did whose buffer this one has copied."""
        self.recording = [self.current, self._second()]

    def saved(self) -> None:
        """Forgets the changes before `begin_save`."""
        self.recording = [self.recording[1]]
        self._buffer[0] ^= 1


class WriteIntents:
    """Records a shard's changes. Keys whose writes wait for the journal need no record."""

    def __init__(
        self,
        snapshot: UnsavedChanges,
        journal: UnsavedChanges,
        namespaces: Namespaces,
        on_compared: Callable[[], None],
    ) -> None:
        self.on_compared = on_compared
        """To be called when a handoff has compared the entries in memory, before they count as up to date."""
        self._snapshot = snapshot
        self._journal = journal
        self._namespaces = namespaces

    def changed(self, key: str) -> None:
        mode = self._namespaces.of(key).journal
        if mode is not JournalMode.WRITE:
            for changes in (self._journal if mode is JournalMode.SECOND else self._snapshot).recording:
                changes.add(key)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        for changes in self._snapshot.recording:
            changes.add_range_tombstone(tombstone)
        if self._namespaces.strictest_journal():
            for changes in self._journal.recording:
                changes.add_range_tombstone(tombstone)
