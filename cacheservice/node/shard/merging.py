"""Converts a shard's entries to changes for other nodes, and merges theirs by version."""

import logging
from collections.abc import Sequence
from typing import Final

from cacheservice.errors import CacheServiceError, NamespaceFull, ResourceExhausted, format_key
from cacheservice.node.batches.entry_block import EntryBlock
from cacheservice.node.changes import ABSENCE, CHECK, NO_BASE, UNRESOLVED, Change
from cacheservice.node.collections.edit import Patch
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.operations import Operation, Write
from cacheservice.node.shard import large
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.node.shard.observer import Deleter
from cacheservice.node.shard.shard import Shard
from cacheservice.store import (
    Packed,
    contents_bytes,
    dead_before,
    is_collection,
    value_start,
    version_of,
    versions_of,
)

_log = logging.getLogger(__name__)

MIN_TOUCH_BYTES: Final = 1_024
"""Size of an entry from which a touch travels as a patch. Smaller entries are cheaper to encode whole."""


def merge(shard: Shard, change: Change, *, cold: bool = False) -> int:
    """Applies a change made on another node, unless this one has a newer version.

    Returns the version held afterwards: that of the change, a higher one, or 0 if the entry does not fit
    or was invalidated. The order in which changes arrive is irrelevant: the higher version wins; if equal, a
    removal wins, then the larger value. With `cold`, an entry whose key is new here is the next victim.
    In a namespace that never evicts, a lower version always means "no room", and the previous entry stays.
    The result is NO_BASE, and nothing changes, if the base of a large collection is missing.
    """
    return merge_many(shard, (change,), cold=cold)[0]


def merge_many(shard: Shard, changes: Sequence[Change], *, cold: bool = False) -> list[int]:
    """Applies the changes in order; see `merge`."""
    now = shard.clock.now_ms()
    has_range_tombstones = _has_range_tombstones(shard)
    observed = -1
    versions: list[int] = []
    for change in changes:
        if change.version > observed and shard.version_clock.observe(change.version):
            observed = change.version
        shard.loading.void(change.key, change.version)  # Even a change that cannot be stored outdates a load.
        held = _merge(shard, change, now, has_range_tombstones, cold) if change.version <= observed else 0
        if change.completions or change.key in shard.completions.histories:
            _merge_completions(shard, change, held, now)
        versions.append(held)
    return versions


def add_unknown(shard: Shard, block: EntryBlock, *, cold: bool) -> list[int]:
    """Does what `merge_many` would, for the keys of which this node knows nothing.

    Returns the version of each entry that it has stored, and 0 for the others, which the caller must merge.
    """
    keys, versions, entries = block.keys, block.versions, block.entries
    stored = [0] * len(keys)
    if not shard.version_clock.observe(max(versions, default=0)):
        return stored
    now, has_range_tombstones = shard.clock.now_ms(), _has_range_tombstones(shard)
    for row, key in enumerate(keys):
        version, packed = versions[row], entries[row]
        if (
            shard.store.peek(key, now) is not None
            or shard.tombstones.version(key)
            or key in shard.completions.histories
            or summary_start(packed)
            or (has_range_tombstones and shard.range_tombstones.covers(key, packed))
        ):
            continue
        shard.loading.void(key, version)
        try:
            shard.put(key, version, packed, cold)
        except ResourceExhausted:
            continue
        stored[row] = version
    return stored


def _has_range_tombstones(shard: Shard) -> bool:
    return len(shard.range_tombstones) > 0 or len(shard.range_tombstones.running_flushes) > 0


