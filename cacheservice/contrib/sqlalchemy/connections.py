"""Hooks on all engines, which tell each connection's transaction its statements."""

from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine, event
from sqlalchemy.util import await_only

from cacheservice.client.transactions.isolation import StatedLevel
from cacheservice.client.transactions.statements import Kind, Level, Statement, classify, level_named
from cacheservice.client.transactions.transaction import Transaction
from cacheservice.contrib.sqlalchemy.tables import note_statement

_INFO: Final = "cacheservice"

_transactions: Final = WeakKeyDictionary[Connection, Transaction]()
_autocommitting: Final = WeakSet[Connection]()
"""Those whose writes are committed at once, until a statement begins a transaction."""
_committing: Final = WeakKeyDictionary[Connection, Transaction]()


def transaction_of(connection: Connection) -> Transaction:
    return _transactions.get(connection) or _begin(connection, is_known=False)


def end(connection: Connection, transaction: Transaction, *, has_committed: bool) -> None:
    """Call it when a session has ended. A transaction that it has only joined goes on, without its loads."""
    if _transactions.get(connection) is transaction:
        transaction.drop_loads()
    else:
        transaction.end(was_committed=has_committed and _committing.pop(connection, None) is transaction)


def _begin(connection: Connection, *, is_known: bool) -> Transaction:
    # SQLAlchemy has asked for the default level when it first connected.
    default = level_named(connection.default_isolation_level or "", Level.SNAPSHOT)
    level = level_named(connection.get_execution_options().get("isolation_level") or "", default)
    stated = connection.info.get(_INFO) or connection.info.setdefault(_INFO, StatedLevel())
    transaction = _transactions[connection] = Transaction(lambda: level, stated, is_known=is_known)
    is_autocommit = connection._is_autocommit_isolation()  # noqa: SLF001
    (_autocommitting.add if is_autocommit else _autocommitting.discard)(connection)
    transaction.awaiter = await_only if connection.dialect.is_async else None
    return transaction


@event.listens_for(Engine, "begin")
@event.listens_for(Engine, "begin_twophase")
def _note_begin(connection: Connection, *_: object) -> None:
    if connection not in _transactions:  # An earlier listener may have sent BEGIN itself.
        _begin(connection, is_known=True)


@event.listens_for(Engine, "before_cursor_execute")
def _note_statement(connection: Connection, _cursor: object, statement: str, *_: object) -> None:
    if connection in _transactions or connection.in_transaction():
        transaction, classified = transaction_of(connection), classify(statement)
        is_committed = connection in _autocommitting and _stays_in_autocommit(
            connection, statement, classified
        )
        transaction.run(classified._replace(kind=Kind.READ, functions=()) if is_committed else classified)
        if classified.kind is Kind.READ:  # Not those of an autoflush.
            note_statement(statement)


def _stays_in_autocommit(connection: Connection, text: str, statement: Statement) -> bool:
    """SQLite's SAVEPOINT begins a transaction too, and so may any statement that is not understood."""
    if not (statement.table or (statement.kind is Kind.READ and "savepoint" not in text.lower())):
        _autocommitting.discard(connection)
    return connection in _autocommitting


@event.listens_for(Engine, "handle_error")
def _note_failure(context: Any) -> None:
    if context.connection is not None and (transaction := _transactions.get(context.connection)):
        transaction.fail()


@event.listens_for(Engine, "commit")
@event.listens_for(Engine, "commit_twophase")
def _note_commit(connection: Connection, *_: object) -> None:
    """It comes before the commit, which may still fail."""
    if (transaction := _forget(connection)) is not None:
        _committing[connection] = transaction


@event.listens_for(Engine, "rollback")
@event.listens_for(Engine, "rollback_twophase")
def _forget(connection: Connection, *_: object) -> Transaction | None:
    if (transaction := _transactions.pop(connection, None)) is not None:
        transaction.stated.transaction_ended()
    return transaction
