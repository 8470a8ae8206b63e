"""Follows a database, in one session after another. Each session has a temporary slot of its own.

1. A transaction is invalidated only once a new snapshot sees it. PostgreSQL streams it earlier, and a load in
   between would cache the old row.
2. A session knows nothing of the commits before its slot: each table begins with a *gap*. It is closed by
   another follower's checkpoint at or after the slot's start. Without any checkpoint, the table is flushed.
3. A *checkpoint* is a short-lived entry in the cache: "all commits of this table before this LSN have been
   invalidated". Only a session without a gap writes it. Its key is a digest of all that the claim depends on.
4. A session that falls too far behind, for whatever reason, ends. That frees the server's WAL.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from threading import Event
from typing import Final

import psycopg2
from psycopg2.errors import LockNotAvailable

from cacheservice.errors import CacheServiceError, PermissionDenied, Unauthenticated
from cacheservice.tools.follow.invalidator import CHECKPOINT_PREFIX, Invalidator
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.postgres.catalog import Definition, read_catalog
from cacheservice.tools.follow.postgres.checks import (
    Problem,
    access_problems,
    server_problems,
    table_problems,
)
from cacheservice.tools.follow.postgres.database import Database, Stream, connection_parameters, describe
from cacheservice.tools.follow.postgres.transactions import Backlog
from cacheservice.tools.follow.status import Status

_ROUND_SECONDS: Final = 0.005
"""Length of a round of reading and invalidating. It limits the snapshot queries to 200 a second."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Config:
    tables: Sequence[Table]
    publication: str = "cacheservice"
    max_lag: float = 60.0
    """Seconds of lag at which the slot is given up."""
    max_wal: int = 4 * 1024**3
    """Bytes of retained WAL at which the slot is given up. An open transaction retains WAL without lag."""
    interval: float = 1.0
    """Seconds between checkpoints, readings of the catalog, and attempts to connect."""
    checkpoint_ttl: float = 5.0
    """Seconds after which a silent follower is no longer waited for."""


class CannotFollow(Exception):
    """The session has to end."""


FAILURES: Final = (psycopg2.Error, CacheServiceError, CannotFollow)


class Follower:
    """Checks a database, and starts a new Session after each failure. An invalid URL raises ValueError."""

    def __init__(self, url: str, config: Config, cache: Invalidator, status: Status) -> None:
        self._parameters = connection_parameters(url, config.max_lag)
        self._config = config
        self._cache = cache
        self._status = status

    def check(self) -> list[Problem]:
        """Returns what is missing. Raises one of FAILURES if the database or the cache cannot be reached."""
        tables, publication = self._config.tables, self._config.publication
        with closing(Database(self._parameters)) as database:
            if database.version < 150_000:
                return [Problem("PostgreSQL 15 or later is required")]
            problems = [*access_problems(database), *server_problems(database, publication)]
            for table, tree in read_catalog(database, tables, publication).items():
                problems += table_problems(table, tree, publication)
        if problems:
            return problems
        Stream(self._parameters).close()
        try:
            self._cache.check_rights(tables)
        except (PermissionDenied, Unauthenticated) as error:
            return [Problem(f"the cache refuses the follower: {error}")]
        return []

    def run(self, stop: Event) -> list[Problem]:
        """Follows until `stop` is set. Returns early with the problems, if the first check finds any."""
        is_checked, logged = False, ""
        while not stop.is_set():
            self._status.active_at = time.monotonic()
            try:
                if not is_checked and (problems := self.check()):
                    return problems
                is_checked = True
                self._follow(stop)
            except FAILURES as error:
                if self._status.is_ready or describe(error) != logged:
                    logged = describe(error)
                    _log.error("cannot follow, and will keep trying: %s", logged)
            self._status.is_ready = False
            self._status.retained.set(0)
            stop.wait(self._config.interval)
        return []

    def _follow(self, stop: Event) -> None:
        cluster_id = self._cache.cluster_id()  # First, so that there is no slot while the cache is down.
        with closing(Database(self._parameters)) as database, closing(Stream(self._parameters)) as stream:
            session = Session(self._config, database, stream, self._cache, self._status, cluster_id)
            while not stop.is_set():
                session.step()


