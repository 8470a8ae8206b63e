"""Turns the binary log into invalidations, and holds them until their transactions are visible."""

import logging
import re
import time
from collections.abc import Callable, Container, Iterable, Iterator
from functools import lru_cache, partial
from struct import unpack_from
from typing import Final, NamedTuple

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.mysql import events, statements
from cacheservice.tools.follow.mysql.catalog import Catalog, name_of
from cacheservice.tools.follow.mysql.columns import compare
from cacheservice.tools.follow.mysql.database import position_of
from cacheservice.tools.follow.mysql.namesakes import Namesakes
from cacheservice.tools.follow.mysql.reach import Index, Reach, Unseen
from cacheservice.tools.follow.mysql.rows import Image, Layout
from cacheservice.tools.follow.mysql.statements import Effect, Name, Write
from cacheservice.tools.follow.source import CannotFollow
from cacheservice.tools.follow.transactions import MAX_BYTES, Transaction

_CHECKSUM_BYTES: Final = 4
_STANDALONE: Final = 1
"""The flag of a MariaDB GTID for a statement without a COMMIT."""
_XA_END: Final = re.compile(r"xa (commit|rollback) x '(\w*)' , x '(\w*)'")
_DEFINES: Final = re.compile(r"(create|alter|drop|rename|grant|revoke|set) (?!temporary )")
_UNDEFINES: Final = re.compile(r"(create or replace|alter|drop|rename) (?!user |role )")
_KEEPS_PROGRAMS: Final = re.compile(r"drop index |alter table (?!.* rename (?!column |index |key ))")
_MAX_LOGGED: Final = 1_000
_RECHECK_SECONDS: Final = 5.0
_STATEMENT_BYTES: Final = 512

_log = logging.getLogger(__name__)


class _Statement(NamedTuple):
    """A logged write that was judged by definitions from before it; see `Backlog.recheck`."""

    write: Write
    schema: str
    text: str
    flushed: set[Name] | None
    """The mapped tables that it has flushed; None for all."""


class Commit(Transaction):
    def __init__(self, start: int, gtid: str, *, is_standalone: bool) -> None:
        super().__init__()
        self.start = self.end = start
        self.gtid = gtid
        self.is_standalone = is_standalone
        self.xid: events.Xid | None = None
        """That of the prepared XA transaction that it commits."""
        self.is_migration = False
        self.changes_catalog = False
        """Whether it is a migration that concerns the mapped tables."""
        self.stale: list[Table] = []
        """The tables whose definitions it may have changed."""
        self.changes_roster = False
        """Whether a table of a tenant may have appeared or gone."""
        self.altered: list[Table] = []
        """The tables whose columns are compared with the next catalog."""
        self.unmapped: set[Name] = set()
        """The tables that it has changed, which were not followed then but have the name of a tenant's."""
        self.is_strict = False
        self.to_recheck: list[_Statement] = []

    def add_to_recheck(self, statement: _Statement) -> None:
        self.to_recheck.append(statement)
        self._size += _STATEMENT_BYTES + len(statement.text) * (1 if statement.text.isascii() else 4)