def accept_handoff(shard: Shard, change: Change, *, if_room: bool, cold: bool = False) -> int:
    """Merges a change from a handoff, like `merge`. With `if_room`, returns 0 instead of evicting.

    An entry that will be protected evicts in any case. A declined entry leaves no older one, unless it is
    journaled, and so is offered again.
    """
    may_decline = if_room and shard.part(change.key).evicts and not is_protected(shard, change)
    packed = change.packed if may_decline else None
    if packed is not None and not shard.store.has_room(change.key, len(packed) + contents_bytes(packed)):
        if (
            0 < shard.stored_version(change.key) < change.version
            and not shard.namespaces.of(change.key).journal
        ):
            shard.drop(change.key)
        shard.outdate_on_disk(change.key)
        return 0
    return merge(shard, change, cold=cold)


def is_protected(shard: Shard, change: Change) -> bool:
    """Whether the change has an entry that this node would evict last; see store/tiers.py."""
    packed = change.packed
    return packed is not None and shard.part(change.key).would_protect(change.key, packed)


def reject(shard: Shard, key: str, version: int) -> int:
    """Handles a replicated change that violates this node's limits; returns the version to respond with.

    A volatile key loses its earlier entry. Other keys keep theirs, and the response fails the write.
    """
    guarantee = shard.namespaces.of(key).guarantee
    if shard.version(key) < version and guarantee is Guarantee.VOLATILE:
        if shard.holds(key):
            shard.discard(key)
        shard.tombstones.written(key, version)
        shard.outdate_on_disk(key)
        shard.completions.mark_incomplete(key, version, shard.clock.now_ms())
    return NOT_DURABLE if guarantee is Guarantee.DURABLE else 0


def _merge_completions(shard: Shard, change: Change, held: int, now: int) -> None:
    """Applies the completion records of a replicated change. `held` is the key's version afterwards."""
    if held > change.version:
        shard.completions.backfill(change.key, change.completions, now)
    elif held == change.version:
        shard.completions.apply_replicated(change.key, change.completions, now)
        if not change.kind:
            shard.completions.record_version(change.key, held)
    elif change.patch is None and change.kind != CHECK and held != NO_BASE:  # Otherwise the entry follows.
        shard.completions.apply_replicated(change.key, change.completions, now)  # Keeps retries' ids.
        shard.completions.mark_incomplete(change.key, change.version, now)
    else:
        shard.completions.defer(change.key, change.version, change.completions)
    if shard.completions.deferred:
        shard.completions.add_deferred(change.key, held, now)


def _merge(shard: Shard, change: Change, now: int, has_range_tombstones: bool, cold: bool) -> int:
    """Applies one change, and returns the version to respond with; see `merge`."""
    # A new reason to refuse an entry must also make `add_unknown` skip it.
    key, version, packed = change.key, change.version, change.head
    current = shard.store.peek(key, now)
    if change.kind:
        return _merge_without_entry(shard, change, current)
    if packed is None and shard.loading.has_settle_windows and shard.tombstones.version(key) < version:
        shard.loading.changed(key)  # Even if a later write has overtaken the deletion.
    if has_range_tombstones and (
        shard.range_tombstones.covers(key, packed) if packed else shard.range_tombstones.above(key) >= version
    ):
        return _merge_invalidated(shard, change, current)
    tombstones = shard.tombstones
    removed_at = tombstones.version(key) if tombstones.may_exist or tombstones.is_retaining else 0
    if removed_at >= version:
        return removed_at
    if current is not None and not _supersedes(shard, version, packed, current):
        return version_of(current)
    if packed is None:
        shard.remove(key, version, Deleter.PEER)
        return version
    if current is None and (written := shard.completions.recorded_version(key)) > version:
        return written
    if change.patch is not None:
        patched = None if current is None else _patched(shard, change.patch, packed, current)
        if patched is None:
            # The patch's base is missing. The old version makes the sender send the whole entry.
            return 0 if current is None else version_of(current)
        packed = patched
    elif is_collection(packed):
        return _merge_collection(shard, change, packed, cold)
    return _store(shard, change, packed, cold, None)


