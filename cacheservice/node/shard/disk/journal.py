"""Buffers the journal's records until they are written, and lets writes wait until they are durable.

The shard adds a record for each change in a journaled namespace. `cacheservice.persistence` writes the
records with group commit. This module does no I/O.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final
from zlib import crc32

from cacheservice.errors import NotOnDisk
from cacheservice.node.collections.large import Delta, Large, encode_deltas
from cacheservice.node.deferred import Deferred, MaybeDeferred, T
from cacheservice.node.namespaces import JournalMode, Namespaces
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone, covered_policies, plain_kind
from cacheservice.store import tags_of
from cacheservice.telemetry.latency import CALL_WAITS, DISK

MAX_PENDING_BYTES: Final = 32 << 20
"""Size of the pending records above which every journaled write waits for the disk."""
MIN_PENDING_BYTES: Final = 2 << 20
PENDING_PART: Final = 32
"""Journaled writes wait once the pending records exceed max_memory / PENDING_PART, within the bounds above.

Records share their values with the store, and take memory only once it has replaced or removed them.
"""
RECORD_BYTES: Final = 100
"""Approximate size of a record without its value, in bytes."""
MAX_MISSED_KEYS: Final = 1_000
"""Number of recorded absences that are remembered, so that polling an empty queue needs no disk."""


class Edits:
    """The deltas that lead to a revision of a large collection from one that is on the disk."""

    def __init__(self, revision: int, deltas: list[Delta]) -> None:
        self.revision = revision
        self.deltas = deltas


class PendingRecords:
    """The records of one group commit: the latest change of each key.

    On replay, the higher version wins between an entry and a tombstone. A drop comes first, and
    voids all earlier records of its key, so that a lower version can follow it.
    """

    __slots__ = (
        "dropped",
        "edits",
        "entries",
        "is_atomic",
        "is_durable",
        "needs_time",
        "on_disk",
        "parts",
        "range_tombstones",
        "removals",
        "size",
    )

    def __init__(self) -> None:
        self.entries: dict[str, bytes] = {}
        """Packed entries by key."""
        self.edits: dict[str, Edits] = {}
        """The deltas of the large collections in `entries`. A collection without any is written whole."""
        self.parts: list[tuple[str, bytes]] = []
        """The keys and parts of large collections that are arriving from other nodes."""
        self.removals: dict[str, int] = {}
        """Versions of the removals by key."""
        self.dropped: dict[str, int] = {}
        """Versions of entries that this node has dropped as unowned or outdated, by key."""
        self.range_tombstones: list[RangeTombstone] = []
        self.is_atomic = False
        """Whether a restart must replay all records or none, because they include a transaction."""
        self.is_durable = False
        self.needs_time = False
        """Whether to commit even without records, for the sake of the commit's clock reading."""
        self.size = 0
        """Approximate size in bytes."""
        self.on_disk: asyncio.Future[str] | None = None
        """Future for the writes that wait for durability, if any. Its result is the disk error, or ""."""

    def has(self, key: str) -> bool:
        return key in self.entries or key in self.removals or key in self.dropped

    def complete(self, failure: str = "") -> None:
        """Wakes the waiting writes. `failure` is empty if the records are durable, or else the reason."""
        self.is_durable = not failure
        if self.on_disk is not None and not self.on_disk.done():
            self.on_disk.set_result(failure)


class DurableTags:
    """A superset of the tags that entries with `journal = "write"` have on this node's disk.

    It keeps 14 bits of a hash of each tag's part before the first colon, and forgets none.
    """

    def __init__(self) -> None:
        self._hashes: set[int] = set()

    def add(self, packed: bytes) -> None:
        for tag in tags_of(packed):
            self._hashes.add(_tag_hash(tag))

    def may_have(self, tag: str) -> bool:
        return _tag_hash(tag) in self._hashes


def _tag_hash(tag: str) -> int:
    return crc32(tag.partition(":")[0].encode()) & 0x3FFF


