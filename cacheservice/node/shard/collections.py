"""Executes reads and writes of sorted sets, hashes, lists and sets on a shard, each atomically.

A write here takes a shorter way than a transaction, and may have a lease, a condition and an idempotency key.
Both build their entries with `expiry.next_head`, `pack_collection` and `delta`.
"""

from cacheservice.errors import InvalidArgument, Overloaded, WrongKind
from cacheservice.node.changes import Change
from cacheservice.node.collections.edit import Edit, Part, Patch
from cacheservice.node.collections.encoding import HASH, count_in, has_expiring_fields, kind_at, wrong_kind
from cacheservice.node.collections.forms import fitted
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.stored import StoredCollection, pack_collection, start_of, unpack_head
from cacheservice.node.loading.loading import version_in
from cacheservice.node.operations import (
    CollectionOutcome,
    CollectionRead,
    CollectionWritten,
    ReadCollection,
    WriteCollection,
)
from cacheservice.node.shard import expiry, large, room
from cacheservice.node.shard.observer import Deleter
from cacheservice.node.shard.shard import Shard, is_present
from cacheservice.store import Entry, Packed, is_absent, is_collection, ttl_of, value_start, version_of
from cacheservice.wire.pop_ids import LARGE_RESULT_BYTES, POPPED_ELEMENTS, TOO_MANY_POPS


def read(shard: Shard, operation: ReadCollection, now: int) -> CollectionRead:
    """Executes a read of one or more collections. Raises WrongKind if a key holds another data type."""
    store = shard.store
    stored = [_open(shard, store.get(operation.key, now), now)]
    if operation.others:
        stored += [_open(shard, store.get(key, now), now) for key in operation.others]
    response, size = operation.read(stored)
    result = CollectionRead(response, size, any(one.version for one in stored))
    if operation.for_copy and result.found:
        result.copy_ttl_ms = next_expiry_ms(stored[0])
    return result


def write(shard: Shard, operation: WriteCollection, now: int) -> tuple[CollectionWritten, Change | None]:
    """Executes a write to a collection; returns its result, and the change to replicate, if any.

    Raises InvalidArgument, WrongKind or ResourceExhausted, and then has changed nothing.
    """
    key = operation.key
    if operation.renews and not operation.ttl_ms and not expiry.expiry_times(shard, key, 0, 0, now)[0]:
        bound = "above 0 to renew a time to live, unless the namespace has a default"
        raise InvalidArgument.of("options.ttl_seconds", bound, "0")
    packed = shard.store.peek(key, now)
    stored = _open(shard, packed, now)
    skipped = _rejection(shard, operation, stored)
    if skipped is CollectionOutcome.CONFLICT and not stored.version:
        written = _unchanged_result(operation.skipped_response(stored), skipped, stored)
        if packed is not None and is_absent(packed):
            # The negative entry says that the origin has no elements, which may no longer be true.
            return written, _remove(shard, key)
        return written, _write_to_missing(shard, operation, stored, now)
    if skipped is not None:
        return _unchanged_result(operation.skipped_response(stored), skipped, stored), None
    if operation.lease_token:
        stored = _open(shard, None, now)
    edit, response = operation.write(stored)
    is_full = operation.is_pop and not shard.completions.has_room_for_large_pop(operation, now)
    if is_full and response.ByteSize() >= LARGE_RESULT_BYTES:
        raise Overloaded(TOO_MANY_POPS, resource=POPPED_ELEMENTS, retry_after_ms="20")
    if edit is None and stored.version and (operation.idempotency_key or _sets_ttl(operation, _head(stored))):
        edit = stored.unchanged()
    if edit is None:
        change = None if stored.version else _write_to_missing(shard, operation, stored, now)
        done = _unchanged_result(response, CollectionOutcome.DONE, stored)
        return done, change
    edit = fitted(edit)
    parts = stored.with_ids(edit.parts, operation.idempotency_key)
    if parts:
        change, size = _put(shard, operation, stored, parts, edit.large, now)
        return CollectionWritten(
            response, CollectionOutcome.DONE, change.version if size else 0, size
        ), change
    return CollectionWritten(response, CollectionOutcome.DONE, 0, 0), _remove(shard, key)


def delta(key: str, packed: Packed, parts: list[Part], base: int, base_start: int) -> Change | None:
    """Returns a new entry as a patch of the entry with version `base`, if that halves its size.

    `parts` is the new value in terms of that entry, whose own value begins at `base_start`.
    """
    patch, start = Patch.of(base, parts, base_start), value_start(packed)
    is_small = patch.size < (len(packed) - start) // 2
    return Change(key, version_of(packed), Packed(packed[:start]), patch) if is_small else None


def wrong_kind_error(shard: Shard, packed: Packed) -> WrongKind | None:
    """Returns the error for using this collection as a plain value; None if it is empty."""
    now = shard.clock.now_ms()
    stored = _open(shard, packed, now)
    if not stored.version:
        return None
    error = wrong_kind(kind_at(packed, stored.start), "value")
    error.metadata["version"] = str(stored.version)
    error.metadata["age_ms"] = str(max(0, now - unpack_head(packed).created))
    return error