def _merge_without_entry(shard: Shard, change: Change, current: bytes | None) -> int:
    """Answers a CHECK or an UNRESOLVED change, which change nothing, or applies an ABSENCE."""
    key, version = change.key, change.version
    stored = 0 if current is None else version_of(current)
    if change.kind == CHECK:
        return stored
    if change.kind == UNRESOLVED:
        return NO_BASE
    if change.kind != ABSENCE:
        raise ValueError(f"unknown kind of change: {change.kind}")
    if 0 < stored < version:
        shard.remove(key, stored, Deleter.PEER)
    elif shard.disk.has_journal and not shard.knows(key):
        shard.disk.missed(key)
    if not stored:  # A background restore must not add an entry that the primary has replaced.
        shard.tombstones.written(key, version)
        shard.outdate_on_disk(key)
    return version


def _merge_invalidated(shard: Shard, change: Change, current: bytes | None) -> int:
    """Applies a change that a range tombstone covers: it stores nothing, but removes an older entry."""
    key, version = change.key, change.version
    if current is not None and version_of(current) < version:
        # The entry here was overwritten before the newer one was invalidated.
        shard.remove(key, version, Deleter.PEER)
    shard.tombstones.written(key, version)
    shard.outdate_on_disk(key)
    # The range tombstone stands for the key's. Without eviction, 0 would mean "no room".
    return 0 if change.head is not None and shard.namespaces.of(key).evicts else version


def _merge_collection(shard: Shard, change: Change, sent: Packed, cold: bool) -> int:
    start = summary_start(sent)
    try:
        packed = large.rebuilt(shard, change, sent, start) if start else sent
    except ValueError as error:
        _log.warning("rejected a write of %s: %s", format_key(change.key), error)
        return reject(shard, change.key, change.version)
    return NO_BASE if packed is None else _store(shard, change, packed, cold, large_in(packed))


def _store(shard: Shard, change: Change, packed: Packed, cold: bool, contents: Large | None) -> int:
    key, version = change.key, change.version
    try:
        if contents is None:
            shard.put(key, version, packed, cold, change.compressed)
        else:
            large.install(shard, key, packed, contents, cold)
    except NamespaceFull:
        return shard.stored_version(key)
    except ResourceExhausted:
        # The older entry must not be served once the newer one is acknowledged elsewhere.
        shard.tombstones.written(key, version)
        shard.disk.wrote(key, packed)
        shard.part(key).evict(key)
        shard.changes.key_changed(key, version)
        return 0
    return version


def _supersedes(shard: Shard, version: int, packed: Packed | None, current: bytes) -> bool:
    """Whether a change supersedes the `current` entry: by version, then deletion first, then by value."""
    stored = version_of(current)
    if version != stored:
        return version > stored
    return packed is None or large.comparable_value(packed) > large.comparable_value(
        shard.compression.decompress(current)
    )


def changes_in(shard: Shard, found: Sequence[tuple[str, bytes]]) -> list[Change]:
    """Converts stored (key, entry) pairs to changes for replication, skipping expired entries."""
    dead = dead_before(shard.clock.now_ms() + 1)
    stored = [packed for _, packed in found]
    versions = versions_of(stored)
    entries = shard.compression.attach_dictionaries(stored)
    changes = [
        Change(item[0], versions[index], entries[index])
        for index, item in enumerate(found)
        if item[1] >= dead
    ]
    return with_completions(shard, changes)


def entries_of(shard: Shard, keys: Sequence[str]) -> list[Change]:
    """Returns the entries of those keys that have one, as changes for replication."""
    now = shard.clock.now_ms()
    found: list[tuple[str, bytes]] = []
    for key in keys:
        packed = shard.store.peek(key, now)
        if packed is not None:
            found.append((key, packed))
    return changes_in(shard, found)


def removals(shard: Shard, keys: Sequence[str]) -> list[Change]:
    """Returns the tombstones of those keys that have one, as changes for replication."""
    versions = [(key, shard.tombstones.version(key)) for key in keys]
    return [Change(key, version, None) for key, version in versions if version]


