"""Keeps Django's cache from running ahead of the calling thread's database transactions."""

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import filterfalse
from math import inf
from typing import Final, TypeVar

from cacheservice.client.loading.uncached import Reason
from cacheservice.client.transactions.django import OF_THREAD, transactions
from cacheservice.client.transactions.reads import READS_UNCOMMITTED, Reads, note_transaction
from cacheservice.client.transactions.statements import Level
from cacheservice.client.transactions.transaction import Transaction
from cacheservice.contrib.django.pending_changes import PendingChanges, Watch, Write, is_added, watch
from cacheservice.contrib.django.recent_reads import MAX_NUMBER_BYTES, RecentReads
from cacheservice.contrib.shared.client import IsReadable, SharedClient
from cacheservice.contrib.shared.key_patterns import KeyPattern
from cacheservice.rpc.channel import real_time

T = TypeVar("T")

_SESSIONS: Final = ":django.contrib.sessions.cache"
"""Precedes the id of a session that is only in the cache. The ids have no underscore, unlike "cached_db"."""


class Transactions:
    """The calls of one cache that depend on a transaction. Without one, they are those of `shared`."""

    def __init__(self, shared: SharedClient, scope: str, *, is_enabled: bool) -> None:
        self._shared, self._scope = shared, scope
        self._is_enabled = is_enabled
        self._name = shared, scope
        """That of its PendingChanges in a transaction."""

    def _open(self) -> list[Transaction]:
        return transactions() if self._is_enabled else []

    @property
    def is_open(self) -> bool:
        return bool(self._open())

    # Reading

    def get(self, key: str) -> bytes | None:
        if not OF_THREAD.transactions:
            return self._shared.get(key)
        if self.covers(key):
            return self._read_own([key])[key]
        asked_at, data = real_time(), self._shared.get(key)
        self.note_read(key, data, asked_at)
        return data

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        if not OF_THREAD.transactions:
            return self._shared.get_many(keys)
        own = self._read_own([*filter(self.covers, keys)]) if self._pending() else {}
        others = [key for key in keys if key not in own] if own else keys
        asked_at, found = real_time(), self._shared.get_many(others)
        has_written = any(each.writes for each in OF_THREAD.transactions)
        for key in others:
            if (data := found.get(key)) is None or has_written or len(data) <= MAX_NUMBER_BYTES:
                self.note_read(key, data, asked_at)
        return found | {key: data for key, data in own.items() if data is not None} if own else found

    def _read_own(self, keys: list[str]) -> dict[str, bytes | None]:
        own = {key: self._own(key) for key in keys}
        for key, data in own.items():
            if (write := self.waiting(key)) is None or (write.is_load and not write.is_queried):
                self.note_read(key, data, real_time())  # A count may begin with the default of `get_or_set`.
        for writer in self._writers()[:1] if None in own.values() else ():
            self._changes(writer).note_missed([key for key, data in own.items() if data is None])
        return own

    def _own(self, key: str) -> bytes | None:
        """Returns the waiting value. A loader that uses it depends on the transaction."""
        if (write := self.waiting(key)) is None:
            return None
        for each in self._open():
            note_transaction(each)
        return write.data

    def note_read(self, key: str, data: bytes | None, asked_at: float) -> None:
        for each in OF_THREAD.transactions if self._is_enabled else ():
            if each.writes or data is None or len(data) <= MAX_NUMBER_BYTES:
                self._recent(each).note(key, data, asked_at)

    def _recent(self, transaction: Transaction) -> RecentReads:
        if not isinstance(reads := transaction.pending.get(self._shared), RecentReads):
            reads = transaction.pending[self._shared] = RecentReads(transaction)
        return reads

    def covers(self, key: str) -> bool:
        """Whether a transaction has changed the key, so that the cache's entry does not count for it."""
        for each in OF_THREAD.transactions:
            if self._name in each.pending:
                return any(key in changes.writes or changes.has_deleted(key) for changes in self._pending())
        return False

    def waiting(self, key: str) -> Write | None:
        return next((each.writes[key] for each in self._pending() if key in each.writes), None)

    def ttl(self, key: str, is_readable: IsReadable) -> float | None:
        if self.covers(key):
            return None if (write := self.waiting(key)) is None else write.ttl
        return self._shared.ttl(key, is_readable)

    def keys(self, prefix: str) -> Iterator[str]:
        yield from [key for each in self._pending() for key in each.writes if key.startswith(prefix)]
        yield from filterfalse(self.covers, self._shared.keys(prefix))

    def load(self, key: str, loader: Callable[[str], bytes], ttl: float) -> bytes | None:
        """Like `SharedClient.load`. The result is empty if a transaction keeps the loaded value to itself."""
        if OF_THREAD.transactions and self.covers(key):
            if (data := self._own(key)) is None:
                self.hold(key, self._shared.load_uncached(key, partial(loader, key)), ttl)
            return data or b""

        def load(name: str) -> bytes:
            if not self._is_enabled:
                with Reads(is_hidden=True):
                    return loader(name)
            began, statements = real_time(), self._statements()
            data = loader(name)  # It may write, as `get_or_create` does.
            for each in self._open():  # Even without a query, it may have used objects that were read before.
                note_transaction(each)
            is_queried = self._statements() != statements
            is_held = self.is_private() and self.hold(key, data, ttl, began, is_queried=is_queried)
            return b"" if is_held else data

        return self._shared.load(key, load, ttl)

    def _statements(self) -> int:
        return sum(each.statements for each in self._open())

    def is_private(self) -> bool:
        """Whether the caller may have read rows that are not committed."""
        return any(each.writes or each.level() is Level.READ_UNCOMMITTED for each in self._open())

    def keeps_private(self, key: str, data: bytes, ttl: float, *, is_constant: bool) -> bool:
        """Takes over a value that was loaded without a lease, unless it may be stored at once."""
        if is_constant and not (self._writers() or self.covers(key)):
            return False
        has_snapshot = any(each.reads_since() < inf for each in self._open())
        must_wait = has_snapshot or self.is_private() or self.covers(key)
        return must_wait and self.hold(key, data, ttl, is_queried=not is_constant)

    def hold(
        self, key: str, data: bytes, ttl: float, began: float | None = None, *, is_queried: bool = True
    ) -> bool:
        """Keeps a loaded value for the commit. Returns False outside a transaction.

        Its load `began` at that `real_time`; with None, at any time since the transaction's first statement.
        """
        owners = self._writers() or self._open()
        if not owners or self.waiting(key) is not None:
            return bool(owners)
        times = [each.began if began is None else each.reads_since() for each in self._open()]
        since = min(real_time() if began is None else began, *times)
        if any(each.level() is Level.READ_UNCOMMITTED for each in self._open()):
            since, cause = -inf, READS_UNCOMMITTED
        elif self.covers(key):
            since, cause = -inf, "it has deleted the key"
        elif len(owners) > 1:
            since, cause = -inf, "it uses several databases"
        else:
            cause = owners[0].cause
        if since == -inf:
            self._shared.count_uncached(key, Reason.TRANSACTION, cause)
        for owner in owners:
            self._changes(owner).write(
                key, Write(data, ttl, Watch(), owner.savepoint, True, since, is_queried)
            )
        return True

    # Writing

    def set_many(
        self,
        values: Mapping[str, bytes],
        ttl: float,
        is_count: Callable[[str, bytes | None], bool] | None = None,
    ) -> bool:
        """`is_count` says whether the key's new value only counts one more than the one that was read."""
        if all(map(_is_session, values)) or not self.is_private():
            return self._set_now(values, ttl)
        writers, is_retained = self._writers(), self._shared.is_retained(self._scope)
        may_fill = not is_retained and all(each.began > -inf for each in writers)
        counts, others = {}, {}
        for key, data in values.items():
            read, *_ = [self._recent(each).take(key) for each in writers or self._open()]
            missed_at = None if read is None or len(writers) > 1 else read.missed_at
            if is_count and read is not None and is_count(key, read.data):
                counts[key] = data
            elif missed_at is not None and may_fill and not self.covers(key):
                # It replaces nothing. It may be a flag or a count, which must outlast later writes.
                self.hold(key, data, ttl, missed_at, is_queried=False)
            else:
                others[key] = data
        if not writers:
            return self._set_now(counts | others, ttl)
        if others:
            self._set_at_commit(others, ttl, writers, is_retained=is_retained)
        return self._set_now(counts, ttl)

    def _set_now(self, values: Mapping[str, bytes], ttl: float) -> bool:
        self.note_stored(values)
        return not values or self._shared.set_many(values, ttl, self._scope)

    def _set_at_commit(
        self, values: Mapping[str, bytes], ttl: float, writers: list[Transaction], *, is_retained: bool
    ) -> None:
        watches: Mapping[str, Watch | None]
        if is_retained:
            watches, writers = dict.fromkeys(values), writers[:1]
        else:  # With several writers, each commit changes what the right value is.
            changes = self._changes(writers[0])
            watches = self._watch(values, changes) if len(writers) == 1 else dict.fromkeys(values, Watch())
            self.note_stored(values)
        for writer in writers:
            for key, data in values.items():
                self._changes(writer).write(key, Write(data, ttl, watches[key], writer.savepoint))

    def _watch(self, keys: Collection[str], changes: PendingChanges) -> dict[str, Watch]:
        """Keeps the watches of misses and of waiting values."""
        earlier = (
            (key, write.watch if (write := self.waiting(key)) else changes.missed.get(key)) for key in keys
        )
        kept = {key: each for key, each in earlier if each and any(each)}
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

    def _writers(self) -> list[Transaction]:
        return [each for each in self._open() if each.writes]

    def _changes(self, owner: Transaction) -> PendingChanges:
        if not isinstance(changes := owner.pending.get(self._name), PendingChanges):
            changes = owner.pending[self._name] = PendingChanges(owner, *self._name)
        return changes

    def _pending(self) -> list[PendingChanges]:
        own = OF_THREAD.transactions if self._is_enabled else ()
        return [
            changes for each in own if isinstance(changes := each.pending.get(self._name), PendingChanges)
        ]


def _is_session(key: str) -> bool:
    _, found, rest = key.partition(_SESSIONS)
    return bool(found) and "_" not in rest
