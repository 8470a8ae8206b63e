"""Hooks on Django's database connections, which tell their transactions each statement and their end.

`on_commit` cannot serve: it reports no rollback, forgets the deletions of a savepoint, runs after the
application's earlier hooks, and fails without autocommit. So a connection's own methods are wrapped.

A plain client's loader belongs to the transaction if it runs a query or is given model instances. If the
settings name no isolation level, each process asks the server once (server_default.py).

The repeated invalidation of a prefix scans the namespace, and so delays the request, if a node has joined or
left in the last ten seconds, if the transaction has taken a minute, or if a node loads thousands of values a
second.
"""

import re
import threading
from collections.abc import Callable, Iterable
from functools import cache, lru_cache, partial, wraps
from itertools import islice
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.models import Model, QuerySet

from cacheservice.client.transactions.isolation import StatedLevel
from cacheservice.client.transactions.reads import READS_UNCOMMITTED, is_in_loader, note_transaction, withhold
from cacheservice.client.transactions.server_default import ServerDefault
from cacheservice.client.transactions.statements import UNKNOWN, Kind, Level, Statement, classify, level_named
from cacheservice.client.transactions.transaction import IN_CONTEXT, Transaction

MAX_SERVERS: Final = 1_000
_UNSEEN: Final = ("callproc", "copy", "copy_expert", "copy_from", "copy_to", "executescript", "stream")
"""Methods of a cursor whose statements `execute_wrappers` do not get."""
_MAX_PARTS: Final = 100
_SAVEPOINT_NUMBER: Final = re.compile(r"\bs\d+_x(\d+)\b")
_IN_ERROR: Final = 3
"""libpq's status of a transaction whose commit would be a rollback."""


class _OfThread(threading.local):
    def __init__(self) -> None:
        self.transactions: list[Transaction] = []


OF_THREAD: Final = _OfThread()
"""Has the transactions that this thread has used. It spares a hit the look at the connections."""

_stated_levels: Final = WeakKeyDictionary[object, StatedLevel]()


