"""Hashes: fields with values, such as the profile of a user.

A small hash has these columns, and a row is an index into them:

    expires  uint64 * count   when each field expires, or NEVER; only there if one does, and flags is 1 then
    fields   packed strings   ascending by their bytes
    values   packed strings

A large one has each field as a key of the tree ROWS. Its value is 0 and the field's value, or 1, the expiry
time and the field's value. The keys of the tree ORDER are the expiring fields, each after its time.
"""

from array import array
from collections.abc import Collection, Mapping
from itertools import repeat
from typing import Final, TypeAlias

from mypy_extensions import mypyc_attr

from cacheservice.node.collections.edit import Cut, Edit, Part, edit_to, growth, merged, spliced
from cacheservice.node.collections.encoding import (
    HASH,
    check_kind,
    packed_header,
    parse_header,
)
from cacheservice.node.collections.large import Large, check_edited, read_rows, too_much_to_read
from cacheservice.node.collections.strings import PackedStrings
from cacheservice.node.collections.tree import (
    Splice,
    decode_rows,
    encode_row,
    find,
    offset_of,
    rank_at,
    rows_between,
    updates,
)
from cacheservice.node.counters import added, format_integer

NEVER: Final = 2**64 - 1
TIME_BYTES: Final = 8
_MAX_TTL_MS: Final = 2**47
"""Bounds the times of imported fields, which may be anything below NEVER."""
_NEVER_PACKED: Final = b"\xff" * TIME_BYTES

ExpiringValue: TypeAlias = tuple[bytes, int]
"""The value of a hash field, and its expiry time in milliseconds since 1970."""
_EXPIRED: Final[ExpiringValue] = (b"", -1)


@mypyc_attr(acyclic=True)
class HashView:
    """A view of a hash. Fields are UTF-8 text of 1 to MAX_MEMBER_BYTES, values any bytes.

    It is immutable: a write returns an Edit, or None if nothing changes. In the methods' costs, n is the
    number of fields. A large hash raises CollectionTooLarge if an operation concerns too many of them.

    Fields that have expired at `now` are absent, but keep their rows until a write removes them. Times are in
    ms since 1970, as from Clock.wall_ms, because a hash moves between nodes.
    """

    __slots__ = ("_now", "rows")

    def __init__(self, rows: int, now: int) -> None:
        self.rows = rows
        """Number of fields, including the expired ones."""
        self._now = now

    @property
    def size(self) -> int:
        """Number of fields."""
        raise NotImplementedError

    def has_fields(self) -> bool:
        """Whether at least one field has not expired."""
        return self.size > 0

    def shortest_ttl_ms(self) -> int:
        """Returns the time until the next field expires; 0 if none will."""
        raise NotImplementedError

    def longest_ttl_ms(self) -> int:
        """Returns the time until the last field expires, at least 1; 0 if some field never does."""
        last = self._last_expiry()
        return 0 if last == NEVER else min(max(1, last - self._now), _MAX_TTL_MS)

    def _last_expiry(self) -> int:
        raise NotImplementedError

    def get(self, fields: Collection[bytes]) -> dict[bytes, ExpiringValue]:
        """Returns the value and expiry of each requested field that exists. O(log n) for each."""
        raise NotImplementedError

    def items(self, start: int = 0, stop: int | None = None) -> list[tuple[bytes, ExpiringValue]]:
        """Returns the fields in these rows, by default all, ascending by their bytes. O(rows)."""
        raise NotImplementedError

    def page(
        self, after: bytes, limit: int, max_bytes: int
    ) -> tuple[list[tuple[bytes, ExpiringValue]], bytes]:
        """Returns the fields of up to `limit` rows, or about `max_bytes`, that follow the field `after`.

        Also returns the `after` of the next page, or b"" at the end. Paging returns every field that stays in
        the hash throughout. O(log n + limit).
        """
        raise NotImplementedError

    def candidates(self) -> int:
        """Returns the number of places from which to draw fields at random. Each field has one of them."""
        return self.rows

    def candidate(self, place: int) -> list[tuple[bytes, ExpiringValue]]:
        """Returns the field in one of these places, unless it has expired. O(log n)."""
        return self.items(place, place + 1)

    def set(self, fields: dict[bytes, ExpiringValue], *, if_absent: bool = False) -> tuple[Edit | None, int]:
        """Sets fields. Returns the edit, and how many fields are new.

        With `if_absent`, existing fields are not changed. O(log n) for each. It may empty `fields`, so that
        their memory can be reused for the rows.
        """
        raise NotImplementedError

    def increment(self, deltas: Mapping[bytes, int], initial: int = 0) -> tuple[Edit | None, list[int]]:
        """Adds to fields that are decimal int64 numbers, or to `initial` if absent; they expire as before.

        Returns the edit and the sums. O(log n) for each. Raises NotACounter or CounterOverflow.
        """
        stored = self.get(deltas)
        sums: list[int] = []
        written: dict[bytes, ExpiringValue] = {}
        for field, delta in deltas.items():
            value, expires = stored.get(field) or (None, NEVER)
            sums.append(added(field.decode(), value, initial, delta))
            written[field] = (format_integer(sums[-1]), expires)
        return self.set(written)[0], sums

    def remove(self, fields: Collection[bytes]) -> tuple[Edit | None, int]:
        """Removes these fields. Returns the edit, and how many there were. O(log n) for each."""
        raise NotImplementedError