class Journal:
    """Collects records until the writer calls `take`, which it must do at least once a second."""

    def __init__(self, node_id: str, namespaces: Namespaces, tags: DurableTags, max_memory: int) -> None:
        self.failure = ""
        """The last disk error, until a snapshot covers the records that were lost; otherwise empty.

        Meanwhile the node accepts nothing with `journal = "write"`, so its disk lacks no acknowledged write.
        """
        self.is_slow = False
        """Whether commits have been late for seconds. The node accepts writes, but asks to be excluded."""
        self.sync_requested = asyncio.Event()
        """Set while a caller waits for the pending records to become durable."""
        self._node_id = node_id
        self._namespaces = namespaces
        self._tags = tags
        self._max_pending = min(MAX_PENDING_BYTES, max(MIN_PENDING_BYTES, max_memory // PENDING_PART))
        self._pending = PendingRecords()
        self._writing = PendingRecords()
        self._missed: set[str] = set()
        self._staged: dict[str, int] = {}
        """By key, the revision of a staged collection whose parts are all in the journal."""

    def wrote(self, key: str, packed: bytes) -> None:
        """Records an entry, if its namespace has a journal."""
        mode = self._namespaces.of(key).journal
        if mode:
            self._missed.discard(key)
            self._pending.entries[key] = packed
            self._account(mode, len(packed))
            if mode is JournalMode.WRITE:
                self._tags.add(packed)

    def edited(self, key: str, before: int, deltas: list[Delta], large: Large) -> None:
        """Records a large collection's deltas after `wrote`, so that it need not be written as a whole.

        `before` is the revision that it has replaced, or 0. The deltas are used if the disk has their base.
        """
        mode, edits = self._namespaces.of(key).journal, self._pending.edits
        if not mode:
            return
        if not large.base or self._staged.get(key) == large.base:
            self._staged.pop(key, None)
            edits[key] = Edits(large.revision, list(deltas))
        elif large.base != before:
            edits[key] = Edits(0, [])
            self._account(mode, large.memory)
        elif (earlier := edits.setdefault(key, Edits(before, []))).revision == before:
            earlier.revision = large.revision
            earlier.deltas += deltas
        self._account(mode, large.pending_bytes)

    def staged(self, key: str, part: bytes, base: int, revision: int) -> None:
        """Records a part as it arrives. Writing all at the end would hold up the commits of other keys."""
        mode = self._namespaces.of(key).journal
        if not mode or (base and self._staged.get(key) != base):
            return
        if not base and key in self._staged:
            self._abandon(key)
        self._staged[key] = revision
        self._pending.parts.append((key, part))
        self._account(mode, len(part))

    def keep_staged(self, is_staged: Callable[[str, int], bool]) -> None:
        """Records which collections were given up: those whose key and revision are no longer staged."""
        for key, revision in list(self._staged.items()):
            if not is_staged(key, revision):
                self._abandon(key)

    def _abandon(self, key: str) -> None:
        """Has a replay free the key's staged collection, by a last part that leads to revision 0."""
        revision = self._staged.pop(key)
        if key not in self._pending.entries:  # It would be written after this part, and may need the others.
            self._pending.parts.append((key, encode_deltas([Delta(revision, 0, b"")])))
            self._pending.size += RECORD_BYTES

    def removed(self, key: str, version: int) -> None:
        """Records that the key was removed at that version, if its namespace has a journal."""
        mode = self._namespaces.of(key).journal
        if mode:
            self._missed.discard(key)
            self._pending.removals[key] = version
            self._account(mode, 0)

    def dropped(self, key: str, version: int) -> None:
        """Records that an entry was dropped after a handoff, if its namespace has a journal."""
        if self._namespaces.of(key).journal:
            self._pending.entries.pop(key, None)
            self._pending.removals.pop(key, None)
            self._pending.dropped[key] = version
            self._pending.size += RECORD_BYTES

    def missed(self, key: str) -> None:
        """Records that a key with `journal = "write"` has no entry; the write-intent log covers other keys.

        Writes, hints and handoffs see only the entries in memory. One that was evicted or has expired would
        miss them, and so must not return from the disk.
        """
        if key not in self._missed and self._namespaces.awaits_disk(key):
            if len(self._missed) >= MAX_MISSED_KEYS:
                self._missed.clear()
            self._missed.add(key)
            self.dropped(key, 0)

    def record_time(self) -> None:
        """Forces a commit, whose clock reading keeps expired entries from returning after a restart."""
        self._pending.needs_time = True

    def keep_together(self, keys: Sequence[str]) -> None:
        """Has a restart replay all pending changes of a transaction's keys, or none."""
        if any(self._pending.has(key) for key in keys):
            self._pending.is_atomic = True

    def invalidated(self, tombstone: RangeTombstone, stored: RangeTombstone | None = None) -> None:
        """Records an invalidation, or its `stored` form, if it may concern a namespace with a journal."""
        mode = self._mode_of(tombstone)
        if mode:
            self._pending.range_tombstones.append(stored or tombstone)
            self._account(mode, 0)

    def _mode_of(self, tombstone: RangeTombstone) -> JournalMode:
        return max(
            [each.journal for each in covered_policies(tombstone, self._namespaces)], default=JournalMode.NONE
        )

    def _account(self, mode: JournalMode, size: int) -> None:
        self._pending.size += RECORD_BYTES + size
        if mode is JournalMode.WRITE or self._pending.size > self._max_pending // 2:
            self.sync_requested.set()

    def take(self) -> PendingRecords:
        """Removes and returns the pending records. The caller must write them and call their `complete`."""
        if self.failure or not self._writing.is_durable:
            self._missed.clear()
            self._staged.clear()
        records, self._pending = self._pending, PendingRecords()
        self._writing = records
        self.sync_requested.clear()
        return records

    def failed(self, reason: str) -> None:
        """Notes that records were lost to a disk error; see `failure`."""
        self.failure = reason

    def recovered(self) -> None:
        """Ends the `failure`, because a snapshot covers the lost records."""
        self.failure = ""

    def became_slow(self) -> None:
        """Notes that commits have been late for seconds; see `is_slow`."""
        self.is_slow = True

    def caught_up(self) -> None:
        """Notes that commits are on time again."""
        self.is_slow = False

    def refuses(self, keys: Sequence[str]) -> bool:
        """Whether the disk is failing, and any of the keys needs `journal = "write"` durability."""
        return bool(self.failure) and any(map(self._namespaces.awaits_disk, keys))

    def check(self, key: str) -> None:
        """Raises NotOnDisk if the key cannot be written at present."""
        if self.refuses((key,)):
            raise NotOnDisk(f"not written, because the disk of {self._node_id} fails: {self.failure}")

    def errors(self, keys: Sequence[str], failure: str) -> dict[int, NotOnDisk]:
        """Returns an error, by position, for each applied write that had to be durable and is not."""
        error = NotOnDisk(f"written, but not to the disk of {self._node_id}: {failure}")
        return {row: error for row, key in enumerate(keys) if self._namespaces.awaits_disk(key)}

    def needs_sync(self, keys: Sequence[str]) -> bool:
        """Whether a write of the keys must wait for the next sync before it is acknowledged."""
        pending, writing = self._pending, self._writing
        for key in keys:
            if pending.size > self._max_pending and pending.has(key):
                return True
            is_unwritten = pending.has(key) or (not writing.is_durable and writing.has(key))
            if (is_unwritten or self.failure) and self._namespaces.awaits_disk(key):
                return True
        return False

    def request_sync(self, keys: Sequence[str]) -> bool:
        """Requests an immediate sync if any of the keys is journaled, and returns whether it did."""
        is_journaled = any(self._namespaces.of(key).journal for key in keys)
        if is_journaled:
            self.sync_requested.set()
        return is_journaled

    def wait_durable(
        self, done: MaybeDeferred[T], timeout_ms: int, on_failure: Callable[[T, str], T]
    ) -> Deferred[T]:
        """Defers the result `done` until the pending records are durable.

        If the sync fails, or takes three quarters of `timeout_ms`, the result is replaced by
        `on_failure(result, reason)`. The last quarter is left for the response.
        """
        wait = _DurabilityWait(done, self.sync(), max(1, timeout_ms * 3 // 4), on_failure)
        return Deferred(wait.ready, (wait.result,))

    def sync(self) -> asyncio.Future[str]:
        """Requests a commit of the pending records. Returns their `on_disk`, which must not be cancelled."""
        self.sync_requested.set()
        records = self._pending
        if records.on_disk is None:
            records.on_disk = asyncio.get_running_loop().create_future()
        return records.on_disk

    def may_hold(self, tombstone: RangeTombstone) -> bool:
        """Whether the disk may have entries with `journal = "write"` that the range tombstone covers."""
        if plain_kind(tombstone.kind) is RangeKind.TAG and not self._tags.may_have(tombstone.pattern):
            return False
        return self._mode_of(tombstone) is JournalMode.WRITE

    def wait_for_range_tombstone(self, tombstone: RangeTombstone, timeout_ms: int) -> Deferred[str] | None:
        """Waits until a range tombstone that was just recorded is durable; the result is any disk error.

        Returns None unless it may cover a namespace with `journal = "write"`.
        """
        if self._mode_of(tombstone) is not JournalMode.WRITE:
            return None
        return self.wait_durable("", timeout_ms, lambda _, failure: failure)


class _DurabilityWait:
    """A result that waits for the disk, and perhaps for other nodes."""

    def __init__(
        self,
        done: Any,
        on_disk: asyncio.Future[str],
        timeout_ms: int,
        on_failure: Callable[[Any, str], Any],
    ) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = loop.create_future()
        self._done = done
        self._on_failure = on_failure
        self._failure = ""
        self._waits_for_disk = True
        self._waits = CALL_WAITS.get()
        if self._waits is not None:
            self._waits.begin(DISK)
        self._timer = loop.call_later(
            timeout_ms / 1_000, self._end_disk_wait, f"no answer within {timeout_ms:,} ms"
        )
        on_disk.add_done_callback(self._on_sync)
        if isinstance(done, Deferred):
            done.future.add_done_callback(self._finish)

    def result(self, _: object) -> Any:
        result = self._done.result() if isinstance(self._done, Deferred) else self._done
        return self._on_failure(result, self._failure) if self._failure else result

    def _on_sync(self, on_disk: asyncio.Future[str]) -> None:
        self._end_disk_wait("the node stops" if on_disk.cancelled() else on_disk.result())

    def _end_disk_wait(self, failure: str) -> None:
        if not self._waits_for_disk:
            return
        self._waits_for_disk = False
        self._timer.cancel()
        self._failure = failure
        if self._waits is not None:
            self._waits.end(DISK)
        self._finish()

    def _finish(self, _: object = None) -> None:
        is_done = not isinstance(self._done, Deferred) or self._done.future.done()
        if is_done and not self._waits_for_disk and not self.ready.done():
            self.ready.set_result(None)
