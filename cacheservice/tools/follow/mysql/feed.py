"""Follows the binary log of MySQL or MariaDB from its end. The server keeps nothing for the follower."""

import time
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

import pymysql

from cacheservice.tools.follow.kinds import Kinds
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.mysql.backlog import Backlog
from cacheservice.tools.follow.mysql.catalog import (
    Catalog,
    grant,
    server_problems,
    setting_problems,
    write_problems,
)
from cacheservice.tools.follow.mysql.database import Database, Stream, connection_parameters, position_of
from cacheservice.tools.follow.mysql.events import HEADER_BYTES
from cacheservice.tools.follow.mysql.namesakes import Namesakes
from cacheservice.tools.follow.mysql.reach import Reach
from cacheservice.tools.follow.problems import Problem
from cacheservice.tools.follow.source import INDIRECT, CannotFollow
from cacheservice.tools.follow.transactions import Transaction

_DENIED: Final = {1045, 1227}
_FIRST_EVENT_SECONDS: Final = 10.0
_EARLIER: Final = "from before the follower's start"


class MysqlSource:
    """A Source. An invalid URL raises ValueError."""

    failures: tuple[type[Exception], ...] = (pymysql.Error, OSError)

    def __init__(self, url: str, timeout: float) -> None:
        self._parameters, self.default_schema = connection_parameters(url, timeout)

    def server_problems(self) -> list[Problem]:
        with closing(Database(self._parameters)) as database, closing(Database(self._parameters)) as replica:
            problems = list(server_problems(database))
            if replica.identify() != database.identify():
                raise CannotFollow(f"the address leads to several servers: {INDIRECT}")
            try:
                if database.query("SELECT @@log_bin")[0][0]:
                    stream = Stream(replica, *database.log_status()[:2])
                    deadline = time.monotonic() + _FIRST_EVENT_SECONDS
                    while len(stream.read() or b"") < HEADER_BYTES:
                        if time.monotonic() > deadline:
                            raise CannotFollow("the binary log does not arrive")
                        stream.wait(1)
            except (pymysql.Error, OSError, CannotFollow) as error:
                if error.args[0] not in _DENIED:
                    raise CannotFollow(f"{INDIRECT}: {error}") from error
                statement = grant(database, "REPLICATION SLAVE, REPLICATION CLIENT")
                hazard = "the log shows it the changed rows of all databases"
                problems.append(Problem("the user may not read the binary log", (statement,), hazard))
        return problems

    def other_problems(self, tables: Sequence[Table]) -> list[Problem]:
        with closing(Database(self._parameters)) as database:
            roster = Namesakes(database, tables).roster
            return [*setting_problems(database), *roster.problems, *Catalog(database, roster.tables).problems]

    def locate(self) -> tuple[str, list[Problem]]:
        with closing(Database(self._parameters)) as database:
            return database.identify(), list(write_problems(database))

    def column_kinds(self, tables: Sequence[Table]) -> Kinds:
        with closing(Database(self._parameters)) as database:
            return Catalog(database, Namesakes(database, tables).roster.tables).kinds

    @contextmanager
    def open(self, tables: Sequence[Table]) -> Iterator[MysqlFeed]:
        with closing(Database(self._parameters)) as database, closing(Database(self._parameters)) as replica:
            yield MysqlFeed(database, replica, tables, self._read_reach)

    def _read_reach(self) -> Reach:
        with closing(Database(self._parameters)) as database:
            return Reach(database)