@mypyc_attr(acyclic=True, free_list_len=1)
class PackedHash(HashView):
    """A small hash. Applying an edit copies it once. Expiring fields make most methods O(n)."""

    __slots__ = ("_expires", "_fields", "_packed", "_values")

    def __init__(self, packed: bytes = b"", start: int = 0, *, now: int) -> None:
        """Opens the hash at offset `start`; it is empty if `packed` ends there. Raises WrongKind."""
        packed, columns, expiring, count = parse_header(packed, start, HASH)
        fields = columns + (TIME_BYTES * count if expiring else 0)
        super().__init__(count, now)
        self._packed = packed
        self._expires: memoryview[int] | None = None
        if expiring:
            self._expires = memoryview(packed)[columns:fields].cast("Q")
        self._fields = PackedStrings(packed, fields, count)
        self._values = PackedStrings(packed, self._fields.end, count)

    @property
    def size(self) -> int:
        return self.rows - len(self._expired())

    def has_fields(self) -> bool:
        return self.rows > 0 if self._expires is None else any(time > self._now for time in self._expires)

    def shortest_ttl_ms(self) -> int:
        if self._expires is None:
            return 0
        times = [time for time in self._expires if self._now < time < NEVER]
        return min(times) - self._now if times else 0

    def _last_expiry(self) -> int:
        return NEVER if self._expires is None else max(self._expires)

    def get(self, fields: Collection[bytes]) -> dict[bytes, ExpiringValue]:
        rows = self._find(fields)
        return {field: stored for field, row in rows.items() if (stored := self._at(row)) is not None}

    def items(self, start: int = 0, stop: int | None = None) -> list[tuple[bytes, ExpiringValue]]:
        stop = self.rows if stop is None else stop
        fields, values = self._fields.slice(start, stop), self._values.slice(start, stop)
        if self._expires is None:
            return list(zip(fields, zip(values, repeat(NEVER), strict=False), strict=True))
        rows = zip(fields, zip(values, self._expires[start:stop], strict=True), strict=True)
        return [row for row in rows if row[1][1] > self._now]

    def page(
        self,
        after: bytes,
        limit: int,
        max_bytes: int,  # noqa: ARG002
    ) -> tuple[list[tuple[bytes, ExpiringValue]], bytes]:
        [row] = self._fields.search([after])
        start = ~row if row < 0 else row + 1
        stop = min(self.rows, start + limit)
        return self.items(start, stop), self._fields[stop - 1] if stop < self.rows else b""

    def set(self, fields: dict[bytes, ExpiringValue], *, if_absent: bool = False) -> tuple[Edit | None, int]:
        rows = self._find(fields)
        new = [field for field, row in rows.items() if self._at(row) is None]
        written = {field: fields[field] for field in new} if if_absent else fields
        return self._edit(rows, written), len(new)

    def remove(self, fields: Collection[bytes]) -> tuple[Edit | None, int]:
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
        keeps_fields = True
        for field, stored in written.items():
            row = rows[field]
            if stored is not None and stored[1] <= self._now:
                stored = None
            # An expired field is removed too: the clock may step back, or the next primary's may be behind.
            if stored == self._at(row) and (stored is not None or row < 0):
                continue
            keeps_fields = keeps_fields and row >= 0 and stored is not None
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
        return self._spliced(merged(cuts), new, keeps_fields and not expired)

    def _spliced(self, cuts: list[Cut], new: list[tuple[bytes, bytes, int]], keeps_fields: bool) -> Edit:
        size = self.rows + growth(cuts)
        if not size:
            return Edit(b"", [])
        expires = self._spliced_expires(cuts, [time for _, _, time in new])
        parts: list[Part] = [packed_header(HASH, 1 if expires else 0, size), expires]
        if keeps_fields:
            parts += self._fields.unchanged()
        else:
            parts += self._fields.spliced(cuts, [field for field, _, _ in new])
        parts += self._values.spliced(cuts, [value for _, value, _ in new])
        return Edit(self._packed, parts)

    def _spliced_expires(self, cuts: list[Cut], new: list[int]) -> bytes:
        """Returns the column of expiry times after the cuts; empty if no field expires."""
        if self._expires is None and new.count(NEVER) == len(new):
            return b""
        old = _NEVER_PACKED * self.rows if self._expires is None else self._expires.tobytes()
        column = Edit(old, spliced((0, len(old)), TIME_BYTES, cuts, array("Q", new).tobytes())).value()
        return b"" if column == _NEVER_PACKED * (len(column) // TIME_BYTES) else column


@mypyc_attr(acyclic=True, free_list_len=1)
class LargeHash(HashView):
    """A large hash. Each write also removes expired fields, up to twice as many as it changes."""

    __slots__ = ("_expired", "_large", "_max_bytes")

    def __init__(self, large: Large, max_bytes: int, *, now: int) -> None:
        """Reads are limited to `max_bytes`. Raises WrongKind."""
        check_kind(large.kind, HASH)
        super().__init__(large.rows.count, now)
        self._large = large
        self._max_bytes = max_bytes
        self._expired = find(large.order, (now + 1).to_bytes(TIME_BYTES))[0] if large.order.count else 0
        """Number of expired fields, which are the first of the tree ORDER."""

    @property
    def size(self) -> int:
        return self.rows - self._expired

    def shortest_ttl_ms(self) -> int:
        return self._time_at(self._expired) - self._now if self._expired < self._large.order.count else 0

    def _last_expiry(self) -> int:
        return self._time_at(self.rows - 1) if self._large.order.count == self.rows else NEVER

    def _time_at(self, rank: int) -> int:
        return int.from_bytes(decode_rows(rows_between(self._large.order, rank, rank + 1))[0][0][:TIME_BYTES])

    def get(self, fields: Collection[bytes]) -> dict[bytes, ExpiringValue]:
        found: dict[bytes, ExpiringValue] = {}
        size = 0
        for field in fields:
            stored = find(self._large.rows, field)[1]
            if stored is not None and _expiry_in(stored) > self._now:
                found[field] = decode_field(stored)
                size += len(stored)
                if size > self._max_bytes:
                    raise too_much_to_read(f"over {size:,} bytes", f"max_message_bytes ({self._max_bytes:,})")
        return found

    def items(self, start: int = 0, stop: int | None = None) -> list[tuple[bytes, ExpiringValue]]:
        fields, values = read_rows(
            self._large.rows, start, self.rows if stop is None else stop, self._max_bytes
        )
        return self._alive(fields, values)

    def page(
        self, after: bytes, limit: int, max_bytes: int
    ) -> tuple[list[tuple[bytes, ExpiringValue]], bytes]:
        tree = self._large.rows
        start = find(tree, after + b"\0")[0]
        stop = min(start + limit, rank_at(tree, offset_of(tree, start) + max_bytes))
        fields, values = decode_rows(rows_between(tree, start, stop))
        return self._alive(fields, values), fields[-1] if stop < self.rows else b""

    def candidates(self) -> int:
        return self.size if self._large.order.count == self.rows else self.rows

    def candidate(self, place: int) -> list[tuple[bytes, ExpiringValue]]:
        if self._large.order.count < self.rows:
            return self.items(place, place + 1)
        rank = self._expired + place
        key = decode_rows(rows_between(self._large.order, rank, rank + 1))[0][0]
        return list(self.get([key[TIME_BYTES:]]).items())

    def _alive(self, fields: list[bytes], values: list[bytes]) -> list[tuple[bytes, ExpiringValue]]:
        return [
            (fields[row], decode_field(stored))
            for row, stored in enumerate(values)
            if not stored[0] or _expiry_in(stored) > self._now
        ]

    def set(self, fields: dict[bytes, ExpiringValue], *, if_absent: bool = False) -> tuple[Edit | None, int]:
        count = len(fields)
        edit, existing = self._edit(fields, if_absent)
        return edit, count - existing

    def remove(self, fields: Collection[bytes]) -> tuple[Edit | None, int]:
        return self._edit(dict.fromkeys(fields, _EXPIRED), False)

    def _edit(self, written: dict[bytes, ExpiringValue], if_absent: bool) -> tuple[Edit | None, int]:
        """Moves the `written` fields into the hash. Returns the edit, and how many existed."""
        check_edited(len(written))
        large = self._large
        expired = decode_rows(rows_between(large.order, 0, min(self._expired, 2 * len(written))))[0]
        others = [key[TIME_BYTES:] for key in expired if key[TIME_BYTES:] not in written]
        rows: list[Splice] = []
        order: dict[bytes, bytes | None] = {}
        existing, is_changed = 0, False
        fields = sorted([*written, *others])
        for index, field in enumerate(fields):
            content, fields[index] = written.pop(field, None), b""
            new = encode_field(content) if content is not None and content[1] > self._now else None
            row, old = find(large.rows, field)
            exists = old is not None and _expiry_in(old) > self._now
            existing += exists
            if new == old or (exists and if_absent):
                continue
            is_changed = is_changed or content is not None
            rows.append(
                (row, row if old is None else row + 1, b"" if new is None else encode_row(field, new))
            )
            if old is not None and old[0]:
                order[old[1 : 1 + TIME_BYTES] + field] = None
            if new is not None and new[0]:
                order[new[1 : 1 + TIME_BYTES] + field] = b""
        return edit_to(large.edited(rows, updates(large.order, order))) if is_changed else None, existing


def encode_field(content: ExpiringValue) -> bytes:
    """Returns the value of a field's row in a large hash."""
    value, expires = content
    return b"\0" + value if expires == NEVER else b"".join([b"\1", expires.to_bytes(TIME_BYTES), value])


def decode_field(stored: bytes) -> ExpiringValue:
    return (stored[1 + TIME_BYTES :], _expiry_in(stored)) if stored[0] else (stored[1:], NEVER)


def _expiry_in(stored: bytes) -> int:
    return int.from_bytes(stored[1 : 1 + TIME_BYTES]) if stored[0] else NEVER
