"""A database transaction, as far as its framework's hooks show it."""

import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from contextvars import ContextVar
from math import inf
from typing import Any, ClassVar, Final

from cacheservice.client.transactions.isolation import StatedLevel
from cacheservice.client.transactions.statements import Kind, Level, Statement
from cacheservice.errors import CacheServiceError
from cacheservice.rpc.channel import real_time

_log = logging.getLogger(__name__)

MAX_TABLES: Final = 1_000
"""Beyond so many written tables, each further write counts as a repeated one."""

type Awaiter = Callable[[Awaitable[Any]], Any]
"""Waits for a coroutine in a function that is not async, as SQLAlchemy does in its greenlets."""


class PendingWork:
    """What a transaction has to do to the cache when it ends. A subclass overrides what concerns it."""

    only_stores: ClassVar[bool] = False
    """Such work comes after all that removes entries."""

    def drop_loads(self) -> None:
        """Gives up the values loaded so far, because they may show a state that is never committed."""

    def roll_back(self, savepoint: int) -> None:
        """Gives up what was written since Django's savepoint with that number; with 0, everything."""

    def apply(self) -> None:
        """Is called once at the end. Unless a commit is certain, the two others have given everything up."""


class Transaction:
    def __init__(
        self, configured: Callable[[], Level], stated: StatedLevel, *, is_known: bool = True
    ) -> None:
        """Without `is_known`, it has begun before the hooks were in place."""
        self.began = inf if is_known else -inf
        """The `real_time` before its first statement; inf until there is one."""
        self.statements = 0
        self.writes = int(not is_known)
        self.cause = "" if is_known else "it began before the cache was first used"
        """Why it first counted as having written."""
        self.is_open = True
        self.has_committed = False
        self.has_failed = False
        """Whether a statement has failed, and no rollback to a savepoint has followed.

        The server may have rolled the transaction back then, and still accepts a commit.
        """
        self.has_lost_states = False
        """Whether it may have read rows that it has written again or rolled back since."""
        self.savepoint = 0
        """The number of Django's last savepoint."""
        self.awaiter: Awaiter | None = None
        self.pending: dict[object, PendingWork] = {}
        self._configured = configured
        self.stated = stated
        self._highest_stated = stated.level
        self._tables = set[str]() if is_known else {""}

    def level(self) -> Level:
        return max(self._configured(), self._highest_stated)

    def reads_since(self) -> float:
        """Returns the earliest `real_time` whose rows a query may see now; inf if it sees the latest."""
        is_latest = self.began != -inf and self.level() is Level.READ_COMMITTED
        return inf if is_latest else self.began

    def run(self, statement: Statement) -> None:
        """Call it before each statement."""
        if self.began == inf:
            self.began = real_time()
        self.statements += 1
        if statement.level is not None:
            self.stated.observe(statement, in_transaction=True)
            self._highest_stated = max(self._highest_stated, statement.level)
            self.began = -inf if statement.imports_snapshot else self.began
        if cause := statement.cause_of_write():
            self._write(statement.table, cause)
        elif statement.kind not in (Kind.READ, Kind.BEGIN):
            self.has_failed &= statement.kind is not Kind.ROLLBACK_TO_SAVEPOINT
            self.drop_loads()

    def _write(self, table: str, cause: str) -> None:
        """The empty table stands for any."""
        if not table or table in self._tables or "" in self._tables:
            self.drop_loads()
        self._tables.add(table if len(self._tables) < MAX_TABLES else "")
        self.writes += 1
        self.cause = self.cause or cause

    def drop_loads(self) -> None:
        if self.writes:
            self.has_lost_states = True
            for work in self.pending.values():
                work.drop_loads()

    def fail(self) -> None:
        """Call it after a statement has raised."""
        self.has_failed = True
        self.drop_loads()

    def roll_back(self, savepoint: int) -> None:
        for work in self.pending.values():
            work.roll_back(savepoint)

    def end(self, *, was_committed: bool) -> None:
        """Does the pending work. A commit that has raised counts as none, although it may have succeeded.

        Raises an error of the cache only after a commit: it would hide the cause of a rollback.
        """
        self.is_open, self.has_committed = False, was_committed and not self.has_failed
        self.stated.transaction_ended()
        if not self.has_committed:
            self.drop_loads()
            self.roll_back(0)
        pending, self.pending = self.pending, {}
        try:
            with ExitStack() as last_first_despite_errors:
                for work in sorted(pending.values(), key=lambda work: not work.only_stores):
                    last_first_despite_errors.callback(work.apply)
        except CacheServiceError as error:
            if was_committed:
                raise
            _log.error(
                "could not delete the keys that a transaction has changed before its rollback: %s", error
            )


IN_CONTEXT: Final[ContextVar[tuple[Transaction, ...]]] = ContextVar("cacheservice_transactions", default=())
"""Django's transactions, for coroutines that they call. Some may have ended."""
