"""Turns the change stream into invalidations, and holds them until their transactions are visible. No I/O."""

from collections.abc import Container, Mapping
from typing import Final, NamedTuple

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres import pgoutput
from cacheservice.tools.follow.transactions import MAX_BYTES, Transaction

_MAX_HELD_BYTES: Final = MAX_BYTES // 4
_MESSAGE_BYTES: Final = 128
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


class Commit(Transaction):
    def __init__(self, lsn: int, xid: int) -> None:
        super().__init__()
        self.lsn = lsn
        self.xid = xid
        self.held: dict[int, list[tuple[pgoutput.Relation, bytes]] | None] = {}
        """Messages by the OID of an unknown table, which may be a new partition; None if too many."""
        self.held_bytes = 0

    @property
    def size(self) -> int:
        return super().size + self.held_bytes

    def hold(self, oid: int, relation: pgoutput.Relation, message: bytes) -> None:
        messages = self.held.setdefault(oid, [])
        if messages is None or self.held_bytes + len(message) > _MAX_HELD_BYTES:
            self.held[oid] = None
        else:
            messages.append((relation, message))
            self.held_bytes += _MESSAGE_BYTES + len(message)


class Backlog:
    """The transactions that were received, and not yet taken."""

    def __init__(self, start: int) -> None:
        self.tables: Mapping[int, list[Table]] = {}
        """Mappings by the OID of a table, or of one of its partitions or children."""
        self.columns: dict[Table, set[str]] = {}
        """The mapped columns whose values can be spelled."""
        self.skipped: Container[Table] = ()
        self.committed: list[Commit] = []
        self._open: Commit | None = None
        self._unmapped: set[int] = set()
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
            self._open = Commit(*pgoutput.parse_begin(message))
            return
        transaction = self._open
        assert transaction is not None
        if kind == b"R":
            self._relations[pgoutput.parse_oid(message)] = pgoutput.parse_relation(message)
        elif kind in b"IUDT":
            for oid in pgoutput.parse_truncate(message) if kind == b"T" else [pgoutput.parse_oid(message)]:
                if oid in self.tables:
                    self._change(transaction, oid, self._relations[oid], message)
                elif oid not in self._unmapped:
                    transaction.hold(oid, self._relations[oid], message)
        elif kind == b"C":
            self.committed.append(transaction)
            self._size += transaction.size
            self._open = None

    def redefine(self, table: Table, *, is_gradual: bool = False) -> None:
        """Distrusts what was received under the table's old definition, which may have lacked a partition."""
        for transaction in filter(None, [*self.committed, self._open]):
            if is_gradual:
                transaction.gradual_flushes[table] = "schema_change"
            else:
                transaction.flush(table, "schema_change")

    def take_visible(self, snapshot: Snapshot) -> list[Commit]:
        """Removes and returns the transactions that the snapshot sees."""
        visible = [each for each in self.committed if snapshot.sees(each.xid)]
        self.committed = [each for each in self.committed if not snapshot.sees(each.xid)]
        self._size = sum(each.size for each in self.committed)
        return visible

    def release_held(self, transaction: Commit) -> None:
        """Call it once `tables` stems from a catalog that sees the transaction."""
        for oid, messages in transaction.held.items():
            if oid not in self.tables:
                self._unmapped.add(oid)
            elif messages is None:
                for table in self.tables[oid]:
                    transaction.flush(table, "large_transaction")
            else:
                for relation, message in messages:
                    self._change(transaction, oid, relation, message)

    def _change(self, transaction: Commit, oid: int, relation: pgoutput.Relation, message: bytes) -> None:
        for table in self.tables[oid]:
            if message.startswith(b"T"):
                transaction.flush(table, "truncate")
            elif table in self.skipped:
                transaction.flush(table, "overload")
            elif table not in transaction.flushes:
                transaction.add(table, pgoutput.parse_rows(message, relation, self.columns[table]))
