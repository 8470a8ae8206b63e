"""Follows PostgreSQL through a temporary slot, and watches the catalog, because DDL has no messages."""

import hashlib
import logging
import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from typing import Final

import psycopg2
from psycopg2.errors import LockNotAvailable

from cacheservice.tools.follow.kinds import Kinds
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres import checks
from cacheservice.tools.follow.postgres.backlog import Backlog, Snapshot
from cacheservice.tools.follow.postgres.catalog import Column, Definition, have_parents, read_catalog
from cacheservice.tools.follow.postgres.changes import CatalogChanges
from cacheservice.tools.follow.postgres.database import Database, Stream, connection_parameters, libpq_url
from cacheservice.tools.follow.postgres.kinds import kinds_in, read_kinds
from cacheservice.tools.follow.problems import Problem
from cacheservice.tools.follow.source import INDIRECT, PATIENCE_SECONDS, CannotFollow
from cacheservice.tools.follow.transactions import Transaction

_MIN_VERSION: Final = 150_000
_SLOT_WAITS: Final = "the creation of a replication slot waits"

_log = logging.getLogger(__name__)


class PostgresSource:
    """A Source. An invalid URL raises ValueError."""

    failures: tuple[type[Exception], ...] = (psycopg2.Error,)

    def __init__(self, url: str, timeout: float, publication: str, max_wal: int) -> None:
        """`max_wal` is the retained WAL, in bytes, at which a slot is given up."""
        url, self.default_schema = libpq_url(url)
        self._parameters = connection_parameters(url, timeout)
        self._publication = publication
        self._max_wal = max_wal

    def server_problems(self) -> list[Problem]:
        with closing(Database(self._parameters)) as database:
            if database.version < _MIN_VERSION:
                return [Problem("PostgreSQL 15 or later is required")]
            problems = [
                *checks.access_problems(database),
                *checks.server_problems(database, self._publication),
            ]
        if not problems:
            with closing(Stream(self._parameters)) as stream:
                try:
                    stream.identify()
                except psycopg2.Error as error:
                    raise CannotFollow(f"{INDIRECT}: {error}") from error
        return problems

    def locate(self) -> tuple[str, list[Problem]]:
        with closing(Database(self._parameters)) as database:
            return database.identify(), list(checks.write_problems(database))

    def other_problems(self, tables: Sequence[Table]) -> list[Problem]:
        with closing(Database(self._parameters)) as database:
            if database.version < _MIN_VERSION:
                return []
            roster = CatalogChanges(database, tables).roster
            problems = roster.problems
            for table, tree in read_catalog(database, roster.tables, self._publication).items():
                problems += checks.table_problems(table, tree, self._publication, database.version)
                problems += checks.spelling_problems(database, table, tree[0]) if tree else []
            lasting, deadline = set(database.running_xids()), time.monotonic() + PATIENCE_SECONDS
            while lasting and time.monotonic() < deadline:
                time.sleep(PATIENCE_SECONDS / 20)
                lasting.intersection_update(database.running_xids())
            problems = list(dict.fromkeys(problems))
            return problems + [checks.transaction_problem(database, xid, _SLOT_WAITS) for xid in lasting]

    def column_kinds(self, tables: Sequence[Table]) -> Kinds:
        with closing(Database(self._parameters)) as database:
            return read_kinds(database, CatalogChanges(database, tables).roster.tables)

    @contextmanager
    def open(self, tables: Sequence[Table]) -> Iterator[PostgresFeed]:
        with closing(Database(self._parameters)) as database, closing(Stream(self._parameters)) as stream:
            yield PostgresFeed(database, stream, tables, self._publication, self._max_wal)