class Session:
    """Follows from the creation of a slot until the first failure."""

    def __init__(
        self,
        config: Config,
        database: Database,
        stream: Stream,
        cache: Invalidator,
        status: Status,
        cluster_id: str,
    ) -> None:
        self._config = config
        self._database = database
        self._stream = stream
        self._cache = cache
        self._status = status
        self._check_server()
        self._source = (cluster_id, stream.identify())
        try:
            self._start, before = stream.start(config.publication)
        except LockNotAvailable:
            raise CannotFollow("a slot cannot be created until an open transaction has ended") from None
        self._unstreamed = list(filter(before.sees, database.running_xids()))
        """Transactions that committed before the slot, and were not visible yet."""
        self._backlog = Backlog(self._start)
        self._gaps = set(config.tables)
        self._checkpoint_keys: dict[Table, str] = {}
        self._publications: dict[Table, list[list[str]]] = {}
        self._early_writers: dict[Table, list[int]] = {}
        """Open transactions that may have written to a table before it was published."""
        self._problems: list[Problem] = []
        self._wal_ends: deque[tuple[float, int]] = deque()
        """Times at which the WAL ended at an LSN that is not reached yet. They measure lag with one clock."""
        self._next_tick = time.monotonic()
        cache.deadline = time.monotonic() + config.max_lag

    def step(self) -> None:
        """Reads from the stream once, and invalidates what is visible. Raises one of FAILURES."""
        if time.monotonic() >= self._next_tick:
            self._tick()
            self._next_tick = time.monotonic() + self._config.interval
        round_end = time.monotonic() + _ROUND_SECONDS
        is_drained = self._receive(round_end)
        if self._backlog.committed:
            self._invalidate_visible()
        self._measure_lag()
        time.sleep(max(0, round_end - time.monotonic()))
        if is_drained and not self._backlog.committed:
            self._stream.wait(self._next_tick - time.monotonic())

    def _receive(self, until: float) -> bool:
        """Returns whether it has read all that has arrived."""
        is_drained = False
        while not is_drained and not self._backlog.is_full and time.monotonic() < until:
            if message := self._stream.read():
                self._backlog.receive(message)
            is_drained = message is None
        self._backlog.advance(self._stream.sent)
        return is_drained

    def _invalidate_visible(self) -> None:
        visible = self._backlog.take_visible(self._database.snapshot())
        self._cache.invalidate([names for each in visible for names in each.names.values()])
        self._cache.flush({table: reason for each in visible for table, reason in each.flushes.items()})

    def _measure_lag(self) -> None:
        while not self._gaps and self._wal_ends and self._wal_ends[0][1] <= self._backlog.position:
            self._status.fresh_at = self._wal_ends.popleft()[0]
            self._cache.deadline = self._status.fresh_at + self._config.max_lag
        if time.monotonic() > self._cache.deadline:
            raise CannotFollow(f"gave up the slot at {self._config.max_lag:g} s of lag (--max-lag)")

    def _tick(self) -> None:
        self._status.active_at = time.monotonic()
        self._check_server()
        self._measure_wal()
        catalog = read_catalog(self._database, self._config.tables, self._config.publication)
        self._flush_after_early_writers(catalog)
        self._adopt(catalog)
        self._report_problems(catalog)
        if self._gaps:
            self._close_gaps()
        self._stream.confirm(self._backlog.position)
        incomplete = self._gaps.union(self._early_writers)
        keys = [key for table, key in self._checkpoint_keys.items() if table not in incomplete]
        self._cache.write_checkpoints(keys, self._backlog.position, self._config.checkpoint_ttl)
        if not self._gaps and not self._status.is_ready:
            self._status.is_ready = True
            _log.info("following with the temporary slot %s", self._stream.slot)

    def _check_server(self) -> None:
        for problem in server_problems(self._database, self._config.publication):
            raise CannotFollow(problem.text)

    def _measure_wal(self) -> None:
        now = time.monotonic()
        retained = self._database.wal_range(self._stream.slot)
        self._wal_ends.append((now, retained.stop))
        self._status.retained.set(len(retained))
        if len(retained) > self._config.max_wal:
            raise CannotFollow(f"gave up the slot, which retained {len(retained):,} bytes (--max-wal)")

    def _flush_after_early_writers(self, catalog: dict[Table, list[Definition]]) -> None:
        """ALTER PUBLICATION does not wait for writers, and what they have written by then is never streamed.

        Call it before `_adopt`, whose flush covers the writers that have already ended.
        """
        for table, xids in list(self._early_writers.items()):
            if all(map(self._database.snapshot().sees, xids)):
                self._cache.flush({table: "schema_change"})
                del self._early_writers[table]
        for table, tree in catalog.items():
            published_by = [each.published_by for each in tree]
            has_changed = self._publications.get(table, published_by) != published_by
            if has_changed and (xids := self._database.writer_xids([each.oid for each in tree])):
                self._early_writers[table] = xids
            self._publications[table] = published_by

    def _adopt(self, catalog: dict[Table, list[Definition]]) -> None:
        """Flushes the tables whose definitions have changed, because DDL changes rows without a message."""
        by_oid: dict[int, list[Table]] = {}
        for table, tree in catalog.items():
            for each in tree:
                by_oid.setdefault(each.oid, []).append(table)
            key = CHECKPOINT_PREFIX + hashlib.sha256(repr((self._source, table, tree)).encode()).hexdigest()
            if self._checkpoint_keys.get(table, key) != key:
                self._backlog.redefine(table)
                self._cache.flush({table: "schema_change"})
            self._checkpoint_keys[table] = key
        self._backlog.tables = by_oid

    def _report_problems(self, catalog: dict[Table, list[Definition]]) -> None:
        """Only reports them: ending the session would leave the other tables stale, too."""
        publication = self._config.publication
        problems = [each for item in catalog.items() for each in table_problems(*item, publication)]
        for problem in problems:
            if problem not in self._problems:
                _log.error("%s", problem)
        self._problems = problems
        self._status.problems.set(len(problems))

    def _close_gaps(self) -> None:
        if not all(map(self._database.snapshot().sees, self._unstreamed)):
            return
        keys = {table: self._checkpoint_keys[table] for table in self._gaps}
        found = self._cache.read_checkpoints(list(keys.values()))
        self._cache.flush({table: "gap" for table, key in keys.items() if key not in found})
        self._gaps = {table for table, key in keys.items() if key in found and found[key] < self._start}