class MysqlFeed:
    """A Feed, whose positions are made of a file's number and an offset."""

    def __init__(
        self, database: Database, replica: Database, tables: Sequence[Table], read_reach: Callable[[], Reach]
    ) -> None:
        self._database = database
        self._check_server()
        self.history = self.server = database.identify()
        if replica.identify() != self.history:
            raise CannotFollow("the address leads to several servers")
        file, offset, *_ = database.log_status()
        self.name = f"the binary log from {file}:{offset}"
        self.start = self._end = position_of(file, offset)
        self.retained_bytes = 0
        self._unstreamed = [_EARLIER] if database.is_mariadb else list(database.unfinished_gtids())
        """Transactions that may have been logged before the start, and were not visible yet."""
        self._namesakes = Namesakes(database, tables)
        catalog = Catalog(database, self.tables)
        self._stream = Stream(replica, file, offset)
        self._backlog = Backlog(
            file, offset, catalog, self.end(), self._namesakes, read_reach, is_mariadb=database.is_mariadb
        )
        self._setting_problems: list[Problem] = []

    @property
    def tables(self) -> Sequence[Table]:
        return self._namesakes.roster.tables

    @property
    def position(self) -> int:
        return self._backlog.position

    @property
    def final_position(self) -> int:
        return self._backlog.final_position

    @property
    def has_commits(self) -> bool:
        return bool(self._backlog.committed)

    @property
    def problems(self) -> list[Problem]:
        return self._setting_problems + self._namesakes.roster.problems + self._backlog.catalog.problems

    @property
    def column_kinds(self) -> Kinds:
        return self._backlog.catalog.kinds

    def receive(self, until: float, skipped: Container[Table]) -> bool:
        self._backlog.skipped = skipped
        while not self._backlog.is_full and time.monotonic() < until:
            if not self._backlog.receive(self._stream.read):
                return True
        return False

    def wait(self, seconds: float) -> None:
        self._stream.wait(seconds)

    def take_visible(self) -> list[Transaction]:
        database, backlog, migrations = self._database, self._backlog, Transaction()
        if database.is_mariadb:
            end = database.visible_position()
            # XA COMMIT passes that position before it reaches InnoDB.
            prepared = database.prepared_xids() if any(each.xid for each in backlog.committed) else set()
            visible = backlog.take(lambda each: each.end <= end and each.xid not in prepared)
        else:
            unfinished = database.unfinished_gtids()
            visible = backlog.take(lambda each: each.gtid not in unfinished)
        if any(each.changes_catalog or each.changes_roster for each in visible):
            self._flush_unstreamed(migrations)
            if any(each.changes_roster for each in visible):
                self._namesakes.update()
            stale = {table for each in visible for table in each.stale}
            backlog.replace_catalog(
                Catalog(database, self.tables, backlog.catalog, stale), self.end(), visible
            )
        return [*visible, migrations, backlog.recheck()]

    def end(self) -> int:
        end = position_of(*self._database.log_status()[:2])
        if end < self._end:
            raise CannotFollow("the binary log was reset")
        self._end = end
        return end

    def poll(self) -> Transaction:
        self._check_server()
        self._setting_problems = list(setting_problems(self._database))
        changes = self._backlog.recheck()
        self._flush_unstreamed(changes)
        return changes

    def sees_past(self) -> bool:
        if not self._database.is_mariadb:
            self._unstreamed = [
                gtid for gtid in self._database.unfinished_gtids() if gtid in self._unstreamed
            ]
        elif self._database.visible_position() >= self.start:
            self._unstreamed = []
        return not self._unstreamed

    def version(self, table: Table) -> str | None:  # noqa: ARG002
        return ""  # Migrations are in the log, so the position says it all.

    def awaited(self) -> Iterator[str]:
        yield from self._unstreamed
        yield from (each.gtid for each in self._backlog.committed)

    def explain(self, awaited: object) -> Problem:
        is_mariadb = self._database.is_mariadb
        owner = None if is_mariadb else self._database.unfinished_gtids().get(str(awaited))
        text = f"invalidations wait for transaction {awaited}{f' of connection {owner}' if owner else ''}"
        for name, value in self._database.query("SHOW GLOBAL VARIABLES LIKE 'rpl_semi_sync_%_enabled'"):
            if value == "ON" and ("source" in name or "master" in name):
                return Problem(
                    f"{text}, which waits for a semisynchronous replica",
                    (f"SET GLOBAL {name} = OFF",),
                    "commits are then confirmed without a replica",
                )
        return Problem(f"{text}, which is not visible yet", (f"KILL {owner}",) if owner else ())

    def _check_server(self) -> None:
        for problem in server_problems(self._database):
            raise CannotFollow(str(problem))

    def _flush_unstreamed(self, changes: Transaction) -> None:
        for table in self._backlog.catalog.unstreamed:
            changes.flush(table, "not_streamed")
