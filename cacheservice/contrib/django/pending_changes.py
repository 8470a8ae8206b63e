"""What a database transaction still has to do to the cache when it ends.

A value that waits for the commit is stored only if its key is unchanged. A key with an entry has a version to
tell that. For a missing key, a lease that expires at once serves: its token still stores unless the key was
written, deleted or invalidated (driver.proto). A loaded value needs neither, because it has an age.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from math import inf
from typing import Any, Final, NamedTuple

from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.commands import Commands
from cacheservice.client.loading.held_values import DROPPED
from cacheservice.client.loading.uncached import STREAKS, Reason
from cacheservice.client.transactions.transaction import PendingWork, Transaction
from cacheservice.contrib.django.lock import HOLDER_MARK
from cacheservice.contrib.shared.client import NO_LOAD_SECONDS, SharedClient
from cacheservice.contrib.shared.key_patterns import KeyPattern
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import CacheServiceError, PermissionDenied, ResourceExhausted, format_key
from cacheservice.util.name_set import NameSet
from cacheservice.v1.cache_pb2 import SET_OUTCOME_STORED
from cacheservice.v1.explain_pb2 import ExplainRequest

ADDED: Final = "django:add"
"""The tag of the entries of `add` without model instances. They serve as locks and counters."""
MAX_BYTES: Final = 64 * 1024 * 1024
"""Limit of the keys and values that wait for one commit. Further writes become deletions."""
_WRITE_BYTES: Final = 400
_KEYS_PER_CALL: Final = 1_000
_DELETE_ATTEMPTS: Final = 3


class Watch(NamedTuple):
    """Tells whether a key has changed since. Without a token or a version, it counts as changed."""

    token: bytes = b""
    version: int = 0


@dataclass(slots=True)
class Write:
    """A value that only its transaction sees."""

    data: bytes
    ttl: float
    watch: Watch | None
    """None for a retained key, which is written whatever it has, and never deleted instead."""
    savepoint: int
    """The number of the last savepoint before it."""
    is_load: bool = False
    """A loaded value is merely dropped if it cannot be stored. Any other has outdated the key's entry."""
    since: float = -inf
    """For a loaded value that may be stored, the earliest `real_time` whose rows it may contain."""
    is_queried: bool = False
    """Whether a loader has made it with a query, so that the transaction's later writes may outdate it."""