class PostgresFeed:
    """A Feed, whose positions are LSNs."""

    def __init__(
        self, database: Database, stream: Stream, tables: Sequence[Table], publication: str, max_wal: int
    ) -> None:
        self._database = database
        self._stream = stream
        self._publication = publication
        self._max_wal = max_wal
        self._check_server()
        self.name = f"the temporary slot {stream.slot}"
        self.history = stream.identify()
        self.server = database.identify()
        self.retained_bytes = 0
        self.start, before = self._create_slot()
        self._unstreamed = list(filter(before.sees, database.running_xids()))
        """Transactions that committed before the slot, and were not visible yet."""
        self.column_kinds: Kinds = {}
        self._backlog = Backlog(self.start)
        self._polled: Snapshot | None = None
        self._changes = CatalogChanges(database, tables)
        self._is_first = True
        self._catalog: dict[Table, list[Definition]] = {}
        self._versions: dict[Table, str] = {}
        self._problems: dict[Table, list[Problem]] = {}
        self._unstreamed_tables: set[Table] = set()
        self._early_writers: dict[Table, list[int]] = {}
        """Open transactions that may have written to a table before it was published."""

    @property
    def tables(self) -> Sequence[Table]:
        return self._changes.roster.tables

    @property
    def position(self) -> int:
        return self._backlog.position

    @property
    def final_position(self) -> int:
        return self.position

    @property
    def has_commits(self) -> bool:
        return bool(self._backlog.committed)

    @property
    def problems(self) -> list[Problem]:
        return self._changes.roster.problems + [one for each in self._problems.values() for one in each]

    def receive(self, until: float, skipped: Container[Table]) -> bool:
        self._backlog.skipped = skipped
        is_drained = False
        while not is_drained and not self._backlog.is_full and time.monotonic() < until:
            if message := self._stream.read():
                self._backlog.receive(message)
            is_drained = message is None
        self._backlog.advance(self._stream.sent)
        return is_drained

    def wait(self, seconds: float) -> None:
        self._stream.wait(seconds)

    def take_visible(self) -> list[Transaction]:
        visible, migrations = self._backlog.take_visible(self._database.snapshot()), Transaction()
        # A flush must cover the labels that an enum has gained since the last poll.
        flushed = {table for each in visible for table in _flushed(each)}
        held = [oid for each in visible for oid in each.held]
        if flushed or held:
            has_new_partition = held and have_parents(self._database, held)
            self._refresh_catalog(migrations, self.tables if has_new_partition else flushed)
            for each in visible:
                self._backlog.release_held(each)
        return [*visible, migrations]

    def end(self) -> int:
        retained = self._database.wal_range(self._stream.slot)
        self.retained_bytes = len(retained)
        if len(retained) > self._max_wal:
            for xid in sorted(self._database.running_xids())[:1]:
                _log.warning("%s", checks.transaction_problem(self._database, xid, "WAL is retained"))
            raise CannotFollow(f"gave up the slot, which retained {len(retained):,} bytes (--max-wal)")
        return retained.stop

    def poll(self) -> Transaction:
        self._check_server()
        self._stream.confirm(self.position)
        changes, snapshot = Transaction(), self._database.snapshot()
        has_commits, self._polled = snapshot != self._polled, snapshot
        for table, xids in list(self._early_writers.items()):
            if all(map(snapshot.sees, xids)):
                changes.gradual_flushes[table] = "gap"
                del self._early_writers[table]
        if (suspects := self._changes.take_turn(has_commits=has_commits)) or has_commits:
            self._refresh_catalog(changes, suspects)
        for table in self._unstreamed_tables:
            if has_commits or any(
                each.kind in "fv" for each in self._catalog[table]
            ):  # Rows of other servers.
                changes.flush(table, "not_streamed")
        return changes

    def sees_past(self) -> bool:
        snapshot = self._database.snapshot()
        self._unstreamed = [xid for xid in self._unstreamed if not snapshot.sees(xid)]
        return not self._unstreamed

    def version(self, table: Table) -> str | None:
        return None if table in self._early_writers else self._versions[table]

    def awaited(self) -> Iterator[int]:
        yield from self._unstreamed
        yield from (each.xid for each in self._backlog.committed)

    def explain(self, awaited: object) -> Problem:
        assert isinstance(awaited, int)
        return checks.transaction_problem(self._database, awaited, "invalidations wait")

    def _check_server(self) -> None:
        for problem in checks.server_problems(self._database, self._publication):
            raise CannotFollow(str(problem))

    def _create_slot(self) -> tuple[int, Snapshot]:
        """PostgreSQL first waits for the running transactions of all its databases."""
        earlier, explained = set(self._database.running_xids()), set[int]()
        with ThreadPoolExecutor(1) as thread:
            creation = thread.submit(self._stream.start, self._publication)
            while not wait([creation], PATIENCE_SECONDS).done:
                running = set(self._database.running_xids())
                for xid in (earlier & running) - explained:
                    _log.warning("%s", checks.transaction_problem(self._database, xid, _SLOT_WAITS))
                    explained.add(xid)
                earlier = running
        try:
            return creation.result()
        except LockNotAvailable:
            raise CannotFollow("a slot cannot be created until an open transaction has ended") from None

    def _refresh_catalog(self, changes: Transaction, suspects: Iterable[Table]) -> None:
        changed = self._changes.find(suspects)
        is_first, self._is_first = self._is_first, False
        gone = self._catalog.keys() - set(self.tables)
        if not (changed or gone):
            return
        for table in gone:
            self._forget(table)
            changes.flush(table, "schema_change")
        kinds = {table: each for table, each in self.column_kinds.items() if table not in gone}
        for table, tree in read_catalog(self._database, changed, self._publication).items():
            if not is_first:
                self._migrate(table, self._catalog.get(table, []), tree, changes)
            self._catalog[table] = tree
            self._versions[table] = hashlib.sha256(repr(tree).encode()).hexdigest()
            self._problems[table] = checks.table_problems(
                table, tree, self._publication, self._database.version
            )
            spellable = self._backlog.columns[table] = checks.spellable_columns(table, tree)
            kinds[table] = kinds_in(tree, spellable)
            if table in self._unstreamed_tables:
                changes.flush(table, "not_streamed")
            self._unstreamed_tables.discard(table)
            if not checks.is_streamed(tree):
                self._unstreamed_tables.add(table)
        by_oid: dict[int, list[Table]] = {}
        for table, tree in self._catalog.items():
            for each in tree:
                by_oid.setdefault(each.oid, []).append(table)
        self._backlog.tables, self.column_kinds = by_oid, kinds

    def _forget(self, table: Table) -> None:
        for each in (
            self._catalog,
            self._versions,
            self._problems,
            self._early_writers,
            self._backlog.columns,
        ):
            each.pop(table, None)
        self._unstreamed_tables.discard(table)

    def _migrate(
        self, table: Table, old: list[Definition], new: list[Definition], changes: Transaction
    ) -> None:
        before = {each.oid: each for each in old}
        kept = [(before[each.oid], each) for each in new if each.oid in before]
        added = [each for each in new if each.oid not in before]
        # ALTER PUBLICATION does not wait for writers, and what they have written by then is never streamed.
        republished = [b.oid for a, b in kept if _publication_of(a) != _publication_of(b)]
        unlocked = republished + [each.oid for each in added if not each.is_partition]
        if unlocked and (xids := self._database.writer_xids(unlocked)):
            self._early_writers.setdefault(table, []).extend(xids)
        if old and new and old[0].oid != new[0].oid and not self._database.are_empty([t.oid for t in new]):
            self._backlog.redefine(table, is_gradual=True)  # Swapped, as at the end of an online migration.
            changes.gradual_flushes[table] = "schema_change"
        elif (
            len(kept) < len(old)
            or any(_has_other_rows(*pair) for pair in kept)
            or _brings_rows(added, self._database.are_empty)
        ):
            self._backlog.redefine(table)
            changes.flush(table, "schema_change")
        elif republished:
            changes.gradual_flushes[table] = "gap"
        elif any(_rewritten(*pair) for pair in kept) or (old and _shape(old[0]) != _shape(new[0])):
            changes.gradual_flushes[table] = "column_change"


