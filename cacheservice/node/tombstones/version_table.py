"""A table of names and versions that is built for small rows, because a node remembers very many."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush, heapreplace, merge
from itertools import islice
from operator import itemgetter
from typing import Final

from mypy_extensions import i64

from cacheservice.node.memory.budgets import Budgets, text_bytes

ROW_BYTES: Final = 170
"""Approximate memory of a row without its name: a slot of a dict, a string and one integer."""
EXPIRATIONS_PER_STEP: Final = 50

_VERSION_BITS: Final = 64
_TIME_BITS: Final = 44
_SERIAL_SHIFT: Final = _VERSION_BITS + _TIME_BITS
_VERSION_MASK: Final = (1 << _VERSION_BITS) - 1
_TIME_MASK: Final = (1 << _TIME_BITS) - 1
_BATCH_PART: Final = 64
_PARTS: Final = 64
"""Number of dicts for an account's rows, a power of two. Resizing a single one would take up to 15 ms."""


def _part_of(name: str) -> int:
    name_hash: i64 = hash(name)
    return name_hash >> 32 & _PARTS - 1  # A dict uses the lowest bits.


class _Part:
    """Rows by name, the oldest first. Each integer has a serial number, a time and a version."""

    def __init__(self) -> None:
        self.by_name: dict[str, int] = {}
        self._oldest: list[tuple[str, int]] = []
        """The next candidates for `oldest`, in reverse. A dict is slow to find its first row after removals,
        and an OrderedDict takes twice the memory."""
        self._most = 0

    def oldest(self) -> tuple[str, int]:
        """Returns the oldest name and its row. There must be one."""
        while True:
            if not self._oldest:
                count = len(self.by_name)
                self._most = max(self._most, count)
                if count < self._most // 4:  # Removals do not shrink a dict.
                    self.by_name, self._most = dict(self.by_name.items()), count
                self._oldest = list(islice(self.by_name.items(), 1 + count // _BATCH_PART))
                self._oldest.reverse()
            name, row = self._oldest[-1]
            if self.by_name.get(name, 0) == row:
                return name, row
            self._oldest.pop()


class _Rows:
    """The rows of one account, divided by the hashes of their names."""

    def __init__(self, account: str) -> None:
        self.account = account
        self.count = 0
        self.parts: dict[int, _Part] = {}
        self._heads: list[int] = []
        """A heap that finds the part with the oldest row. For each part it has `row * _PARTS + index`, where
        `row` is the part's oldest row, or an older one that has since been removed."""

    def get(self, name: str) -> int:
        """Returns the name's row, or 0."""
        part = self.parts.get(_part_of(name))
        return 0 if part is None else part.by_name.get(name, 0)

    def add(self, name: str, row: int) -> None:
        index = _part_of(name)
        part = self.parts.get(index)
        if part is None:
            part = self.parts[index] = _Part()
            heappush(self._heads, row * _PARTS + index)
        part.by_name[name] = row
        self.count += 1

    def remove(self, name: str) -> None:
        del self.parts[_part_of(name)].by_name[name]
        self.count -= 1

    def oldest(self) -> tuple[str, int]:
        """Returns the oldest name and its row. There must be one."""
        while True:
            bound = self._heads[0]
            index = bound & _PARTS - 1
            part = self.parts[index]
            if not part.by_name:
                heappop(self._heads)
                del self.parts[index]
                continue
            name, row = part.oldest()
            head = row * _PARTS + index
            if head == bound:
                return name, row
            heapreplace(self._heads, head)


class VersionTable:
    """Remembers a version for each name, until `Budgets.trim` evicts it or `expire` finds it too old.

    A row is too old `lifetime_ms` after it was put.

    Times are readings of `Clock.now_ms`, and none is before `now`. `on_drop` gets the name, version and time
    of each row that has expired or was evicted.
    """

    def __init__(
        self,
        budgets: Budgets,
        resource: str,
        now: int,
        lifetime_ms: int,
        on_drop: Callable[[str, int, int], None] | None = None,
    ) -> None:
        self.count = 0
        self.added = 0
        """Number of rows that have ever been put, and so the *serial number* of the latest."""
        self.last_dropped = 0
        """The serial number of the row that `on_drop` has got last."""
        self.budget = budgets.add_table(resource, self._evict)
        self._budgets = budgets
        self._began = now
        self._lifetime_ms = lifetime_ms
        self._on_drop = on_drop
        self._by_account: dict[str, _Rows] = {}
        self._uncharged = 0
        self._uncharged_account = ""
        """The bytes of the latest rows, and their account. `trim` charges them at once, which is faster."""
        self._expires_at = now
        """No row expires before this time."""

    def version(self, name: str) -> int:
        """Returns the name's version; 0 if it has no row."""
        row = self._row(name)
        return row & _VERSION_MASK if row else 0

    def time(self, name: str) -> int | None:
        """Returns when the name's row was put; None if it has none."""
        row = self._row(name)
        return self._time_in(row) if row else None

    def serial(self, name: str) -> int:
        """Returns the serial number of the name's row; 0 if it has none."""
        return self._row(name) >> _SERIAL_SHIFT

    def put(self, name: str, version: int, now: int, account: str) -> None:
        """Adds or replaces a row, as the newest. Call `trim` after the last one."""
        self.remove(name)
        rows = self._by_account.get(account)
        if rows is None:
            rows = self._by_account[account] = _Rows(account)
        self.count += 1
        self.added += 1
        rows.add(name, (self.added << _TIME_BITS | now - self._began) << _VERSION_BITS | version)
        if account != self._uncharged_account:
            self._charge()
            self._uncharged_account = account
        self._uncharged += ROW_BYTES + text_bytes(name)

    def trim(self) -> None:
        """Charges the new rows to their accounts, and evicts rows, perhaps of other tables, to make room."""
        self._charge()
        self._budgets.trim(self.budget)

    def _charge(self) -> None:
        self.budget.charge(self._uncharged_account, self._uncharged)
        self._uncharged = 0

    def remove(self, name: str) -> None:
        """Removes the row, if there is one."""
        for rows in self._by_account.values():
            if rows.get(name):
                self._remove(rows, name)
                return

    def names(self) -> list[str]:
        """Returns all names, in no particular order."""
        names: list[str] = []
        for rows in self._by_account.values():
            for part in rows.parts.values():
                names.extend(part.by_name)
        return names

    def latest(self, count: int) -> list[tuple[str, int]]:
        """Returns the names and versions that were put last, the oldest first."""
        parts = [part for rows in self._by_account.values() for part in rows.parts.values()]
        newest = merge(*[reversed(part.by_name.items()) for part in parts], key=itemgetter(1), reverse=True)
        return [(name, row & _VERSION_MASK) for name, row in islice(newest, count)][::-1]

    def expire(self, now: int) -> bool:
        """Drops a bounded number of expired rows; returns whether there may be more."""
        if now < self._expires_at or self.budget.is_exempt:
            return False
        expires_at, left = now + self._lifetime_ms, EXPIRATIONS_PER_STEP
        for rows in list(self._by_account.values()):
            while rows.count:
                ends = self._time_in(rows.oldest()[1]) + self._lifetime_ms
                if now < ends:
                    expires_at = min(expires_at, ends)
                    break
                if not left:
                    return True
                left -= 1
                self._evict(rows.account)
        self._expires_at = expires_at
        return False

    def _row(self, name: str) -> int:
        for rows in self._by_account.values():
            row = rows.get(name)
            if row:
                return row
        return 0

    def _time_in(self, row: int) -> int:
        return self._began + (row >> _VERSION_BITS & _TIME_MASK)

    def _evict(self, account: str) -> bool:
        rows = self._by_account[account]
        name, row = rows.oldest()
        self._remove(rows, name)
        self.last_dropped = row >> _SERIAL_SHIFT
        if self._on_drop is not None:
            self._on_drop(name, row & _VERSION_MASK, self._time_in(row))
        return True

    def _remove(self, rows: _Rows, name: str) -> None:
        rows.remove(name)
        if not rows.count:
            del self._by_account[rows.account]
        self.count -= 1
        self.budget.charge(rows.account, -ROW_BYTES - text_bytes(name))
