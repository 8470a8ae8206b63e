"""A replica's copies of the records in its primaries' outboxes."""

from collections.abc import Sequence
from typing import Final

from cacheservice.node.changes import Change
from cacheservice.node.memory.budgets import text_bytes
from cacheservice.node.outbox_records import VALUE, OutboxRecord
from cacheservice.node.regions.outbox.outbox import Outbox

BACKUP_BYTES: Final = 250
"""Approximate size of a copy, without its key."""


class _Copies:
    """The records of one primary."""

    def __init__(self) -> None:
        self.tables: dict[str, dict[str, OutboxRecord]] = {}
        """The records by key, oldest first: values under "", and removals under their origin."""
        self.acked_below: dict[str, int] = {}
        """By region, the serial below which it needs no record."""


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
            record = change.outbox_record
            if record is not None:
                table = tables.setdefault("" if record.kind == VALUE else record.path[0], {})
                before = table.pop(record.name, None)
                if before is None:
                    self.size += _size(record)
                table[record.name] = (
                    before if before is not None and before.serial > record.serial else record
                )
        if self.size > self.max_bytes:
            self._by_primary, self.size = {}, 0
            self._outbox.lose(self._outbox.peers)

    def trim(self, primary: str, acked_below: dict[str, int]) -> None:
        """Drops the copies that all regions have. `acked_below` has each region's first missing serial."""
        copies = self._by_primary.get(primary)
        if copies is None:
            return
        copies.acked_below = acked_below
        lowest = min(acked_below.values(), default=0)
        for table in copies.tables.values():
            done: list[OutboxRecord] = []
            for record in table.values():
                if record.serial >= lowest:
                    break
                done.append(record)
            for record in done:
                del table[record.name]
                self.size -= _size(record)

    def primaries(self) -> list[str]:
        return list(self._by_primary)

    def records_of(self, primary: str) -> list[OutboxRecord]:
        return [record for table in self._by_primary[primary].tables.values() for record in table.values()]

    def take(self, primary: str, records: Sequence[OutboxRecord]) -> list[OutboxRecord]:
        """Removes the records, and returns them with the regions that are known to have them."""
        copies = self._by_primary[primary]
        taken: list[OutboxRecord] = []
        for record in records:
            del copies.tables["" if record.kind == VALUE else record.path[0]][record.name]
            self.size -= _size(record)
            acked = [region for region, serial in copies.acked_below.items() if record.serial < serial]
            taken.append(record.reissued(record.serial, tuple(sorted({*record.known, *acked}))))
        if not any(copies.tables.values()):
            del self._by_primary[primary]
        return taken


def _size(record: OutboxRecord) -> int:
    return BACKUP_BYTES + text_bytes(record.name)