def _rejection(
    shard: Shard, operation: WriteCollection, stored: StoredCollection
) -> CollectionOutcome | None:
    """Returns why the write is skipped (a duplicate, a failed condition or a void lease), or None."""
    if stored.is_duplicate(operation.idempotency_key):
        return CollectionOutcome.ALREADY_DONE
    version_differs = operation.if_version is not None and operation.if_version != stored.version
    if version_differs or (operation.if_present and not stored.version):
        return CollectionOutcome.CONFLICT
    if not operation.lease_token:
        return None
    reason = shard.loading.check(operation, shard.version(operation.key))
    shard.loading.loaded(operation, reason)
    return None if reason is None else CollectionOutcome.LEASE_VOID


def _write_to_missing(
    shard: Shard, operation: WriteCollection, stored: StoredCollection, now: int
) -> Change | None:
    """Handles a write that changed nothing because there is no collection.

    A load in progress may have read the origin before the write, so the key gets a version above that of
    the lease. So may a later load from a lagging origin. Watchers are always notified: near caches may
    still hold an evicted collection.
    """
    has_window = shard.namespaces.of(operation.key).settle_ms > 0
    outdates_loads = shard.loading.write_missed(operation.key) or has_window
    if outdates_loads and not operation.lease_token:
        ids = stored.ids_with(b"")
        return _put(shard, operation, stored, ids, None, now)[0] if ids else _remove(shard, operation.key)
    if shard.changes.listeners:
        shard.changes.key_changed(operation.key, shard.next_version())
    return None


def _remove(shard: Shard, key: str) -> Change:
    version = shard.next_version()
    shard.remove(key, version, Deleter.CLIENT)
    return Change(key, version, None)


def _put(
    shard: Shard,
    operation: WriteCollection,
    stored: StoredCollection,
    parts: list[Part],
    contents: Large | None,
    now: int,
) -> tuple[Change, int]:
    """Stores the new value. Returns the change for the replicas, and the number of rows."""
    key, token = operation.key, operation.lease_token
    version = version_in(token) or shard.next_version()
    old = _head(stored)
    renews = _sets_ttl(operation, old)
    head = expiry.next_head(shard, key, old, now, operation.ttl_ms, renews, operation.tags, token)
    head.version, head.collection = version, True
    if old is not None:
        shard.source_versions.inherit(key, head, old.source_version or old.version, now)
    packed = pack_collection(head, Edit(stored.packed, parts, contents), now, stored.now)
    start = start_of(packed, value_start(packed))
    size = count_in(packed, start)
    if has_expiring_fields(packed, start) and not has_expiring_fields(stored.packed, stored.start):
        shard.namespaces.check_expiring_fields(key)
    if contents is not None:
        large.check_write(shard, key, contents, stored.large)
    if _size(packed, start) > _size(stored.packed, stored.start) or not stored.entry_version:
        # Request ids alone may use the headroom, so that a full queue can be drained.
        room.check_write(shard, key, packed)
    if contents is not None:
        return large.put(shard, key, packed, contents), size
    shard.put(key, version, packed)
    change = Change(key, version, packed)
    if stored.entry_version and shard.makes_deltas and stored.large is None:
        change.delta = delta(key, packed, parts, stored.entry_version, stored.value_start)
    return change, size


def _size(packed: bytes, start: int) -> int:
    """Returns the size in bytes of the elements of the collection at offset `start`."""
    contents = large_in(packed)
    return len(packed) - start if contents is None else contents.rows.size


def put_whole(shard: Shard, key: str, head: Entry, value: Edit, now: int) -> Change:
    """Stores a complete collection in place of the key's entry. `value` includes the request ids."""
    packed, contents = pack_collection(head, value, now, shard.clock.wall_ms()), value.large
    if contents is not None:
        large.check_write(shard, key, contents, large.stored(shard, key))
    room.check_write(shard, key, packed)
    if contents is not None:
        return large.put(shard, key, packed, contents)
    return Change(key, head.version, shard.put(key, head.version, packed))


def _unchanged_result(
    response: object, outcome: CollectionOutcome, stored: StoredCollection
) -> CollectionWritten:
    """Builds the result of a write that left the collection unchanged."""
    return CollectionWritten(
        response, outcome, stored.version, count_in(stored.packed, stored.start) if stored.version else 0
    )


def _open(shard: Shard, packed: bytes | None, now: int) -> StoredCollection:
    wall_ms = shard.clock.wall_ms()
    if packed is None or not (is_collection(packed) or is_present(packed, now)):
        return StoredCollection(b"", 0, 0, wall_ms, shard.random)
    if not is_collection(packed):
        raise wrong_kind("value", "collection")
    return StoredCollection(
        packed,
        value_start(packed),
        version_of(packed),
        wall_ms,
        shard.random,
        ttl_of(packed, now),
        shard.max_response_bytes,
    )


def _head(stored: StoredCollection) -> Entry | None:
    return unpack_head(stored.packed) if stored.version else None


def _sets_ttl(operation: WriteCollection, old: Entry | None) -> bool:
    """Whether the write's time to live applies: if it renews, or the collection is new or has none."""
    return old is None or operation.renews or (operation.ttl_ms > 0 and not old.expires)


def next_expiry_ms(stored: StoredCollection) -> int:
    """Returns the time until the collection expires, or one of its fields; 0 for never."""
    ttl_ms = stored.ttl_ms
    if stored.packed[stored.start] != HASH:
        return ttl_ms
    field_ms = stored.as_hash().shortest_ttl_ms()
    return min(ttl_ms, field_ms) if ttl_ms and field_ms else ttl_ms or field_ms