class Backlog:
    """The transactions that were received, and not yet taken."""

    def __init__(
        self,
        file: str,
        offset: int,
        catalog: Catalog,
        catalog_position: int,
        namesakes: Namesakes,
        read_reach: Callable[[], Reach],
        *,
        is_mariadb: bool,
    ) -> None:
        self.catalog = catalog
        self.catalog_position = catalog_position
        """The catalog may already show any statement before it."""
        self.skipped: Container[Table] = ()
        self.committed: list[Commit] = []
        self._file = position_of(file, 0)
        self._received = self._file + offset
        self._namesakes = namesakes
        self._read_reach = read_reach
        self._reach: Reach | None = None
        """Read when a statement needs it, and kept at most until the next migration."""
        self._reach_position = 0
        """The log position of the latest `Reach` that a statement has relied on."""
        self._unchecked: Commit | None = None
        """The taken statements that await `recheck`, as one transaction that starts with the earliest."""
        self._rechecks_at = 0.0
        self._has_checksums = False
        self._open: Commit | None = None
        self._prepared: dict[events.Xid, Commit] = {}
        self._table_maps: dict[bytes, tuple[Name, bytes]] = {}
        self._packed: Iterator[bytes] = iter(())
        self._layout = lru_cache(1_024)(partial(Layout, is_mariadb=is_mariadb))
        self._logged: set[str] = set()
        self._size = 0

    @property
    def is_full(self) -> bool:
        """Also true behind a migration, whose successors need the new catalog."""
        return self._size > MAX_BYTES or (bool(self.committed) and self.committed[-1].is_migration)

    @property
    def position(self) -> int:
        """The position before which every commit has been taken."""
        oldest = self.committed[0] if self.committed else self._open
        return oldest.start if oldest else self._received

    @property
    def final_position(self) -> int:
        return min(self.position, self._unchecked.start) if self._unchecked else self.position

    def receive(self, read: Callable[[], bytes | None]) -> bool:
        """Handles one event, if there is any."""
        if packed := next(self._packed, None):
            self._handle(packed)
            return True
        if (event := read()) is None:
            return False
        if event[4] == events.FORMAT:
            self._has_checksums = bool(event[-_CHECKSUM_BYTES - 1])
        if self._has_checksums:
            event = event[:-_CHECKSUM_BYTES]
        if event[4] == events.ROTATE:
            self._file = position_of(event[events.HEADER_BYTES + 8 :].decode(), 0)
        elif event[4] not in events.HEARTBEATS:
            start = self._received
            self._received = max(start, self._file + unpack_from("<I", event, 13)[0])
            if event[4] in (events.GTID, events.TAGGED_GTID, events.MARIADB_GTID):
                self._begin(event, start)
            elif event[4] != events.FORMAT:
                self._handle(event)
        return True

    def take(self, is_visible: Callable[[Commit], bool]) -> list[Commit]:
        visible = [each for each in self.committed if is_visible(each)]
        self.committed = [each for each in self.committed if not is_visible(each)]
        self._size = sum(each.size for each in self.committed)
        for commit in visible:
            for statement in commit.to_recheck:
                self._unchecked = self._unchecked or Commit(commit.start, "", is_standalone=True)
                self._unchecked.start = min(self._unchecked.start, commit.start)
                self._unchecked.add_to_recheck(statement)
        return visible

    def recheck(self) -> Transaction:
        """Judges the taken statements by the present definitions if that is due, and returns further flushes.

        The log does not show what is defined with sql_log_bin = 0, as by a restored dump. Reading all
        definitions for each statement would burden the server, so those of some seconds share one reading.
        """
        unchecked = self._unchecked
        if not unchecked or (time.monotonic() < self._rechecks_at and unchecked.size <= MAX_BYTES):
            return Transaction()
        self._unchecked, self._reach = None, self._read_reach()
        self._rechecks_at, self._reach_position = time.monotonic() + _RECHECK_SECONDS, self._reach.position
        for statement in unchecked.to_recheck:
            self._flush_reached(unchecked, self._reach, statement)
        return unchecked

    def replace_catalog(self, catalog: Catalog, position: int, taken: list[Commit]) -> None:
        """Takes a catalog that shows the taken migrations, and adds their flushes."""
        for table in self.catalog.columns.keys() ^ catalog.columns.keys():
            taken[-1].flush(table, "schema_change")
        for table in catalog.columns.keys() - self.catalog.columns.keys():
            for commit in filter(None, [*self.committed, self._open, *self._prepared.values()]):
                if name_of(table) in commit.unmapped:
                    commit.flush(table, "schema_change")
        for commit in taken:
            for table in commit.altered:
                old, new = self.catalog.definitions.get(table, {}), catalog.definitions.get(table, {})
                level = compare(old, new, is_strict=commit.is_strict)
                if level == statements.CHANGES_ROWS:
                    commit.flush(table, "schema_change")
                elif level or commit.end <= self.catalog_position:  # Then the old columns are unknown.
                    commit.gradual_flushes[table] = "column_change"
        self.catalog, self.catalog_position = catalog, position

    def _begin(self, event: bytes, start: int) -> None:
        if self._open:  # Its last event was not understood.
            self._commit(self._open)
        if event[4] == events.MARIADB_GTID:
            number, domain, flags = unpack_from("<QIB", event, events.HEADER_BYTES)
            gtid = f"{domain}-{unpack_from('<I', event, 5)[0]}-{number}"
            self._open = Commit(start, gtid, is_standalone=bool(flags & _STANDALONE))
        else:
            self._open = Commit(start, events.parse_gtid(event), is_standalone=True)

    def _commit(self, transaction: Commit) -> None:
        transaction.end = self._received
        self.committed.append(transaction)
        self._size += transaction.size
        self._open = None
        self._table_maps.clear()

    def _handle(self, event: bytes) -> None:
        kind = event[4]
        if kind in events.HARMLESS:
            return
        if kind == events.ANONYMOUS_GTID:
            raise CannotFollow("a transaction has no GTID; gtid_mode must be ON")
        transaction = self._open or Commit(self._received - 1, "", is_standalone=True)
        if kind == events.TABLE_MAP:
            schema, table = events.parse_table_name(event)
            # Without the time and the position, so that it repeats.
            table_map = bytes(4) + event[4:5] + bytes(14) + event[events.HEADER_BYTES :]
            name = schema.lower(), table.lower()
            self._table_maps[events.table_id(event)] = name, table_map
            if name not in self.catalog.tables and self._namesakes.concerns(name):
                transaction.unmapped.add(name)
                transaction.changes_roster |= self._namesakes.note_write(schema, table)
        elif kind in events.ROWS and events.table_id(event) in self._table_maps:
            self._change_rows(transaction, event, *self._table_maps[events.table_id(event)])
        elif kind == events.XID:
            self._commit(transaction)
        elif kind in events.QUERIES:
            self._query(transaction, *events.parse_query(event))
        elif kind == events.PAYLOAD:
            self._packed = events.unpack_payload(event)
        elif kind == events.XA_PREPARE:
            self._prepare(transaction, *events.parse_xa_prepare(event))
        else:
            self._give_up(transaction, self.catalog.columns, f"an event of type {kind}")
            if transaction.is_standalone:
                self._commit(transaction)

    def _change_rows(self, transaction: Commit, event: bytes, name: Name, table_map: bytes) -> None:
        catalog, kind = self.catalog, event[4]
        keys = catalog.children.get(name, ())
        if keys and (kind in events.DELETES or (kind in events.UPDATES and name in catalog.versioned)):
            _flush(transaction, catalog.cascade(name, None), "cascade")
        watched = {column for key in keys for column in key.referenced} if kind in events.UPDATES else set()
        _flush(
            transaction, (each for each in catalog.tables.get(name, ()) if each in self.skipped), "overload"
        )
        tables = [table for table in catalog.tables.get(name, ()) if table not in transaction.flushes]
        if not tables and not watched:
            return
        mapped = frozenset(column.lower() for table in tables for column in catalog.columns[table])
        try:
            layout = self._layout(table_map, mapped | watched)
            changes = layout.images(event)
        except Exception as error:  # The library raises all kinds.
            self._give_up(transaction, tables, f"rows of {'.'.join(name)} ({type(error).__name__})")
            _flush(transaction, tables, "unknown_event")
            changes, tables = [], []
        for table in tables:
            rows = [layout.to_row(image, catalog.columns[table]) for each in changes for image in each]
            transaction.add(table, rows or [{}])
        if not changes:
            changed = frozenset(watched)
        else:
            changed = frozenset(
                each for images in changes if images[1:] for each in _changed(images, watched)
            )
        if changed:
            _flush(transaction, catalog.cascade(name, changed), "cascade")

    def _query(self, transaction: Commit, schema: str, statement: str, mode: int | None) -> None:
        words = "begin" if statement == "BEGIN" else statements.words_of(statement)
        if words == "begin" or words.startswith("xa start "):
            transaction.is_standalone = False
            return
        if words in ("commit", "rollback"):  # A rollback is logged if MyISAM keeps its changes.
            transaction.is_standalone = True
        elif match := _XA_END.match(words):
            xid = bytes.fromhex(match[2]), bytes.fromhex(match[3])
            prepared = self._prepared.pop(xid, None)
            if match[1] == "commit" and prepared:
                transaction.take_over(prepared)
                transaction.to_recheck, transaction.unmapped = prepared.to_recheck, prepared.unmapped
                transaction.changes_roster |= prepared.changes_roster
            elif match[1] == "commit":
                self._give_up(transaction, self.catalog.columns, "the commit of an earlier XA transaction")
            transaction.xid, transaction.is_standalone = xid, True
        else:
            self._statement(transaction, schema, statement, words, mode)
        if transaction.is_standalone:
            self._commit(transaction)

    def _statement(
        self, transaction: Commit, schema: str, statement: str, words: str, mode: int | None
    ) -> None:
        is_unclear, verb = statements.has_unclear_quotes(statement, mode), words.partition(" ")[0].upper()
        transaction.is_strict = bool((mode or 0) & statements.STRICT)
        if write := statements.write_of(statement, words, schema, is_unclear=is_unclear):
            self._write(transaction, write, schema, statement)
            if verb != "CREATE":
                return
        effect = statements.effect_of(words, schema, is_unclear=is_unclear)
        if effect is statements.UNKNOWN:
            what = f"a statement with {verb[:32]}" if verb else "a very long statement"
            self._give_up(transaction, self.catalog.columns, what)
            self._flush_named(transaction, Index(self.catalog.tables).find(schema, statement))
            if transaction.is_standalone:
                transaction.changes_catalog = transaction.changes_roster = True
                transaction.stale += self.catalog.columns
        elif verb == "GRANT":
            transaction.changes_catalog = transaction.changes_roster = True
            transaction.stale += self.catalog.unstreamed
        else:
            self._migrate(transaction, effect)
        if transaction.changes_catalog or _DEFINES.match(words):
            transaction.is_migration, self._reach = True, None
            if _UNDEFINES.match(words) and self._precedes_reading(words):
                # It may have removed a trigger or the like before the follower looked.
                self._give_up(transaction, self.catalog.columns, "a statement just before a migration")

    def _precedes_reading(self, migration: str) -> bool:
        """Whether an earlier statement was judged, or will be rechecked, by definitions from after it."""
        if self._received <= self._reach_position:
            return True
        waiting = (self._unchecked, *self.committed, *self._prepared.values())
        return any(each and each.to_recheck for each in waiting) and not _KEEPS_PROGRAMS.match(migration)

    def _write(self, transaction: Commit, write: Write, schema: str, statement: str) -> None:
        named = [write.table] if write.table else Index(self.catalog.tables).find(schema, write.among)
        self._flush_named(transaction, named)
        # A new reading lies past the whole transaction, so a large one keeps no further statements.
        if not self._reach or (self._reach.position < self._received and transaction.size > MAX_BYTES // 2):
            self._reach = self._read_reach()
        judged = self._flush_reached(transaction, self._reach, _Statement(write, schema, statement, set()))
        if judged.flushed is not None:
            self._reach_position = self._reach.position
        if self._reach.position < self._received:
            transaction.add_to_recheck(judged)

    def _flush_reached(self, transaction: Commit, reach: Reach, statement: _Statement) -> _Statement:
        """Flushes what the statement reaches, and has not flushed yet. Returns it with a new `flushed`."""
        write, schema, text, flushed = statement
        if flushed is None:
            return statement
        try:
            reached = reach.changed_by(write, schema, text) & self.catalog.tables.keys()
        except Unseen as error:
            self._give_up(transaction, self.catalog.columns, f"a statement ({error})")
            return statement._replace(flushed=None)
        self._flush_named(transaction, reached - flushed)
        return statement._replace(flushed=reached)

    def _flush_named(self, transaction: Commit, names: Iterable[Name]) -> None:
        for name in names:
            _flush(transaction, self.catalog.tables.get(name, ()), "unknown_event")

    def _migrate(self, transaction: Commit, effect: Effect) -> None:
        if not effect.tables:
            return
        catalog = self.catalog
        tables = [table for table in catalog.columns if effect.covers(name_of(table))]
        parents = [name for name in catalog.children if effect.covers(name)]
        if any(map(self._namesakes.concerns, effect.tables)):
            transaction.changes_catalog = transaction.changes_roster = True
            self._namesakes.note_migration(effect)
        transaction.changes_catalog |= bool(tables or parents)
        transaction.stale += [*tables, *catalog.descendants(set(parents))] if parents else tables
        for table in tables:
            if name_of(table) in effect.swapped:
                transaction.gradual_flushes[table] = "schema_change"
            elif effect.level >= statements.CHANGES_ROWS:
                transaction.flush(
                    table, "truncate" if effect.level == statements.TRUNCATES else "schema_change"
                )
            elif effect.level >= statements.REDEFINES_COLUMNS:
                transaction.altered.append(table)
                if effect.level == statements.CHANGES_COLUMNS:
                    transaction.gradual_flushes[table] = "column_change"
        # The rows before it were read with a catalog that may already have lacked a foreign key.
        if effect.level and not catalog.logs_cascades and self._received <= self.catalog_position:
            for name in parents:
                columns = frozenset(each for key in catalog.children[name] for each in key.referenced)
                tables += catalog.cascade(name, None) | catalog.cascade(name, columns)
            transaction.gradual_flushes = dict.fromkeys(tables, "gap") | transaction.gradual_flushes

    def _prepare(self, transaction: Commit, is_commit: bool, xid: events.Xid) -> None:
        if is_commit:
            self._commit(transaction)
            return
        if sum(each.size for each in self._prepared.values()) > MAX_BYTES:
            self._prepared.clear()  # Their commits will flush.
        self._prepared[xid] = transaction
        self._open = None

    def _give_up(self, transaction: Commit, tables: Iterable[Table], what: str) -> None:
        transaction.gradual_flushes |= dict.fromkeys(tables, "unknown_event")
        if what not in self._logged and len(self._logged) < _MAX_LOGGED:
            self._logged.add(what)
            where = transaction.gtid and f", in transaction {transaction.gtid}"
            _log.warning("cannot tell which rows are changed by %s%s", what, where)


def _flush(transaction: Commit, tables: Iterable[Table], reason: str) -> None:
    for table in tables:
        transaction.flush(table, reason)


def _changed(images: list[Image], columns: set[str]) -> set[str]:
    """Returns those of the columns, in lower case, that an update may have changed."""
    old, new = images
    return columns & {name.lower() for name, value in new.items() if name not in old or old[name] != value}
