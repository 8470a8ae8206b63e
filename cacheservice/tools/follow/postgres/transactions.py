"""Turns the change stream into invalidations, and holds them until their transactions are visible. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres import pgoutput

MAX_BYTES: Final = 16 * 1024 * 1024
"""Budget of one transaction, and of the committed ones together."""
_TRANSACTION_BYTES: Final = 1024
_KEY_BYTES: Final = 128
_TAG_BYTES: Final = 1024
"""More than a tag's memory here, because every node keeps a range tombstone for it."""
_XIDS: Final = 2**32


class Snapshot(NamedTuple):
    """A value of pg_current_snapshot(), reduced to the 32-bit transaction ids of the stream."""

    xmax: int
    running: frozenset[int]

    @classmethod
    def parse(cls, text: str) -> Snapshot:
        xmin, xmax, running = text.split(":")
        xids = frozenset(int(xid) % _XIDS for xid in running.split(",") if xid)
        return cls(max(int(xmin), int(xmax)) % _XIDS, xids)

    def sees(self, xid: int) -> bool:
        """Like pg_visible_in_snapshot. Ids wrap around, and those in use are less than 2**31 apart."""
        return (xid - self.xmax) % _XIDS >= _XIDS // 2 and xid not in self.running


@dataclass(slots=True)
class Names:
    """Keys and tags to invalidate."""

    keys: set[str] = field(default_factory=set)
    tags: set[str] = field(default_factory=set)
    size: int = 0

    def add(self, name: str, *, is_tag: bool) -> None:
        names = self.tags if is_tag else self.keys
        if name not in names:
            names.add(name)
            self.size += _TAG_BYTES if is_tag else _KEY_BYTES + len(name) * (1 if name.isascii() else 4)


class Transaction:
    """What one transaction invalidates."""

    def __init__(self, lsn: int, xid: int) -> None:
        self.lsn = lsn
        self.xid = xid
        self.names: defaultdict[Table, Names] = defaultdict(Names)
        self.flushes: dict[Table, str] = {}
        """Tables of which all entries are invalidated, each with the reason."""

    @property
    def size(self) -> int:
        return _TRANSACTION_BYTES + sum(names.size for names in self.names.values())

    def add(self, table: Table, rows: list[pgoutput.Row]) -> None:
        try:
            for template in table.templates:
                for row in rows:
                    for name in template.render(row, table.null):
                        self.names[table].add(name, is_tag=template.is_tag)
        except KeyError:
            self.flush(table, "missing_value")
        if self.size > MAX_BYTES:
            self.flush(max(self.names, key=lambda each: self.names[each].size), "large_transaction")

    def flush(self, table: Table, reason: str) -> None:
        self.flushes[table] = reason
        self.names.pop(table, None)


class Backlog:
    """The transactions that were received, and not yet taken."""

    def __init__(self, start: int) -> None:
        self.tables: Mapping[int, list[Table]] = {}
        """Mappings by the OID of a table, or of one of its partitions or children."""
        self.committed: list[Transaction] = []
        self._open: Transaction | None = None
        self._relations: dict[int, pgoutput.Relation] = {}
        self._received = start
        self._size = 0

    @property
    def is_full(self) -> bool:
        return self._size > MAX_BYTES

    @property
    def position(self) -> int:
        """The LSN before which every commit has been taken."""
        oldest = self.committed[0] if self.committed else self._open
        return oldest.lsn if oldest else self._received

    def advance(self, lsn: int) -> None:
        """Notes how far the server has sent its WAL, most of which may concern no published table."""
        if self._open is None:
            self._received = max(self._received, lsn)

    def receive(self, message: bytes) -> None:
        kind = message[:1]
        if kind == b"B":
            self._open = Transaction(*pgoutput.parse_begin(message))
            return
        transaction = self._open
        assert transaction is not None
        if kind in b"IUD":
            oid = pgoutput.parse_oid(message)
            for table in self.tables.get(oid, ()):
                if table not in transaction.flushes:
                    transaction.add(table, pgoutput.parse_rows(message, self._relations[oid], table.columns))
        elif kind == b"R":
            self._relations[pgoutput.parse_oid(message)] = pgoutput.parse_relation(message)
        elif kind == b"T":
            for oid in pgoutput.parse_truncate(message):
                for table in self.tables.get(oid, ()):
                    transaction.flush(table, "truncate")
        elif kind == b"C":
            self.committed.append(transaction)
            self._size += transaction.size
            self._open = None

    def redefine(self, table: Table) -> None:
        """Distrusts what was received under the table's old definition, which may have lacked a partition."""
        for transaction in filter(None, [*self.committed, self._open]):
            transaction.flush(table, "schema_change")

    def take_visible(self, snapshot: Snapshot) -> list[Transaction]:
        """Removes and returns the transactions that the snapshot sees."""
        visible = [each for each in self.committed if snapshot.sees(each.xid)]
        self.committed = [each for each in self.committed if not snapshot.sees(each.xid)]
        self._size = sum(each.size for each in self.committed)
        return visible