def state_of(shard: Shard, key: str) -> Change:
    """Returns the change that makes a replica equal to this node: its entry or absence."""
    change = shard.change(key)
    if change is None or not (change.size or shard.tombstones.has(key)):
        # A loaded value gets the version of its token, and must win even if it overtakes this change.
        leased = shard.loading.leased_version(key)
        version = leased - 1 if leased else shard.version_clock.next()
        change = Change(key, version, None, kind=ABSENCE)
        shard.disk.reported_absent(key)
    return with_completions(shard, [change])[0]


def full_state_of(shard: Shard, key: str) -> Change:
    """Returns a key's entry or absence and its completion records, for a node that missed writes."""
    change = state_of(shard, key)
    # The records may have the only copies of popped elements, so they get half of what the entry leaves.
    room = (shard.max_response_bytes - min(change.size, shard.max_value_bytes)) // 2
    change.completions = shard.completions.copy(key, shard.clock.now_ms(), room)
    return change


def confirmation(shard: Shard, key: str) -> Change:
    """Returns a change that has replicas confirm the key's state; the value follows if they lack it."""
    change = state_of(shard, key)
    if shard.makes_deltas and change.size:
        change.delta = Change(key, change.version, None, kind=CHECK, completions=change.completions)
    return change


def confirm_error(shard: Shard, operation: Operation, key: str, error: CacheServiceError) -> Change:
    """Returns the `confirmation` for a failed operation. For a retry, it also records the error."""
    # The retry's other attempts then fail in the same way.
    change = confirmation(shard, key)
    if isinstance(operation, Write) and operation.request_id and operation.first_sent_at is not None:
        now = shard.clock.now_ms()
        change.attach(shard.completions.add_error(operation, key, error, shard.version_clock.next(), now))
    return change


def holds_value_of(shard: Shard, change: Change) -> bool:
    """Whether the key's entry here has the same value as the change. False if either has no entry."""
    ours, theirs = shard.store.peek(change.key, shard.clock.now_ms()), change.packed
    if ours is None or theirs is None:
        return False
    return large.comparable_value(shard.compression.decompress(ours)) == large.comparable_value(theirs)


def with_completions(shard: Shard, changes: list[Change]) -> list[Change]:
    """Adds to each change a reference to its key's latest completion record, so replicas notice gaps."""
    if histories := shard.completions.histories:
        for change in changes:
            if change.key in histories:
                change.attach(shard.completions.unchanged(change.key, shard.clock.now_ms()))
    return changes


def as_touch(shard: Shard, change: Change, base: int) -> Change:
    """Returns a change that has kept the value of version `base` as a patch, where that pays.

    The patch is no `delta` of the whole change, or each touch in flight would hold a copy of the value.
    The exception is a namespace with `needs_whole_changes`.
    A key of an unconfirmed transaction only travels whole.
    """
    is_patch = shard.makes_deltas and change.size >= MIN_TOUCH_BYTES
    packed = change.packed if is_patch and change.key not in shard.unconfirmed.by_key else None
    if packed is None or summary_start(packed):
        return change
    start = value_start(packed)
    patch = Patch(base, [(0, len(packed) - start)], [b""])
    touch = Change(change.key, change.version, Packed(packed[:start]), patch)
    if not shard.namespaces.of(change.key).needs_whole_changes:
        return touch
    change.delta = touch
    return change


def _patched(shard: Shard, patch: Patch, head: bytes, current: bytes) -> Packed | None:
    """Applies a patch to the `current` entry, under the new header `head`; None if its base differs."""
    if (
        version_of(current) != patch.base
        or is_collection(current) != is_collection(head)
        or large_in(current) is not None
    ):
        return None
    patched = patch.applied(head, memoryview(shard.compression.decompress(current))[value_start(current) :])
    return None if patched is None else Packed(patched)