class PendingChanges(PendingWork):
    """The changes of one transaction to the keys with the prefix `scope`."""

    def __init__(self, transaction: Transaction, shared: SharedClient, scope: str) -> None:
        self._transaction = transaction
        self.writes: dict[str, Write] = {}
        self.missed: dict[str, Watch] = {}
        """The watches of keys that the transaction has deleted and then read, for a `set` that follows."""
        self._shared, self._scope = shared, scope
        self._deleted = NameSet()
        self._patterns: dict[str, tuple[KeyPattern, Callable[[], object]]] = {}
        """Each with the call that deletes all its keys."""
        self._rewritten = NameSet()
        """The keys that were stored at once after a pattern had deleted them."""
        self._queried: set[str] = set()
        """The keys of the `writes` that `drop_loads` has yet to drop."""
        self._bytes = 0

    def has_deleted(self, key: str) -> bool:
        """Whether another caller may have cached the row that this transaction replaces."""
        return key in self._deleted or (
            key not in self._rewritten and any(each.matches(key) for each, _ in self._patterns.values())
        )

    def write(self, key: str, write: Write) -> None:
        """Raises ResourceExhausted if a retained value does not fit, since no deletion can stand for it."""
        needed = self._bytes + _size(key, write) - _size(key, self.writes.get(key, _NOTHING))
        if needed > MAX_BYTES and write.watch is None:
            raise ResourceExhausted(
                f"{format_key(key)} does not fit into the {MAX_BYTES:,} bytes that may wait for one commit:"
                " use smaller transactions"
            )
        self.writes[key], self._bytes = write, needed
        (self._queried.add if write.is_queried else self._queried.discard)(key)
        if needed > MAX_BYTES:
            self._give_up(key)

    def note_missed(self, keys: Collection[str]) -> None:
        if len(self.missed) + len(keys) > _KEYS_PER_CALL:
            self.missed.clear()
        if unwatched := [key for key in keys if key not in self.missed][:_KEYS_PER_CALL]:
            self.missed |= watch(self._shared, unwatched)

    def note_stored(self, key: str) -> None:
        """Notes that the transaction has replaced whatever it did to the key before."""
        self._take(key)
        self._deleted.discard(key)
        if self._patterns:
            self._rewritten.add(key)

    def note_deleted(self, keys: Collection[str]) -> None:
        for key in keys:
            self._drop(key)
        self._deleted.update(keys)

    def note_deleted_matching(self, pattern: KeyPattern, delete: Callable[[], object]) -> None:
        self.note_deleted(list(filter(pattern.matches, self.writes)))
        self.missed.clear()
        rewritten, self._rewritten = self._rewritten, NameSet()
        self._rewritten.update(filterfalse(pattern.matches, rewritten))
        self._patterns[pattern.text] = pattern, delete

    def drop_loads(self) -> None:
        """The transaction itself still sees them."""
        queried, self._queried = self._queried, set()
        for key in queried:
            self._count_dropped(key, self.writes[key])
            self.writes[key].since = -inf

    def _count_dropped(self, key: str, write: Write) -> None:
        if write.since > -inf:
            self._shared.count_uncached(key, Reason.TRANSACTION, f"{self._transaction.cause}, and {DROPPED}")

    def roll_back(self, savepoint: int) -> None:
        """Gives up the values since the savepoint. Deletions stay: an earlier change may need them."""
        for key in [key for key, write in self.writes.items() if write.savepoint >= savepoint]:
            self._give_up(key)

    def _take(self, key: str) -> Write:
        write = self.writes.pop(key, _NOTHING)
        self._bytes -= _size(key, write)
        self._queried.discard(key)
        self.missed.pop(key, None)
        return write

    def _give_up(self, key: str) -> None:
        write = self._drop(key)
        self._count_dropped(key, write)
        if write.watch is not None and not write.is_load:
            self._deleted.add(key)
            self._shared.count_uncached(
                key, Reason.SET_BECAME_DELETION, "it was rolled back, or is too large"
            )

    def _drop(self, key: str) -> Write:
        """Also releases the lease, which could keep the key's next write from getting one."""
        write = self._take(key)
        if write.watch is not None and write.watch.token:
            release = pb.ReleaseLeaseRequest(key=key, lease_token=write.watch.token)
            with suppress(CacheServiceError):
                self._shared.call([key], partial(_execute, [release]), None, is_fill=True)
        return write

    def apply(self) -> None:
        """Deletes the keys again, and stores the values. Errors are handled as for any other write."""
        shared, scope = self._shared, self._scope
        for pattern, delete in self._patterns.values():
            work = partial(pattern.delete, remove=self._delete_unless_rewritten)
            if shared.call([scope], work, None) is None:
                delete()
        for deleted in self._deleted.parts(_KEYS_PER_CALL):
            left = shared.call(deleted, partial(_delete_present, deleted), deleted)
            if left:
                shared.delete_many(left, scope)
        watched = {key: write for key, write in self.writes.items() if write.watch and any(write.watch)}
        stored: set[str] = set()
        if watched:
            stored = shared.call(watched, partial(self._store, watched), stored, is_fill=True)
        if stored:
            STREAKS.stored(scope)
        puts = {key: write for key, write in self.writes.items() if not (write.is_load or key in stored)}
        outdated = [key for key, write in puts.items() if write.watch is not None]
        if outdated and shared.call(outdated, lambda cache: cache.delete_many(outdated), None) is None:
            shared.failed_writes.add("key", outdated, scope, is_deletion=False)  # As after any failed `set`.
        for key in [] if shared.is_failing else outdated:
            shared.count_uncached(key, Reason.SET_BECAME_DELETION, "its key had changed before the commit")
        for key, write in puts.items():
            if write.watch is None:
                shared.set_many({key: write.data}, write.ttl, scope)
        loaded = ((key, write) for key, write in self.writes.items() if write.since > -inf)
        shared.store_held((key, write.data, write.ttl, write.since) for key, write in loaded)

    async def _delete_unless_rewritten(self, cache: Commands[bytes], keys: list[str]) -> int:
        left = await _delete_present([key for key in keys if key not in self._rewritten], cache)
        return await cache.delete_many(left)

    async def _store(self, writes: Mapping[str, Write], cache: Commands[bytes]) -> set[str]:
        """Returns the keys that were unchanged, and have their values now."""
        requests = []
        for key, write in writes.items():
            token, version = write.watch or Watch()
            request = pb.SetRequest(key=key, value=_encode(cache, key, write.data), ttl_seconds=write.ttl)
            if token:
                request.lease_token, request.load_seconds = token, NO_LOAD_SECONDS
            else:
                request.if_version = version
            requests.append(request)
        results = zip(writes, await _execute(requests, cache), strict=True)
        return {key for key, result in results if getattr(result, "outcome", None) == SET_OUTCOME_STORED}


