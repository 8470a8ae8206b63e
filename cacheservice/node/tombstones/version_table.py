"""A table of names and versions that is built for small rows, because a node remembers very many."""

from collections.abc import Callable
from heapq import heappop, heappush, heapreplace
from operator import itemgetter
from typing import Final

from mypy_extensions import i64

from cacheservice.node.memory.budgets import Budgets, text_bytes
from cacheservice.node.tombstones.row_log import RowLog

ROW_BYTES: Final = 170
"""Approximate memory of a row without its name's text: a string, and its part of a log that is half used."""
EXPIRATIONS_PER_STEP: Final = 50

_PARTS: Final = 64
"""Number of logs for an account's rows, a power of two. Compacting a single one would hold up the node."""


def _part_of(name: str) -> int:
    name_hash: i64 = hash(name)
    return name_hash >> 32 & _PARTS - 1  # A log uses the lowest bits.


class _Rows:
    """The rows of one account, divided by the hashes of their names."""

    def __init__(self, account: str) -> None:
        self.account = account
        self.count = 0
        self._parts: list[RowLog | None] = [None] * _PARTS
        self._heads: list[int] = []
        """A heap that finds the part with the oldest row. For each part it has `serial * _PARTS + index`,
        with the serial number of the part's oldest row, or of an older one that has since been removed."""

    def parts(self) -> list[RowLog]:
        return [part for part in self._parts if part is not None]

    def find(self, name: str) -> tuple[RowLog | None, i64]:
        """Returns the part and the position of the name's row. The part is None if there is no row."""
        part = self._parts[_part_of(name)]
        position = -1 if part is None else part.find(name)
        return part if position >= 0 else None, position

    def add(self, serial: int, name: str, version: int, time: int) -> None:
        index = _part_of(name)
        part = self._parts[index]
        if part is None:
            part = self._parts[index] = RowLog()
            heappush(self._heads, serial * _PARTS + index)
        part.add(serial, name, version, time)
        self.count += 1

    def oldest(self) -> tuple[RowLog, i64]:
        """Returns the part and the position of the oldest row. There must be one."""
        while True:
            bound = self._heads[0]
            index = bound & _PARTS - 1
            part = self._parts[index]
            if part is None or not part.count:
                heappop(self._heads)
                self._parts[index] = None
                continue
            position = part.oldest()
            head: int = part.serial(position) * _PARTS + index
            if head == bound:
                return part, position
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
        part, position = self._find(name)
        return 0 if part is None else part.version(position)

    def time(self, name: str) -> int | None:
        """Returns when the name's row was put; None if it has none."""
        part, position = self._find(name)
        return None if part is None else part.time(position)

    def serial(self, name: str) -> int:
        """Returns the serial number of the name's row; 0 if it has none."""
        part, position = self._find(name)
        return 0 if part is None else part.serial(position)

    def put(self, name: str, version: int, now: int, account: str) -> None:
        """Adds or replaces a row, as the newest. Call `trim` after the last one."""
        self.remove(name)
        rows = self._by_account.get(account)
        if rows is None:
            rows = self._by_account[account] = _Rows(account)
        self.count += 1
        self.added += 1
        rows.add(self.added, name, version, now)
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
            part, position = rows.find(name)
            if part is not None:
                self._remove(rows, part, position)
                return

    def names(self) -> list[str]:
        """Returns all names, in no particular order."""
        names: list[str] = []
        for part in self._parts():
            part.append_names_to(names)
        return names

    def versions(self) -> list[tuple[str, int]]:
        """Returns all names with their versions, the oldest first."""
        rows = sorted([row for part in self._parts() for row in part.versions()], key=itemgetter(0))
        return [(name, version) for _, name, version in rows]

    def expire(self, now: int) -> bool:
        """Drops a bounded number of expired rows; returns whether there may be more."""
        if now < self._expires_at or self.budget.is_exempt:
            return False
        expires_at, left = now + self._lifetime_ms, EXPIRATIONS_PER_STEP
        for rows in list(self._by_account.values()):
            while rows.count:
                part, position = rows.oldest()
                ends = part.time(position) + self._lifetime_ms
                if now < ends:
                    expires_at = min(expires_at, ends)
                    break
                if not left:
                    return True
                left -= 1
                self._evict(rows.account)
        self._expires_at = expires_at
        return False

    def _parts(self) -> list[RowLog]:
        return [part for rows in self._by_account.values() for part in rows.parts()]

    def _find(self, name: str) -> tuple[RowLog | None, i64]:
        for rows in self._by_account.values():
            part, position = rows.find(name)
            if part is not None:
                return part, position
        return None, 0

    def _evict(self, account: str) -> bool:
        rows = self._by_account[account]
        part, position = rows.oldest()
        name, version, time = part.name(position), part.version(position), part.time(position)
        self.last_dropped = part.serial(position)
        self._remove(rows, part, position)
        if self._on_drop is not None:
            self._on_drop(name, version, time)
        return True

    def _remove(self, rows: _Rows, part: RowLog, position: i64) -> None:
        size = ROW_BYTES + text_bytes(part.name(position))
        part.remove(position)
        rows.count -= 1
        if not rows.count:
            del self._by_account[rows.account]
        self.count -= 1
        self.budget.charge(rows.account, -size)
