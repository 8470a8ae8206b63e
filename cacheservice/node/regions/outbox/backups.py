"""A replica's copies of the rows in its primaries' outboxes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cacheservice.node.budgets import text_bytes
from cacheservice.node.operations import Change
from cacheservice.node.region_rows import VALUE, Row
from cacheservice.node.regions.outbox.outbox import Outbox

BACKUP_BYTES: Final = 250
"""Approximate size of a copy, without its key."""


class _Copies:
    """The rows of one primary."""

    def __init__(self) -> None:
        self.tables: dict[str, dict[str, Row]] = {}
        """The rows by key, oldest first: values under "", and removals under their origin."""
        self.acked_below: dict[str, int] = {}
        """By region, the serial below which it needs no row."""


class Backups:
    """The copies by primary. Beyond `max_bytes`, it drops them all, and records a gap for every region."""

    def __init__(self, outbox: Outbox, max_bytes: int) -> None:
        self.size = 0
        self.max_bytes = max_bytes
        self._outbox = outbox
        self._by_primary: dict[str, _Copies] = {}

    def record(self, primary: str, changes: Sequence[Change]) -> None:
        if primary not in self._by_primary:
            self._by_primary[primary] = _Copies()
        tables = self._by_primary[primary].tables
        for change in changes:
            row = change.row
            if row is not None:
                table = tables.setdefault("" if row.kind == VALUE else row.path[0], {})
                before = table.pop(row.name, None)
                if before is None:
                    self.size += _size(row)
                table[row.name] = before if before is not None and before.serial > row.serial else row
        if self.size > self.max_bytes:
            self._by_primary, self.size = {}, 0
            self._outbox.lose(self._outbox.peers)

    def trim(self, primary: str, acked_below: dict[str, int]) -> None:
        """Drops the copies that all regions have. Each has the rows below its serial in `acked_below`."""
        copies = self._by_primary.get(primary)
        if copies is None:
            return
        copies.acked_below = acked_below
        lowest = min(acked_below.values(), default=0)
        for table in copies.tables.values():
            done: list[Row] = []
            for row in table.values():
                if row.serial >= lowest:
                    break
                done.append(row)
            for row in done:
                del table[row.name]
                self.size -= _size(row)

    def primaries(self) -> list[str]:
        return list(self._by_primary)

    def rows_of(self, primary: str) -> list[Row]:
        return [row for table in self._by_primary[primary].tables.values() for row in table.values()]

    def take(self, primary: str, rows: Sequence[Row]) -> list[Row]:
        """Removes the rows, and returns them with the regions that are known to have them."""
        copies = self._by_primary[primary]
        taken: list[Row] = []
        for row in rows:
            del copies.tables["" if row.kind == VALUE else row.path[0]][row.name]
            self.size -= _size(row)
            acked = [region for region, serial in copies.acked_below.items() if row.serial < serial]
            taken.append(row.reissued(row.serial, tuple(sorted({*row.known, *acked}))))
        if not any(copies.tables.values()):
            del self._by_primary[primary]
        return taken


def _size(row: Row) -> int:
    return BACKUP_BYTES + text_bytes(row.name)
