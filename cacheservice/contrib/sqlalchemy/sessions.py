"""Hooks on all sessions, which know what a session has changed, and how old its objects may be."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain
from math import inf
from typing import Any, Final

from sqlalchemy import Connection, event, inspect
from sqlalchemy.orm import Session, SessionTransaction

from cacheservice.client.transactions.reads import note_read_at, note_transaction, withhold
from cacheservice.client.transactions.statements import Level
from cacheservice.client.transactions.transaction import Transaction
from cacheservice.contrib.sqlalchemy import connections
from cacheservice.contrib.sqlalchemy.removals import Outdated
from cacheservice.contrib.sqlalchemy.tables import ReadTables, changed_tables, note_statement, tables_of

_STATE: Final = "_cacheservice"
"""An attribute of sessions. Applications copy their `info` to other sessions."""
HAS_CHANGES: Final = "the session had changed objects that the function may use"

type Remove = Callable[[Outdated, bool], None]
"""Removes entries. The second argument says whether it may raise."""


class SessionState:
    """What is known about a session. Most of it concerns its outermost transaction."""

    def __init__(self) -> None:
        self.runs = 0
        """Number of cached functions that have run with the session."""
        self.objects_since = inf
        """The earliest `real_time` at which an object of an earlier transaction may have been read."""
        self.reset()

    def reset(self) -> None:
        self.transactions: dict[Connection, Transaction] = {}
        self.flushed_tables: set[str] = set()
        self.outdated: dict[Remove, Outdated] = {}
        """The keys and the tags to remove when it ends."""
        self.has_committed = False

    def date_objects(self) -> float:
        """Returns `objects_since` for all objects; -inf if some may show rows that are never committed."""
        times = [
            -inf if each.has_lost_states or each.level() is Level.READ_UNCOMMITTED else each.began
            for each in self.transactions.values()
        ]
        return min([self.objects_since, *times])


def state_of(session: Session) -> SessionState:
    known: SessionState = vars(session).get(_STATE) or vars(session).setdefault(_STATE, SessionState())
    return known


def unflushed_tables(session: Session) -> set[str]:
    if session._is_clean():  # noqa: SLF001  (each hit asks, and the public sets are copies)
        return set()
    return changed_tables(chain(session.new, session.dirty, session.deleted))


class _Lookups:
    """Takes the place of an identity map's `get` while cached functions run. No event reports such a hit."""

    def __init__(self, identities: Any) -> None:
        self._look_up = identities.get
        self.watchers: list[Callable[[Any], None]] = []

    def __call__(self, key: Any, default: Any = None) -> Any:
        if (found := self._look_up(key, default)) is not default:
            for watcher in self.watchers:
                watcher(found)
        return found

    @classmethod
    @contextmanager
    def watched(cls, identities: Any, watcher: Callable[[Any], None]) -> Iterator[None]:
        lookups = vars(identities).setdefault("get", cls(identities))
        lookups.watchers.append(watcher)
        try:
            yield
        finally:
            lookups.watchers.remove(watcher)
            if not lookups.watchers:
                del identities.get


@contextmanager
def reading(session: Session, tables: ReadTables, inputs: Iterable[object]) -> Iterator[None]:
    """Surrounds a cached function, and tells the loaders around it what that depends on.

    A session does not read the rows again whose objects it has. The function counts as using them if it
    looks one up, as `get`, a query and a relationship do, or if there are any `inputs` that may lead to one.
    """
    state = state_of(session)
    old = {each for each in session.identity_map.all_states() if not each.expired}
    since = state.date_objects()
    is_used = bool(old or session.new) and any(True for _ in inputs)

    def note_lookup(found: Any) -> None:
        nonlocal is_used
        if (instance := inspect(found)) in old:
            is_used = True
            note_statement(" ".join(tables_of(instance.mapper)))

    state.runs += 1
    try:
        with tables.learning(), _Lookups.watched(session.identity_map, note_lookup):
            yield
    finally:  # A loader around it may catch the error, and cache what that means.
        for transaction in state.transactions.values():
            note_transaction(transaction)
        if is_used:
            note_read_at(min(since, state.date_objects()))
        if (unflushed := unflushed_tables(session)) and (is_used or tables.may_include(unflushed)):
            withhold(HAS_CHANGES)


@event.listens_for(Session, "after_transaction_create")
def _forget_expired_objects(session: Session, transaction: SessionTransaction) -> None:
    state = vars(session).get(_STATE)
    may_forget = transaction.parent is None and state is not None and state.objects_since < inf
    if may_forget and all(each.expired for each in session.identity_map.all_states()):
        state_of(session).objects_since = inf


@event.listens_for(Session, "after_begin")
def _note_connection(session: Session, _transaction: SessionTransaction, connection: Connection) -> None:
    state_of(session).transactions[connection] = connections.transaction_of(connection)


@event.listens_for(Session, "detached_to_persistent")
def _note_foreign_object(session: Session, _instance: object) -> None:
    state_of(session).objects_since = -inf


@event.listens_for(Session, "after_flush")
def _note_flush(session: Session, _context: object) -> None:
    state_of(session).flushed_tables |= unflushed_tables(session)


@event.listens_for(Session, "after_commit")
def _note_commit(session: Session) -> None:
    state_of(session).has_committed = not session.in_nested_transaction()


@event.listens_for(Session, "after_transaction_end")
def _end(session: Session, transaction: SessionTransaction) -> None:
    """Not `after_commit`, which also fires when a savepoint is released."""
    if transaction.parent is not None or (state := vars(session).get(_STATE)) is None:
        return
    transactions, outdated, has_committed = state.transactions, state.outdated, state.has_committed
    has_lost_writes = not has_committed and any(each.writes for each in transactions.values())
    state.objects_since = -inf if has_lost_writes else state.date_objects()
    state.reset()
    with ExitStack() as last_first_despite_errors:
        for connection, each in transactions.items():
            last_first_despite_errors.callback(connections.end, connection, each, has_committed=has_committed)
        for remove, names in outdated.items():  # An error would hide the cause of a rollback.
            last_first_despite_errors.callback(remove, names, has_committed)
