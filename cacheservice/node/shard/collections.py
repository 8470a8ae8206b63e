"""Operations on the sorted sets, hashes, lists and sets of a node, each of which is an entry."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import InvalidArgument, WrongKind
from cacheservice.node.collections.edit import Edit, Part, Patch
from cacheservice.node.collections.expiry import expire_with_fields, own_expiry
from cacheservice.node.collections.form import HASH, check_count, check_size, count_in, kind_at, wrong_kind
from cacheservice.node.collections.hashes import PackedHash
from cacheservice.node.collections.held import ID_SECONDS, NO_IDS, Held, start_of
from cacheservice.node.operations import (
    Change,
    CollectionOutcome,
    CollectionRead,
    CollectionWritten,
    ReadCollection,
    WriteCollection,
)
from cacheservice.node.shard.entries import VersionedEntries, is_there
from cacheservice.node.shard.leases import version_in
from cacheservice.store import (
    Entry,
    Packed,
    is_absent,
    is_collection,
    load_ms_of,
    pack,
    parted,
    tags_of,
    ttl_of,
    unpack,
    value_start,
    version_of,
)

MAX_COLLECTION_BYTES: Final = 1024 * 1024
"""Default maximum size of a collection."""


class Collections:
    """Each operation is a single step, which waits for nothing."""

    def __init__(
        self,
        entries: VersionedEntries,
        clock: Clock,
        random: Random,
        max_bytes: int,
        expires: Callable[[str, int, int], int],
    ) -> None:
        """`expires` tells when a key that is written now expires, given its time to live and the time."""
        self._entries = entries
        self._clock = clock
        self._random = random
        self._max_bytes = max_bytes
        self._expires = expires

    def read(self, operation: ReadCollection) -> CollectionRead:
        """Raises WrongKind if a key holds something else."""
        now = self._clock.now_ms()
        store = self._entries.store
        held = [self._held(store.get(operation.key, now), now)]
        held += [self._held(store.get(key, now), now) for key in operation.others]
        response, size = operation.read(held)
        answer = CollectionRead(response, size, any(one.version for one in held))
        if operation.for_copy and answer.found:
            answer.copy_ttl_ms = _unchanged_ms(held[0])
        return answer

    def write(self, operation: WriteCollection) -> tuple[CollectionWritten, Change | None]:
        """Raises InvalidArgument, WrongKind, CollectionTooLarge or EntryTooLarge, and then has changed
        nothing."""
        now = self._clock.now_ms()
        if operation.renews and not operation.ttl_ms and not self._expires(operation.key, 0, now):
            bound = "above 0 to renew a time to live, unless the namespace has a default"
            raise InvalidArgument.of("terms.ttl_seconds", bound, "0")
        packed = self._entries.store.peek(operation.key, now)
        held = self._held(packed, now)
        skipped = self._why_not(operation, held)
        if skipped is CollectionOutcome.CONFLICT and not held.version:
            written = self._written(operation.show(held), skipped, held)
            if packed is not None and is_absent(packed):
                # It was loaded and found empty, which it may be no longer.
                return written, self._remove(operation.key)
            return written, self._missed(operation, held, now)
        if skipped is not None:
            change = self._as_it_is(operation.key) if skipped is CollectionOutcome.ALREADY_DONE else None
            return self._written(operation.show(held), skipped, held), change
        if operation.lease_token:
            held = self._held(None, now)
        edit, response = operation.write(held)
        if edit is None and held.version and (operation.request_id or _sets_ttl(operation, held, now)):
            edit = Edit(held.packed, [(held.start, len(held.packed))])
        if edit is None:
            change = None if held.version else self._missed(operation, held, now)
            done = self._written(response, CollectionOutcome.DONE, held)
            return done, change or self._as_it_is(operation.key)
        check_size(edit.size, self._max_bytes)
        ids = held.ids_with(operation.request_id)
        if edit.parts or ids:
            change, size = self._put(operation, held, [*(ids or [NO_IDS]), *edit.parts], now)
            return CollectionWritten(
                response, CollectionOutcome.DONE, change.version if size else 0, size
            ), change
        return CollectionWritten(response, CollectionOutcome.DONE, 0, 0), self._remove(operation.key)

    def no_plain_value(self, packed: Packed) -> WrongKind | None:
        """Returns the error for an operation on plain values on this collection; None if it is empty."""
        now = self._clock.now_ms()
        held = self._held(packed, now)
        if not held.version:
            return None
        error = wrong_kind(kind_at(packed, held.start), "value")
        error.metadata["version"] = str(held.version)
        error.metadata["age_ms"] = str(max(0, now - unpack(parted(packed)[0]).created))
        return error

    def _why_not(self, operation: WriteCollection, held: Held) -> CollectionOutcome | None:
        """Returns why the write must not take place, or None."""
        if held.has_done(operation.request_id):
            return CollectionOutcome.ALREADY_DONE
        is_other = operation.if_version is not None and operation.if_version != held.version
        if is_other or (operation.if_present and not held.version):
            return CollectionOutcome.CONFLICT
        token = operation.lease_token
        if token and self._entries.why_void(operation.key, token, operation.tags):
            self._entries.leases.refuse(operation.key, token)
            return CollectionOutcome.LEASE_VOID
        return None

    def _missed(self, operation: WriteCollection, held: Held, now: int) -> Change | None:
        """Handles a write that changed nothing because there is no collection.

        A load in progress may have read the origin before the write, so the key gets a version above that of
        the lease. Watchers are told in any case: near caches may have copies of what was evicted.
        """
        if self._voids_load(operation):
            ids = held.ids_with(b"")
            return self._put(operation, held, ids, now)[0] if ids else self._remove(operation.key)
        on_change = self._entries.on_change
        if on_change is not None:
            on_change(operation.key, self._entries.reading())
        return None

    def _voids_load(self, operation: WriteCollection) -> bool:
        """Whether somebody else may be loading what the write has not found."""
        if operation.lease_token:
            return False
        leases = self._entries.leases
        if leases.is_held(operation.key):
            return True
        # A replica does not know the leases of the owner that it stands in for, and that one may be alive.
        # But a caller whose version did not match will try again, and must not lose the owner's collection.
        return operation.if_version is None and not leases.is_primary(operation.key)

    def _remove(self, key: str) -> Change:
        version = self._entries.reading()
        self._entries.remove(key, version)
        return Change(key, version, None)

    def _put(self, operation: WriteCollection, held: Held, parts: list[Part], now: int) -> tuple[Change, int]:
        """Stores the new value. Returns the change for the replicas, and the number of rows."""
        key = operation.key
        edit = Edit(held.packed, parts)
        version = version_in(operation.lease_token) or self._entries.reading()
        entry = self._entry(operation, held, version, now)
        head = pack(entry)
        packed = Packed(edit.value(head))
        start = start_of(packed, len(head))
        size = count_in(packed, start)
        check_count(size)
        if expire_with_fields(entry, packed, start, now, held.now):
            head = pack(entry)
            packed = Packed(edit.value(head))
        if not size:
            # Ids alone: a miss for everybody, that is kept for as long as they count.
            head = pack(Entry(b"", version, now, now, stale_if_error_ms=ID_SECONDS * 1_000, collection=True))
            packed = Packed(edit.value(head))
        self._entries.put(key, version, packed)
        change = Change(key, version, packed)
        if held.entry_version:
            patch = Patch.of(held.entry_version, parts, held.value_start)
            if patch.size < edit.size // 2:
                change.brief = Change(key, version, head, patch)
        return change, size

    def _entry(self, operation: WriteCollection, held: Held, version: int, now: int) -> Entry:
        """Returns the new entry without its value."""
        if held.version and not _sets_ttl(operation, held, now):
            expires = _own_expiry(held, now)
        else:
            expires = self._expires(operation.key, operation.ttl_ms, now)
        tags = tags_of(held.packed) if held.version else operation.tags
        return Entry(b"", version, now, expires, tags=tags, collection=True)

    def _as_it_is(self, key: str) -> Change | None:
        """Returns what makes sure that the replicas hold the same as this node.

        A write that changes nothing may be a repeated one, which has not reached them yet.
        """
        change = self._entries.change(key)
        if change is not None and change.packed is not None:
            head, _ = parted(change.packed)
            change.brief = Change(key, change.version, head, Patch(change.version, [(0, 0)], [b""]))
        return change

    def _written(self, response: object, outcome: CollectionOutcome, held: Held) -> CollectionWritten:
        """Returns the answer to a write that has left the collection as it was."""
        return CollectionWritten(
            response, outcome, held.version, count_in(held.packed, held.start) if held.version else 0
        )

    def _held(self, packed: bytes | None, now: int) -> Held:
        wall_ms = self._clock.wall_ms()
        if packed is None or not (is_collection(packed) or is_there(packed, now)):
            return Held(b"", 0, 0, wall_ms, self._random)
        if not is_collection(packed):
            raise wrong_kind("value", "collection")
        return Held(
            packed, value_start(packed), version_of(packed), wall_ms, self._random, ttl_of(packed, now)
        )


def _own_expiry(held: Held, now: int) -> int:
    return own_expiry(now + held.ttl_ms if held.ttl_ms else 0, load_ms_of(held.packed))


def _sets_ttl(operation: WriteCollection, held: Held, now: int) -> bool:
    """Whether the write's time to live applies to an existing collection: if it renews, or there is none."""
    return operation.renews or (operation.ttl_ms > 0 and not _own_expiry(held, now))


def _unchanged_ms(held: Held) -> int:
    """Returns the time until the collection expires, or one of its fields; 0 for never."""
    ttl_ms = held.ttl_ms
    if held.packed[held.start] != HASH:
        return ttl_ms
    field_ms = PackedHash(held.packed, held.start, now=held.now).shortest_ttl_ms()
    return min(ttl_ms, field_ms) if ttl_ms and field_ms else ttl_ms or field_ms