class _Connection:
    """Follows the transactions of one DatabaseWrapper."""

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._transaction: Transaction | None = None
        self._is_known = not (self._is_managed() and _has_begun(wrapper.connection))
        self._has_raw_begin = False
        self._listed_in: list[Transaction] = []
        for name in ("commit", "rollback", "close", "set_autocommit"):
            setattr(wrapper, name, partial(self._ending, name, getattr(wrapper, name)))
        wrapper.execute_wrappers.insert(0, self._execute)  # `execute_wrapper` pops the last.

    def _is_managed(self) -> bool:
        wrapper = self._wrapper
        return wrapper.connection is not None and (wrapper.in_atomic_block or not wrapper.autocommit)

    def connected(self) -> None:
        self._is_known = True

    def transaction(self) -> Transaction | None:
        """Returns the open transaction, unless it is that of a TestCase."""
        if not (self._has_raw_begin or self._is_managed()):
            return None
        if (blocks := self._wrapper.atomic_blocks) and getattr(blocks[0], "_from_testcase", False):
            self._end(was_committed=False)  # It looked like any other when it began.
            return None
        if self._transaction is None:
            self._transaction = Transaction(self._configured_level, self._stated(), is_known=self._is_known)
            self._listed_in = OF_THREAD.transactions
            self._listed_in.append(self._transaction)
            IN_CONTEXT.set((*[each for each in IN_CONTEXT.get() if each.is_open], self._transaction))
        return self._transaction

    def _execute(self, execute: Callable[..., Any], sql: object, *arguments: Any) -> Any:
        statement = classify(sql)
        self._has_raw_begin |= statement.kind is Kind.BEGIN
        if (transaction := self.run(statement)) is None:
            return execute(sql, *arguments)
        try:
            result = execute(sql, *arguments)
        except BaseException:
            transaction.fail()
            if statement.kind is Kind.BEGIN and not self._is_managed() and transaction.statements <= 1:
                self._end(was_committed=False)
            raise
        transaction.savepoint = self._wrapper.savepoint_state
        if statement.kind is Kind.ROLLBACK_TO_SAVEPOINT:
            number = _SAVEPOINT_NUMBER.search(str(sql))
            transaction.roll_back(int(number[1]) if number else 0)
        elif statement.kind is Kind.COMMIT or statement.kind is Kind.ROLLBACK:
            self._end(was_committed=statement.kind is Kind.COMMIT)
        return result

    def run(self, statement: Statement) -> Transaction | None:
        """Notes a statement that is about to run, and returns its transaction."""
        if (transaction := self.transaction()) is not None:
            # SQLite takes its snapshot at the first query, and Django sends BEGIN long before.
            if not (statement.kind is Kind.BEGIN and self._wrapper.vendor == "sqlite"):
                transaction.run(statement)
            note_transaction(transaction)
        elif statement.level is not None or is_in_loader():
            self._stated().observe(statement, in_transaction=False)
            if self._reads_uncommitted():
                withhold(READS_UNCOMMITTED)
        return transaction

    def _ending(self, name: str, method: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        wrapper, is_commit = self._wrapper, name == "commit"
        if wrapper.in_atomic_block and name != "close":
            return method(*arguments, **keywords)  # It raises.
        if is_commit and self._transaction is not None and _status(wrapper.connection) == _IN_ERROR:
            self._transaction.fail()
        if name == "set_autocommit":  # For SQLite, it may begin the next transaction with a statement.
            self._end(was_committed=False)
            result = method(*arguments, **keywords)
            self.transaction()  # A coroutine finds it only in the context.
            return result
        try:
            result = method(*arguments, **keywords)
        except BaseException:
            self._end(was_committed=False)
            raise
        self._end(was_committed=is_commit)
        return result

    def _end(self, *, was_committed: bool) -> None:
        ended, self._transaction = self._transaction, None
        self._is_known, self._has_raw_begin = True, False
        if ended is not None:
            self._listed_in.remove(ended)
            ended.end(was_committed=was_committed)

    def _stated(self) -> StatedLevel:
        wrapper = self._wrapper
        # The connections of other drivers allow no weak reference.
        owner = wrapper.connection if wrapper.vendor in ("postgresql", "mysql") else wrapper
        return _stated_levels.get(owner) or _stated_levels.setdefault(owner, StatedLevel())

    def _reads_uncommitted(self) -> bool:
        """Outside a transaction, no other level matters. PostgreSQL has no such reads, and is not asked."""
        if self._stated().level is Level.READ_UNCOMMITTED:
            return True
        is_relevant = self._wrapper.vendor != "postgresql" and is_in_loader()
        return is_relevant and self._configured_level() is Level.READ_UNCOMMITTED

    def _configured_level(self) -> Level:
        wrapper = self._wrapper
        if wrapper.vendor == "postgresql":  # The wrapper's own level is a guess if OPTIONS have none.
            number = getattr(wrapper.connection, "isolation_level", None)
            name = "" if number is None else type(wrapper.isolation_level)(number).name
        elif wrapper.vendor == "mysql":
            name = wrapper.isolation_level
        else:
            return max(Level.SNAPSHOT, level_named(str(wrapper.settings_dict["OPTIONS"]), Level.SNAPSHOT))
        if name:
            return level_named(name, Level.SNAPSHOT)
        server = [str(wrapper.settings_dict.get(each)) for each in ("HOST", "PORT", "NAME", "USER")]
        return _server_default(wrapper.vendor, wrapper.alias, *server).level(self._connect)

    def _connect(self) -> Any:
        """Connects past Django, which would take the connection from the application's pool."""
        return self._wrapper.Database.connect(**self._wrapper.get_connection_params())


@lru_cache(MAX_SERVERS)
def _server_default(vendor: str, *_server: str) -> ServerDefault:
    return ServerDefault(vendor)


def _status(driver: Any) -> int | None:
    """Returns what libpq knows of the transaction, without asking the server; None for other drivers."""
    return getattr(getattr(driver, "info", None), "transaction_status", None)


def _has_begun(driver: Any) -> bool:
    """False if the driver says that no statement has begun a transaction."""
    return _status(driver) != 0 and bool(getattr(driver, "in_transaction", True))


def _followed(wrapper: Any) -> _Connection:
    own = vars(wrapper)
    known: _Connection | None = own.get("_cacheservice")
    return known or own.setdefault("_cacheservice", _Connection(wrapper))


def transactions() -> list[Transaction]:
    """Returns the open transactions of this thread's connections."""
    wrappers = connections.all(initialized_only=True) if settings.configured else ()
    return [each for wrapper in wrappers if (each := _followed(wrapper).transaction()) is not None]


def has_rows(value: Any, depth: int) -> bool:
    """Whether the value is a model instance or a QuerySet, or has one near its start. It runs no query."""
    kind = type(value)  # `isinstance` would evaluate a lazy object.
    if issubclass(kind, Model | QuerySet):
        return True
    if not issubclass(kind, list | tuple | set | frozenset):
        value = (value if issubclass(kind, dict) else getattr(value, "__dict__", {})).values()
    return depth > 0 and any(has_rows(each, depth - 1) for each in list(islice(value, _MAX_PARTS)))


def note_inputs(inputs: Iterable[Any]) -> None:
    """A loader that is given model instances depends on the open transactions, even without a query."""
    if (current := open_transactions()) and any(has_rows(each, 2) for each in inputs):
        for each in current:
            note_transaction(each)


def open_transactions() -> list[Transaction]:
    """Adds those of the thread that waits for this one in `async_to_sync`."""
    own = transactions()
    return own + [each for each in IN_CONTEXT.get() if each.is_open and each not in own]


@cache
def _observed(cursor_class: type[Any]) -> type[Any]:
    """Returns a subclass of one of Django's cursor wrappers that takes each call of `_UNSEEN` for a write."""

    def unseen(name: str) -> property:
        def get(cursor: Any) -> Any:
            found = getattr(super(observed, cursor) if hasattr(cursor_class, name) else cursor.cursor, name)

            @wraps(found)
            def call(*arguments: Any, **keywords: Any) -> Any:  # Tracing libraries only look at attributes.
                _followed(cursor.db).run(UNKNOWN)
                return found(*arguments, **keywords)

            return call

        return property(get, lambda cursor, value: setattr(cursor.cursor, name, value))

    observed = type(cursor_class.__name__, (cursor_class,), {name: unseen(name) for name in _UNSEEN})
    return observed


def _install() -> None:
    # Patched in the class, since the connections that other threads have made before cannot be listed.
    prepare = BaseDatabaseWrapper._prepare_cursor  # type: ignore[attr-defined]  # noqa: SLF001

    @wraps(prepare)
    def prepare_observed(wrapper: Any, *arguments: Any) -> Any:
        _followed(wrapper)
        cursor = prepare(wrapper, *arguments)
        cursor.__class__ = _observed(cursor.__class__)
        return cursor

    def connected(connection: Any, **_: object) -> None:
        _followed(connection).connected()

    BaseDatabaseWrapper._prepare_cursor = prepare_observed  # type: ignore[attr-defined]  # noqa: SLF001
    connection_created.connect(connected, weak=False)
    transactions()


_install()
