"""Keeps Django's cache from running ahead of the calling thread's database transactions.

`on_commit` cannot serve: it reports no rollback, forgets the deletions of a savepoint, runs after the
application's earlier hooks, and fails without autocommit. So a connection's own methods are wrapped.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import filterfalse
from typing import Any, Final, TypeVar
from weakref import WeakSet

from django.conf import settings
from django.db import connections

from cacheservice.client.spelling import throwaway_key
from cacheservice.contrib.isolation import Isolation, Reads, has_begun
from cacheservice.contrib.key_patterns import KeyPattern
from cacheservice.contrib.pending_changes import PendingChanges, Watch, Write, is_added, watch
from cacheservice.contrib.shared_client import SharedClient
from cacheservice.errors import CacheServiceError

T = TypeVar("T")

_log = logging.getLogger(__name__)

_SESSIONS: Final = ":django.contrib.sessions.cache"
"""Precedes the id of a session that is only in the cache. The ids have no underscore, unlike "cached_db"."""


_marks: Final[dict[int, WeakSet[_Transaction]]] = {}
"""The transactions with pending changes, by thread id. They spare a hit the look at its connections."""


class _Transaction:
    def __init__(self) -> None:
        self.changes: dict[tuple[SharedClient, str], PendingChanges] = {}
        self.reads = Reads()


class _Connection:
    """Follows the transactions of one of Django's connections."""

    def __init__(self, wrapper: Any) -> None:
        self.wrapper = wrapper
        self.transaction = _Transaction()
        self._isolation: Isolation | None = None
        for name in ("commit", "rollback", "close", "set_autocommit"):
            setattr(wrapper, name, partial(self._ending, name, getattr(wrapper, name)))
        wrapper.savepoint_rollback = partial(self._rolling_back, wrapper.savepoint_rollback)

    @property
    def has_begun(self) -> bool:
        return has_begun(self.wrapper.connection)

    def reads(self, *, is_new: bool = False) -> Reads:
        transaction, driver = self.transaction, self.wrapper.connection
        if transaction.reads.see_writes or not self.has_begun:
            return transaction.reads
        if self._isolation is None or self._isolation.connection is not driver:
            self._isolation = Isolation(self.wrapper.vendor, driver)
        reads = self._isolation.reads(transaction, is_new=is_new)
        if not is_new:
            transaction.reads = reads
        return reads

    def _ending(self, name: str, method: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        if self.wrapper.in_atomic_block and name != "close":
            return method(*arguments, **keywords)  # It raises.
        ended, self.transaction = self.transaction, _Transaction()
        try:
            result = method(*arguments, **keywords)
        except BaseException:  # A commit may have succeeded all the same.
            _end_uncommitted(ended)
            raise
        (_end if name == "commit" else _end_uncommitted)(ended)
        return result

    def _rolling_back(self, method: Callable[[str], None], sid: str) -> None:
        number = str(sid).rpartition("_x")[2]
        try:
            method(sid)
        finally:
            for changes in self.transaction.changes.values():
                changes.roll_back(int(number) if number.isdecimal() else 0)


def _end(transaction: _Transaction) -> None:
    ended, transaction.changes = transaction.changes, {}
    if (marked := _marks.get(threading.get_ident())) is not None:
        marked.discard(transaction)
        if not marked:
            del _marks[threading.get_ident()]
    with ExitStack() as each_despite_errors:
        for changes in ended.values():
            each_despite_errors.callback(changes.apply)


def _end_uncommitted(transaction: _Transaction) -> None:
    """Raises no error of the cache, which would hide the cause of the rollback."""
    for changes in transaction.changes.values():
        changes.roll_back(0)
    try:
        _end(transaction)
    except CacheServiceError as error:
        _log.error("could not delete the keys that a transaction has changed before its rollback: %s", error)


def _in_transactions() -> list[_Connection]:
    """Returns this thread's connections that are in a transaction, unless it is the one of a TestCase."""
    found = []
    for wrapper in connections.all(initialized_only=True) if settings.configured else ():
        is_test = any(getattr(block, "_from_testcase", False) for block in wrapper.atomic_blocks)
        if (
            wrapper.connection is not None
            and (wrapper.in_atomic_block or not wrapper.autocommit)
            and not is_test
        ):
            own = vars(wrapper)
            found.append(own.get("_cacheservice") or own.setdefault("_cacheservice", _Connection(wrapper)))
    return found


@contextmanager
def watching_queries() -> Iterator[Callable[[], bool]]:
    """Surrounds a loader or writer of the client. The result tells afterwards if its value is private.

    A loader that makes no query in a transaction, such as one that calls a service, is cached as usual.
    """
    owners = _in_transactions()
    begun, queried = [each for each in owners if each.has_begun], set[_Connection]()

    def note(owner: _Connection, execute: Callable[..., Any], *arguments: Any) -> Any:
        queried.add(owner)
        return execute(*arguments)

    with ExitStack() as watches:
        for owner in owners:
            watches.enter_context(owner.wrapper.execute_wrapper(partial(note, owner)))
        yield lambda: any(each.reads(is_new=each not in begun).are_private for each in queried)


def after_commits(call: Callable[[], object]) -> None:
    """Makes the call after each `atomic` block that is open. Django logs its error, and runs later hooks."""
    for each in _in_transactions():
        if each.wrapper.in_atomic_block:
            each.wrapper.on_commit(call, robust=True)


class Transactions:
    """The calls of one cache that depend on a transaction. Without one, they are those of `shared`."""

    def __init__(self, shared: SharedClient, scope: str, *, is_enabled: bool) -> None:
        self._shared, self._scope = shared, scope
        self._open: Callable[[], list[_Connection]] = _in_transactions if is_enabled else list

    @property
    def is_open(self) -> bool:
        return bool(self._open())

    # Reading

    def get(self, key: str) -> bytes | None:
        if threading.get_ident() in _marks and self.covers(key):
            write = self.waiting(key)
            return None if write is None else write.data
        return self._shared.get(key)

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        own = {key: self.waiting(key) for key in keys if self.covers(key)} if self._pending() else {}
        found = self._shared.get_many([key for key in keys if key not in own] if own else keys)
        return found | {key: write.data for key, write in own.items() if write is not None} if own else found

    def covers(self, key: str) -> bool:
        """Whether a transaction has changed the key, so that the cache's entry does not count for it."""
        return any(key in each.writes or each.has_deleted(key) for each in self._pending())

    def waiting(self, key: str) -> Write | None:
        return next((each.writes[key] for each in self._pending() if key in each.writes), None)

    def ttl(self, key: str) -> float | None:
        if self.covers(key):
            return None if (write := self.waiting(key)) is None else write.ttl
        return self._shared.ttl(key)

    def keys(self, prefix: str) -> Iterator[str]:
        yield from [key for each in self._pending() for key in each.writes if key.startswith(prefix)]
        yield from filterfalse(self.covers, self._shared.keys(prefix))

    def load(self, key: str, loader: Callable[[str], bytes], ttl: float) -> bytes | None:
        """Like `SharedClient.load`. The result is empty if a transaction keeps the loaded value to itself.

        The connections are asked only after a miss. An empty value gives up the lease for the next caller.
        """
        if threading.get_ident() in _marks and self.covers(key):
            return self.get(key) or self._load_privately(key, loader, ttl, Watch())
        is_declined = False

        def load_to_share(name: str) -> bytes:
            nonlocal is_declined
            begun = [each for each in self._open() if each.has_begun]
            if is_declined := any(each.reads().are_private for each in begun):
                return b""
            data = loader(name)  # It may write, as `get_or_create` does.
            if not any(each.reads(is_new=each not in begun).are_private for each in self._open()):
                return data
            self._defer_load(key, data, ttl, Watch())
            return b""

        data = self._shared.load(key, load_to_share, ttl)
        if not is_declined:
            return data
        may_store = self._sole_writer() is not None and not any(each.reads().are_old for each in self._open())
        return self._load_privately(
            key, loader, ttl, watch(self._shared, [key])[key] if may_store else Watch()
        )

    def _load_privately(self, key: str, loader: Callable[[str], bytes], ttl: float, watched: Watch) -> bytes:
        """Loads with a permit, but without the key's lease."""
        loaded = []

        def load(_name: str) -> bytes:
            loaded.append(loader(key))
            return b""

        self._shared.load(throwaway_key(key), load, ttl)
        self._defer_load(key, loaded[0] if loaded else loader(key), ttl, watched)
        return b""

    def keeps_private(self, key: str, data: bytes, ttl: float, *, is_constant: bool) -> bool:
        """Takes over a value that was loaded without a lease, unless it may be stored at once."""
        reads = [each.reads() for each in self._open()]
        is_old = not is_constant and any(each.are_old for each in reads)
        if not (is_old or any(each.see_writes for each in reads) or self.covers(key)):
            return False
        may_store = not (is_old or self.covers(key)) and self._sole_writer() is not None
        self._defer_load(key, data, ttl, watch(self._shared, [key])[key] if may_store else Watch())
        return True

    def _defer_load(self, key: str, data: bytes, ttl: float, watched: Watch) -> None:
        owners = self._writers() or self._open()
        if owners and self.waiting(key) is None:
            watched = Watch(watched.token) if len(owners) == 1 else Watch()  # An entry is never replaced.
            for owner in owners:
                self._changes(owner).write(
                    key, Write(data, ttl, watched, owner.wrapper.savepoint_state, True)
                )

    # Writing

    def set_many(self, values: Mapping[str, bytes], ttl: float) -> bool:
        writers = self._writers() if not all(map(_is_session, values)) else []
        if not writers:
            self.note_stored(values)
            return self._shared.set_many(values, ttl, self._scope)
        watches: Mapping[str, Watch | None]
        if self._shared.is_retained(self._scope):
            watches, writers = dict.fromkeys(values), writers[:1]
        else:  # With several writers, each commit changes what the right value is.
            watches = self._watch(values) if len(writers) == 1 else dict.fromkeys(values, Watch())
            self.note_stored(values)
        for writer in writers:
            for key, data in values.items():
                self._changes(writer).write(
                    key, Write(data, ttl, watches[key], writer.wrapper.savepoint_state)
                )
        return True

    def _watch(self, keys: Collection[str]) -> dict[str, Watch]:
        """Keeps the watches of waiting values: a key has one lease at a time."""
        earlier = ((key, self.waiting(key)) for key in keys)
        kept = {key: write.watch for key, write in earlier if write and write.watch and any(write.watch)}
        return kept | watch(self._shared, [key for key in keys if key not in kept])

    def note_stored(self, keys: Collection[str]) -> None:
        for changes in self._pending():
            for key in keys:
                changes.note_stored(key)

    def store_now(self, key: str) -> None:
        """Stores the key's waiting value, because a counter is changed at once."""
        if (write := self.waiting(key)) is None:
            return
        self.note_stored([key])
        if write.is_load:
            self._shared.call(
                [key], lambda cache: cache.set(key, write.data, write.ttl, if_absent=True), None
            )
        else:
            self._shared.set_many({key: write.data}, write.ttl, self._scope)

    def delete_many(self, keys: list[str]) -> int | None:
        owners, waiting = self._open(), 0
        if owners:
            waiting = sum(self.waiting(key) is not None for key in keys)
            # The next holder of a lock must not lose it at the commit, even if it is taking it just then.
            if len(keys) == 1 and not waiting and self._shared.call(keys, partial(is_added, keys[0]), False):
                owners = []
        for owner in owners:
            self._changes(owner).note_deleted(keys)
        deleted = self._shared.delete_many(keys, self._scope)
        return deleted if deleted is None else max(deleted, waiting)

    def delete_matching(self, pattern: KeyPattern, delete: Callable[[], T]) -> T:
        """Calls `delete`, which removes the keys that match."""
        for owner in self._open():
            self._changes(owner).note_deleted_matching(pattern, delete)
        return delete()

    def _writers(self) -> list[_Connection]:
        return [each for each in self._open() if each.reads().see_writes]

    def _sole_writer(self) -> _Connection | None:
        writers = self._writers()
        return writers[0] if len(writers) == 1 else None

    def _changes(self, owner: _Connection) -> PendingChanges:
        transaction, name = owner.transaction, (self._shared, self._scope)
        _marks.setdefault(threading.get_ident(), WeakSet()).add(transaction)
        return transaction.changes.get(name) or transaction.changes.setdefault(name, PendingChanges(*name))

    def _pending(self) -> list[PendingChanges]:
        if threading.get_ident() not in _marks:
            return []
        found = (each.transaction.changes.get((self._shared, self._scope)) for each in self._open())
        return [changes for changes in found if changes is not None]


def _is_session(key: str) -> bool:
    _, found, rest = key.partition(_SESSIONS)
    return bool(found) and "_" not in rest