_NOTHING: Final = Write(b"", 0, None, 0)


def _size(key: str, write: Write) -> int:
    return 0 if write is _NOTHING else _WRITE_BYTES + len(key) + len(write.data)


def watch(shared: SharedClient, keys: Collection[str]) -> dict[str, Watch]:
    async def work(cache: Commands[bytes]) -> list[Any]:
        lease = pb.LeaseOptions(unbraked=True, joins_query=True, watches=True)
        reads = [pb.GetRequest(key=key, lease=lease) for key in keys]
        results = await _execute(reads, cache)
        if results and all(isinstance(each, CacheServiceError) for each in results):
            raise results[0]
        return results

    found: dict[str, Any] = dict(zip(keys, shared.call(keys, work, [], is_fill=True), strict=False))
    return {
        key: Watch(read.lease_token, read.version)
        if isinstance(read := found.get(key), pb.GetResponse)
        else Watch()
        for key in keys
    }


# ruff: disable[SLF001]


async def is_added(key: str, cache: Commands[bytes]) -> bool:
    """Whether the key has an entry of `add`."""
    request = ExplainRequest(key=key)
    try:
        response = await cache._call_primary(
            lambda node, timeout: node.explain.Explain(request, timeout=timeout), key, 0
        )
    except PermissionDenied:
        return False
    return ADDED in response.entry.tags


def _encode(cache: Commands[bytes], key: str, data: bytes) -> bytes:
    return cache._values.encode(key, data)


async def _execute(requests: list[Any], cache: Commands[bytes]) -> list[Any]:
    """Returns the response or the error for each request."""
    operations = [RpcOperation(each.key, each, len(getattr(each, "value", b""))) for each in requests]
    return await cache._execute_many(operations)


# ruff: enable[SLF001]


async def _delete_present(keys: list[str], cache: Commands[bytes]) -> list[str]:
    """Deletes the entries that the keys have, except those of `add` and `lock`. Returns the keys that are
    still to be deleted, above all those without an entry, whose running loads that voids."""
    try:
        present = await cache.get_many(keys)
    except PermissionDenied:
        return keys
    return [key for key in keys if key not in present or not await _delete_entry(key, cache)]


async def _delete_entry(key: str, cache: Commands[bytes]) -> bool:
    for _ in range(_DELETE_ATTEMPTS):
        found = await cache.lookup(key)
        if found.value is None:
            break
        if found.value.startswith(HOLDER_MARK) or await is_added(key, cache):
            return True
        if await cache.delete(key, if_version=found.version):
            return True
    return False