def _flushed(commit: Transaction) -> list[Table]:
    return [*commit.flushes, *(table for table, each in commit.names.items() if each.prefixes)]


def _publication_of(table: Definition) -> object:
    return table.published_by, table.publication_version


def _shape(table: Definition) -> object:
    return [(name, column.type) for name, column in table.columns.items()]


def _pairs(old: Definition, new: Definition) -> list[tuple[Column, Column]]:
    return [(column, new.columns[name]) for name, column in old.columns.items() if name in new.columns]


def _rewritten(old: Definition, new: Definition) -> list[tuple[Column, Column]]:
    """A new file alone comes from VACUUM FULL or TRUNCATE. With a new version, it may be ALTER ... USING."""
    return [(a, b) for a, b in _pairs(old, new) if a.version != b.version and old.file != new.file]


def _is_explained(old: Column, new: Column) -> bool:
    """Whether a rewritten column has a reason for its new version that changes no value."""
    if old.declared == new.declared:
        return old.has_missing or old.is_not_null != new.is_not_null
    types = {old.type, new.type}
    return types <= {"int2", "int4", "int8"} or types <= {"varchar", "text"}


def _has_other_rows(old: Definition, new: Definition) -> bool:
    return (
        old.attachment != new.attachment
        or any(a.origin != b.origin or not set(a.labels).issubset(b.labels) for a, b in _pairs(old, new))
        or not all(_is_explained(*pair) for pair in _rewritten(old, new))
    )


def _brings_rows(added: list[Definition], are_empty: Callable[[list[int]], bool]) -> bool:
    """Whether new partitions or children may have rows that did not go through the stream."""
    if all(each.was_created_as_partition for each in added):
        return False
    return any(each.kind not in "rp" for each in added) or not are_empty([each.oid for each in added])
