"""Rows in the order of their addition, which are found by name, and are cheap to drop from the front."""

from typing import Final

from librt.vecs import vec
from mypy_extensions import i32, i64

# The fields of a row.
_SERIAL: Final = 0
"""0 if the row was removed."""
_TIME: Final = 1
_VERSION: Final = 2
"""The lowest _VERSION_BITS of the version, since a uint64 does not fit into an i64."""
_HASH: Final = 3
"""The lowest _HASH_BITS of the name's hash, and above them the rest of the version."""
_FIELDS: Final = 4

_VERSION_BITS: Final = 61
_VERSION_MASK: Final = (1 << _VERSION_BITS) - 1
_HASH_BITS: Final = 31
_HASH_MASK: Final = (1 << _HASH_BITS) - 1
_MIN_CAPACITY: Final = 4


class RowLog:
    """Has at most one row for each name. Every operation is O(1), amortised.

    A row is known by its *position*, which holds until the next `add` or `remove`. The index has open
    addressing. A cell is 0, or has a position plus one in the bits of `_mask`, and the name's hash above.

    A removal leaves its cell as it is, until the log is compacted. So dropping the oldest row touches only
    the front of the log. In a large dict it would miss the processor's caches several times.
    """

    __slots__ = ("_first", "_index", "_mask", "_names", "_rows", "count")

    def __init__(self) -> None:
        self.count = 0
        self._first: i64 = 0
        """All rows before this position were removed."""
        self._names: list[str | None] = []
        self._rows = vec[i64]()
        self._index = vec[i32]([0])
        self._mask: i64 = 0

    def find(self, name: str) -> i64:
        """Returns the position of the name's row, or -1."""
        name_hash: i64 = hash(name)
        index, mask = self._index, self._mask
        at, fingerprint = name_hash & mask, name_hash & _HASH_MASK & ~mask
        while cell := i64(index[at]):
            if cell & ~mask == fingerprint:
                position = (cell & mask) - 1
                if self._names[position] == name:
                    return position
            at = at + 1 & mask
        return -1

    def oldest(self) -> i64:
        """Returns the position of the oldest row. There must be one."""
        while not self.serial(self._first):
            self._first += 1
        return self._first

    def serial(self, position: i64) -> i64:
        return self._rows[position * _FIELDS + _SERIAL]

    def name(self, position: i64) -> str:
        name = self._names[position]
        assert name is not None
        return name

    def version(self, position: i64) -> int:
        low: int = self._rows[position * _FIELDS + _VERSION]
        high: int = self._rows[position * _FIELDS + _HASH] >> _HASH_BITS
        return high << _VERSION_BITS | low

    def time(self, position: i64) -> int:
        return self._rows[position * _FIELDS + _TIME]

    def append_names_to(self, names: list[str]) -> None:
        """Appends all names, the oldest first. Returning a list would double the time of a long listing."""
        for name in self._names:
            if name is not None:
                names.append(name)  # noqa: PERF401

    def versions(self) -> list[tuple[int, str, int]]:
        """Returns the serial number, name and version of each row, the oldest first."""
        return [
            (self.serial(position), name, self.version(position))
            for position, name in enumerate(self._names)
            if name is not None
        ]

    def add(self, serial: i64, name: str, version: int, time: i64) -> None:
        """Appends a row for a name that has none. `serial` must be positive, and `version` a uint64."""
        if len(self._names) * _FIELDS == len(self._rows):
            self._compact()
        name_hash: i64 = hash(name)
        high: i64 = version >> _VERSION_BITS
        position: i64 = len(self._names)
        rows, row = self._rows, position * _FIELDS
        rows[row + _SERIAL] = serial
        rows[row + _TIME] = time
        rows[row + _VERSION] = version & _VERSION_MASK
        rows[row + _HASH] = high << _HASH_BITS | name_hash & _HASH_MASK
        self._names.append(name)
        self._enter(position)
        self.count += 1

    def remove(self, position: i64) -> None:
        self._rows[position * _FIELDS + _SERIAL] = 0
        self._names[position] = None
        self.count -= 1
        if 3 * (self.count + _MIN_CAPACITY) * _FIELDS < len(self._rows):
            self._compact()

    def _enter(self, position: i64) -> None:
        """Adds the row to the index. It takes over the cell of a removed row with the same fingerprint.

        Otherwise a name that is added again and again would leave a long run of cells to search.
        """
        name_hash = self._rows[position * _FIELDS + _HASH] & _HASH_MASK
        index, mask = self._index, self._mask
        at, fingerprint = name_hash & mask, name_hash & ~mask
        while cell := i64(index[at]):
            if cell & ~mask == fingerprint and not self.serial((cell & mask) - 1):
                break
            at = at + 1 & mask
        index[at] = i32(fingerprint | position + 1)

    def _compact(self) -> None:
        """Drops the removed rows, and leaves room for half as many again as there are."""
        capacity = self.count + self.count // 2 + _MIN_CAPACITY
        cells = 1 << (capacity + capacity // 2).bit_length()
        old, end, rows = self._rows, len(self._names) * _FIELDS, vec[i64]([0] * (capacity * _FIELDS))
        del self._names[: self._first]  # Unlike a copy, this does not load the strings.
        if len(self._names) > self.count:
            self._names = [name for name in self._names if name is not None]
        self._rows, self._index, self._mask = rows, vec[i32]([0] * cells), cells - 1
        position: i64 = 0
        for row in range(self._first * _FIELDS, i64(end), _FIELDS):
            if old[row + _SERIAL]:
                for field in range(i64(_FIELDS)):
                    rows[position * _FIELDS + field] = old[row + field]
                self._enter(position)
                position += 1
        self._first = 0
