"""Hashes: fields with values, such as the profile of a user.

    expires  uint64 * count   when each field expires, or NEVER; only there if one does, and flags is 1 then
    fields   packed strings   ascending by their bytes
    values   packed strings

A row is an index into these columns.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Mapping
from itertools import repeat
from typing import Final, TypeAlias

from cacheservice.node.collections.edit import Cut, Edit, Part, growth, merged, spliced
from cacheservice.node.collections.encoding import ENCODING_VERSION, HASH, HEADER, parse_header
from cacheservice.node.collections.strings import PackedStrings
from cacheservice.node.counters import added, format_integer

NEVER: Final = 2**64 - 1
TIME_BYTES: Final = 8
_MAX_TTL_MS: Final = 2**47
"""Bounds the times of imported fields, which may be anything below NEVER."""
_NEVER_PACKED: Final = b"\xff" * TIME_BYTES

ExpiringValue: TypeAlias = tuple[bytes, int]
"""The value of a hash field, and its expiry time in milliseconds since 1970."""


class PackedHash:
    """A view of an encoded hash. Fields are UTF-8 text of 1 to MAX_MEMBER_BYTES, values any bytes.

    It is immutable: a write returns an Edit, or None if nothing changes. Applying the edit copies the hash
    once. In the methods' costs, n is the number of fields.

    Fields that have expired at `now` are absent, and the next write leaves them out. Times are in ms since
    1970, as from Clock.wall_ms, because a hash moves between nodes.
    """

    __slots__ = ("_count", "_expires", "_fields", "_now", "_packed", "_values")

    def __init__(self, packed: bytes = b"", start: int = 0, *, now: int) -> None:
        """Opens the hash at offset `start`; it is empty if `packed` ends there. O(1).

        Raises WrongKind if the data is not a hash.
        """
        packed, columns, expiring, count = parse_header(packed, start, HASH)
        fields = columns + (TIME_BYTES * count if expiring else 0)
        self._now = now
        self._packed = packed
        self._count = count
        self._expires: memoryview[int] | None = None
        if expiring:
            self._expires = memoryview(packed)[columns:fields].cast("Q")
        self._fields = PackedStrings(packed, fields, count)
        self._values = PackedStrings(packed, self._fields.end, count)

    @property
    def size(self) -> int:
        """Number of fields. O(1), but O(n) if some expire."""
        return self._count - len(self._expired())

    def has_fields(self) -> bool:
        """Whether at least one field has not expired. Stops at the first such field."""
        return self._count > 0 if self._expires is None else any(time > self._now for time in self._expires)

    def shortest_ttl_ms(self) -> int:
        """Returns the time until the next field expires; 0 if none will. O(1), but O(n) if some expire."""
        if self._expires is None:
            return 0
        times = [time for time in self._expires if self._now < time < NEVER]
        return min(times) - self._now if times else 0

    def longest_ttl_ms(self) -> int:
        """Returns the time until the last field expires, at least 1; 0 if some field never does."""
        last = NEVER if self._expires is None else max(self._expires)
        return 0 if last == NEVER else min(max(1, last - self._now), _MAX_TTL_MS)

    def get(self, fields: Collection[bytes]) -> dict[bytes, ExpiringValue]:
        """Returns the value and expiry of each requested field that exists. O(log n) for each."""
        rows = self._find(fields)
        return {field: stored for field, row in rows.items() if (stored := self._at(row)) is not None}

    def items(self, start: int = 0, stop: int | None = None) -> list[tuple[bytes, ExpiringValue]]:
        """Returns the fields in these rows, by default all, ascending by their bytes. O(rows)."""
        stop = self._count if stop is None else stop
        fields, values = self._fields.slice(start, stop), self._values.slice(start, stop)
        if self._expires is None:
            return list(zip(fields, zip(values, repeat(NEVER), strict=False), strict=True))
        rows = zip(fields, zip(values, self._expires[start:stop], strict=True), strict=True)
        return [row for row in rows if row[1][1] > self._now]

    def set(
        self, fields: Mapping[bytes, ExpiringValue], *, if_absent: bool = False
    ) -> tuple[Edit | None, int]:
        """Sets fields. Returns the edit, and how many fields are new.

        With `if_absent`, existing fields are not changed. O(log n) for each.
        """
        rows = self._find(fields)
        new = [field for field, row in rows.items() if self._at(row) is None]
        written = {field: fields[field] for field in new} if if_absent else fields
        return self._edit(rows, written), len(new)

    def increment(self, deltas: Mapping[bytes, int], initial: int = 0) -> tuple[Edit | None, list[int]]:
        """Adds to fields that are decimal int64 numbers, or to `initial` if absent; they expire as before.

        Returns the edit and the sums. O(log n) for each. Raises NotACounter or CounterOverflow.
        """
        rows = self._find(deltas)
        sums: list[int] = []
        written = {}
        for field, row in rows.items():
            value, expires = self._at(row) or (None, NEVER)
            sums.append(added(field.decode(), value, initial, deltas[field]))
            written[field] = (format_integer(sums[-1]), expires)
        return self._edit(rows, written), sums

    def remove(self, fields: Collection[bytes]) -> tuple[Edit | None, int]:
        """Removes these fields. Returns the edit, and how many there were. O(log n) for each."""
        rows = self._find(fields)
        found = [field for field, row in rows.items() if self._at(row)]
        return self._edit(rows, dict.fromkeys(rows)), len(found)

    def _find(self, fields: Collection[bytes]) -> dict[bytes, int]:
        """Returns the row of each field, or the complement (~) of its insertion point if it is absent."""
        rows = self._fields.search(fields)
        return {field: rows[index] for index, field in enumerate(fields)}

    def _at(self, row: int) -> ExpiringValue | None:
        """Returns the value and expiry in the row; None if `row` is negative or the field has expired."""
        if row < 0:
            return None
        expires = NEVER if self._expires is None else self._expires[row]
        return (self._values[row], expires) if expires > self._now else None

    def _expired(self) -> list[int]:
        if self._expires is None:
            return []
        return [row for row, time in enumerate(self._expires) if time <= self._now]

    def _edit(self, rows: dict[bytes, int], written: Mapping[bytes, ExpiringValue | None]) -> Edit | None:
        """Returns the edit that sets the `written` fields, where None removes one. `rows` is from `_find`."""
        cuts: list[Cut] = []
        new: list[tuple[bytes, bytes, int]] = []
        for field, stored in written.items():
            row = rows[field]
            if stored is not None and stored[1] <= self._now:
                stored = None
            # An expired field is removed too: the clock may step back, or the next primary's may be behind.
            if stored == self._at(row) and (stored is not None or row < 0):
                continue
            start, stop = (row, row + 1) if row >= 0 else (~row, ~row)
            cuts.append((start, stop, 0 if stored is None else 1))
            if stored is not None:
                new.append((field, stored[0], stored[1]))
        if not cuts:
            return None
        if expired := self._expired():
            replaced = {start for start, stop, _ in cuts if start < stop}
            cuts += [(row, row + 1, 0) for row in expired if row not in replaced]
        new.sort()
        return self._spliced(merged(cuts), new)

    def _spliced(self, cuts: list[Cut], new: list[tuple[bytes, bytes, int]]) -> Edit:
        size = self._count + growth(cuts)
        if not size:
            return Edit(b"", [])
        expires = self._spliced_expires(cuts, [time for _, _, time in new])
        parts: list[Part] = [HEADER.pack(HASH, ENCODING_VERSION, 1 if expires else 0, size), expires]
        parts += self._fields.spliced(cuts, [field for field, _, _ in new])
        parts += self._values.spliced(cuts, [value for _, value, _ in new])
        return Edit(self._packed, parts)

    def _spliced_expires(self, cuts: list[Cut], new: list[int]) -> bytes:
        """Returns the column of expiry times after the cuts; empty if no field expires."""
        if self._expires is None and new.count(NEVER) == len(new):
            return b""
        old = _NEVER_PACKED * self._count if self._expires is None else self._expires.tobytes()
        column = Edit(old, spliced((0, len(old)), TIME_BYTES, cuts, array("Q", new).tobytes())).value()
        return b"" if column == _NEVER_PACKED * (len(column) // TIME_BYTES) else column
